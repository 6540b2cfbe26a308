//! Applies the commands about namespaces.

use super::{Namespace, NamespaceChange, NamespaceSettings, Naming, ReplicationMode};
use crate::features::{Feature, FeatureLevel};
use crate::tables::changes::Changes;
use crate::tables::command::CommandResponse;
use crate::tables::refusal::{
    Refusal, check_name, expect_revision, invalid, not_allowed, not_found, too_many,
};
use crate::tables::responses::CommandResult;
use crate::tables::row::ShardRow;
use crate::tables::watch::Changed;
use understudy_proto::ids::{Revision, ShardId};
use understudy_proto::limits;

impl Naming {
    /// Creates the namespace and the empty rows of its shards.
    pub fn create(
        &mut self,
        name: &str,
        shards: u32,
        settings: &NamespaceSettings,
        changes: &mut Changes,
    ) -> CommandResult {
        let (revision, strict) = (changes.revision, changes.is_strict());
        let namespace = self.allocate(name, shards, settings, revision, strict)?;
        let row = ShardRow::new(namespace.id, settings.row_min_in_sync());
        self.add(&namespace, std::iter::repeat(row), changes);
        Ok(CommandResponse::Namespace(Box::new(namespace)))
    }

    /// Adds a namespace with the rows of its shards. For watchers, a namespace enters before its rows.
    pub(super) fn add(
        &mut self,
        namespace: &Namespace,
        rows: impl IntoIterator<Item = ShardRow>,
        changes: &mut Changes,
    ) {
        self.names.insert(namespace.name.clone(), namespace.id);
        self.namespaces.insert(namespace.id, namespace.clone());
        changes.push(Changed::Namespace(Box::new(namespace.clone())));
        for (shard, mut row) in namespace.shard_ids().zip(rows) {
            changes.push_row(shard, &mut row);
            let faults = row.violations();
            assert!(faults.is_empty(), "shard {shard}: {faults:?} in {row:?}");
            let reused = self.shards.insert(shard, row);
            assert!(reused.is_none(), "shard {shard} exists already");
        }
    }

    /// Checks the name and the limits, and assigns the ids of a new namespace without adding it. Unless `strict`, a
    /// member may run an earlier version, which would not apply the limit on all shards.
    pub(super) fn allocate(
        &mut self,
        name: &str,
        shards: u32,
        settings: &NamespaceSettings,
        revision: Revision,
        strict: bool,
    ) -> Result<Namespace, Refusal> {
        check_name("name", name)?;
        settings.check()?;
        if shards == 0 || shards > limits::SHARDS_PER_NAMESPACE_MAX {
            return Err(invalid("shards", "has to be 1 to 4096"));
        }
        if self.names.contains_key(name) {
            return Err(Refusal::AlreadyExists {
                what: format!("namespace {name}"),
            });
        }
        if self.restore_by_name(name).is_some() {
            return Err(not_allowed(
                "an unfinished restore has reserved this name; resume the restore, or delete the namespace",
            ));
        }
        if self.namespaces.len() + self.restores.len() >= limits::NAMESPACES_MAX {
            return Err(too_many("namespaces", limits::NAMESPACES_MAX));
        }
        if strict {
            self.check_room_for(shards)?;
        }
        self.last_namespace = self.last_namespace.next();
        let namespace = Namespace {
            id: self.last_namespace,
            revision,
            name: name.to_string(),
            first_shard: self.last_shard.next(),
            shards,
            settings: settings.clone(),
            origin: None,
            growth: None,
            earlier: Vec::new(),
        };
        self.last_shard = ShardId(self.last_shard.0 + u64::from(shards));
        Ok(namespace)
    }

    /// Checks that the cluster may have this many further shards, beside those that restores and growths have reserved.
    pub(super) fn check_room_for(&self, shards: u32) -> Result<(), Refusal> {
        let growths = self.namespaces.values().filter_map(|it| it.growth);
        let reserved = (self.reserved().map(|it| it.shards)).chain(growths.map(|it| it.shards));
        if self.shards.len() + (reserved.sum::<u32>() + shards) as usize <= limits::SHARDS_MAX {
            return Ok(());
        }
        Err(too_many("shards of all namespaces", limits::SHARDS_MAX))
    }

    pub(super) fn known_namespace(&self, name: &str) -> Result<Namespace, Refusal> {
        let known = self.by_name(name).cloned();
        known.ok_or_else(|| not_found(format!("namespace {name}")))
    }

    pub fn alter(
        &mut self,
        name: &str,
        revision: Option<Revision>,
        settings: &NamespaceSettings,
        changes: &mut Changes,
    ) -> CommandResult {
        let namespace = self.known_namespace(name)?;
        expect_revision(revision, namespace.revision)?;
        self.set_namespace(namespace, settings, changes)
    }

    pub fn change(
        &mut self,
        name: &str,
        change: &NamespaceChange,
        changes: &mut Changes,
    ) -> CommandResult {
        let namespace = self.known_namespace(name)?;
        let settings = change.clone().apply_to(namespace.settings.clone());
        self.set_namespace(namespace, &settings, changes)
    }

    fn set_namespace(
        &mut self,
        mut namespace: Namespace,
        settings: &NamespaceSettings,
        changes: &mut Changes,
    ) -> CommandResult {
        self.check_transactions(&namespace, settings)?;
        settings.check()?;
        if namespace.settings.mode != settings.mode {
            self.check_mode_change(&namespace, changes.level)?;
        }
        if namespace.settings != *settings {
            self.set_min_in_sync(&namespace, settings, changes);
            namespace.settings = settings.clone();
            namespace.revision = changes.revision;
            let stored = namespace.clone();
            self.namespaces.insert(namespace.id, stored);
            changes.push(Changed::Namespace(Box::new(namespace.clone())));
        }
        Ok(CommandResponse::Namespace(Box::new(namespace)))
    }

    /// Returns the number of the namespace's shards that are not in its mode yet.
    pub fn shards_changing_mode(&self, namespace: &Namespace) -> u32 {
        let rows = namespace
            .shard_ids()
            .filter_map(|shard| self.shards.get(&shard));
        let changing = rows.filter(|row| row.mode() != namespace.settings.mode);
        changing.count() as u32
    }

    /// Checks that the namespace may leave its current mode.
    fn check_mode_change(&self, namespace: &Namespace, level: FeatureLevel) -> Result<(), Refusal> {
        if !level.has(Feature::ModeChanges) {
            // Refusals are cached in the tables, so this text must be the one that earlier versions store.
            return Err(not_allowed(
                "the mode of a namespace is fixed at its creation",
            ));
        }
        if namespace.is_distribution() && self.shards_changing_mode(namespace) == 0 {
            return Err(not_allowed(
                "an in_sync namespace with one shard cannot become lazy, because subscribers and etcd clients may depend on it",
            ));
        }
        Ok(())
    }

    /// Checks that new settings keep a namespace with transactions across shards in_sync in every shard. A lazy failover
    /// could cut off half of a transaction, and transactions may still be in progress whenever the setting is cleared.
    fn check_transactions(
        &self,
        namespace: &Namespace,
        new: &NamespaceSettings,
    ) -> Result<(), Refusal> {
        let old = &namespace.settings;
        let why = match (old.transactions, new.transactions) {
            (true, false) => "transactions across shards cannot be turned off",
            (true, true) if new.mode == ReplicationMode::Lazy => {
                "a namespace with transactions across shards cannot become lazy"
            }
            (false, true) if old.mode == ReplicationMode::Lazy => {
                "transactions across shards need the mode in_sync: change the mode first, and wait until all shards have it"
            }
            (false, true) if self.shards_changing_mode(namespace) > 0 => {
                "transactions across shards need the mode in_sync, and some shards have not reached it yet: wait until they have"
            }
            _ => return Ok(()),
        };
        Err(not_allowed(why))
    }

    fn set_min_in_sync(
        &mut self,
        namespace: &Namespace,
        settings: &NamespaceSettings,
        changes: &mut Changes,
    ) {
        let min = settings.row_min_in_sync();
        let strict = changes.is_strict();
        for shard in namespace.shard_ids() {
            let row = self.shards.get_mut(&shard);
            let row = row.expect("a namespace has the rows of its shards");
            if row.set_min_in_sync(min, strict) {
                changes.push_row(shard, row);
            }
        }
    }

    pub fn delete(&mut self, name: &str, changes: &mut Changes) -> Result<(), Refusal> {
        let namespace = self.known_namespace(name)?;
        for shard in namespace.shard_ids() {
            let row = self.shards.remove(&shard);
            if let Some(row) = row.filter(|_| changes.is_strict()) {
                let spent = &mut self.spent_epoch;
                *spent = row.epoch.max(*spent);
            }
            changes.push(Changed::ShardDeleted(shard));
        }
        self.namespaces.remove(&namespace.id);
        self.names.remove(name);
        changes.push(Changed::NamespaceDeleted(namespace.id));
        Ok(())
    }
}
