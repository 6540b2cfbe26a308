//! *Updates* of the tables in a backup, and their merge. An update has a further page of sessions, or the changes since the
//! previous backup. So neither a manager nor an incremental backup handles all sessions at once.
//!
//! # Why no ended client can write after a restore (I8)
//!
//! The tables are read after the shards, so every page is at least as new as any shard. A session that a shard saw ended is
//! therefore closed in its page, or was dropped below the registration floor, which the page carries too. The changes since a
//! revision come from the change log, which also names the sessions that were closed and then dropped. A scan of the rows would
//! miss those. The next update begins at the revision of the first page, so it repeats what later pages may already have.

use super::bindings::Binding;
use super::namespace_restore::SavedSession;
use super::naming::Namespace;
use super::row::ShardRow;
use super::saved::{OWN_BINDINGS, SavedTables};
use super::state::Tables;
use super::watch::Changed;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{ClientId, NamespaceId, Revision, ShardId};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TablesUpdate {
    /// The counters, and the rows that are new or have changed.
    pub tables: SavedTables,
    pub deleted: Vec<NamespaceId>,
    pub unbound: Vec<String>,
    /// Whether `tables` has all grants. Otherwise they are unchanged.
    pub has_grants: bool,
}

impl Tables {
    /// Returns at most `count` sessions that follow the client `after`.
    pub fn sessions_after(&self, after: ClientId, count: usize) -> TablesUpdate {
        let rows = self.sessions().range((Excluded(after), Unbounded));
        TablesUpdate {
            tables: self.saved_sessions(rows.map(|(client, _)| *client).take(count)),
            ..TablesUpdate::default()
        }
    }

    /// Returns what `saved` has for the namespaces `selected`, but did not have for the namespaces `known` at the revision
    /// `since`. Returns `None` if the changes since then are no longer kept.
    pub fn saved_since(
        &self,
        selected: &BTreeSet<NamespaceId>,
        (since, known): (Revision, &BTreeSet<NamespaceId>),
    ) -> Option<TablesUpdate> {
        let (mut clients, mut shards, mut names) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let mut namespaces: BTreeSet<NamespaceId> = selected.difference(known).copied().collect();
        let added = namespaces.iter().filter_map(|id| self.namespace(*id));
        shards.extend(added.flat_map(Namespace::shard_ids));
        let mut has_grants = false;
        for change in self.changes_to_watch(since).ok()? {
            match &change.what {
                Changed::Session(client, _) => clients.extend([*client]),
                Changed::Shard(shard, _) => shards.extend([*shard]),
                Changed::Namespace(namespace) => namespaces.extend([namespace.id]),
                Changed::Bound(name, _) | Changed::Unbound(name) => names.extend([name]),
                Changed::Access(_) => has_grants = true,
                Changed::NamespaceDeleted(_)
                | Changed::ShardDeleted(_)
                | Changed::Settings(_)
                | Changed::Node(_)
                | Changed::Restore(..) => {}
            }
        }
        let saved = |id: &NamespaceId| self.namespace(*id).filter(|_| selected.contains(id));
        let mut tables = self.saved_sessions(clients.into_iter());
        tables.namespaces = namespaces.iter().filter_map(saved).cloned().collect();
        let rows = shards.iter().filter_map(|id| Some((*id, self.shard(*id)?)));
        let rows = rows.filter(|(_, row)| selected.contains(&row.namespace));
        tables.shards = rows.map(|(id, row)| (id, row.clone())).collect();
        if has_grants {
            tables.grants = self.access.grants().cloned().collect();
        }
        let mut unbound = Vec::new();
        for name in names.into_iter().filter(|it| !it.starts_with(OWN_BINDINGS)) {
            match self.binding(name) {
                Some(binding) => tables.bindings.push((name.clone(), binding.clone())),
                None => unbound.push(name.clone()),
            }
        }
        let deleted = known.iter().filter(|id| saved(id).is_none());
        Some(TablesUpdate {
            tables,
            deleted: deleted.copied().collect(),
            unbound,
            has_grants,
        })
    }
}

/// The tables of a backup, with any number of updates applied.
#[derive(Debug, Default)]
pub struct MergedTables {
    /// The counters and the grants.
    rest: SavedTables,
    namespaces: BTreeMap<NamespaceId, Namespace>,
    shards: BTreeMap<ShardId, ShardRow>,
    bindings: BTreeMap<String, Binding>,
    /// For each client, whether its session is open, and its owner.
    sessions: BTreeMap<ClientId, (bool, Option<Box<str>>)>,
    /// The number of sessions after the last sweep.
    swept: usize,
}

impl MergedTables {
    pub fn new(tables: SavedTables) -> MergedTables {
        let mut merged = MergedTables::default();
        merged.apply(TablesUpdate {
            tables,
            has_grants: true,
            ..TablesUpdate::default()
        });
        merged
    }

    pub fn apply(&mut self, update: TablesUpdate) {
        let mut tables = update.tables;
        for namespace in update
            .deleted
            .iter()
            .filter_map(|id| self.namespaces.remove(id))
        {
            for shard in namespace.shard_ids() {
                self.shards.remove(&shard);
            }
        }
        for name in &update.unbound {
            self.bindings.remove(name);
        }
        let namespaces = std::mem::take(&mut tables.namespaces).into_iter();
        self.namespaces.extend(namespaces.map(|it| (it.id, it)));
        self.shards.extend(std::mem::take(&mut tables.shards));
        self.bindings.extend(std::mem::take(&mut tables.bindings));
        let mut owners = BTreeMap::from_iter(std::mem::take(&mut tables.owners));
        for (client, is_open) in std::mem::take(&mut tables.sessions) {
            self.sessions
                .insert(client, (is_open, owners.remove(&client)));
        }
        if !update.has_grants {
            tables.grants = std::mem::take(&mut self.rest.grants);
        }
        self.rest = tables;
        // A long chain has seen many more sessions than the tables ever had at once.
        if self.sessions.len() > 2 * self.swept {
            self.sweep();
        }
    }

    /// Drops the closed sessions that the registration floor covers, as the managers do.
    fn sweep(&mut self) {
        let floor_ms = self.rest.registration_floor_ms;
        self.sessions
            .retain(|client, (is_open, _)| *is_open || client.unix_ms() > floor_ms);
        self.swept = self.sessions.len();
    }

    /// Returns the tables without their sessions, and the sessions.
    pub fn finish(mut self) -> (SavedTables, Vec<SavedSession>) {
        self.sweep();
        let mut tables = SavedTables {
            namespaces: self.namespaces.into_values().collect(),
            shards: self.shards.into_iter().collect(),
            bindings: self.bindings.into_iter().collect(),
            ..self.rest
        };
        tables.namespaces.sort_by(|a, b| a.name.cmp(&b.name));
        let session = |(client, (open, owner))| SavedSession {
            client,
            open,
            owner,
        };
        (tables, self.sessions.into_iter().map(session).collect())
    }
}

impl SavedTables {
    /// Returns these tables with other sessions.
    pub fn with_sessions(&self, sessions: &[SavedSession]) -> SavedTables {
        let owner = |it: &SavedSession| Some((it.client, it.owner.clone()?));
        SavedTables {
            sessions: sessions.iter().map(|it| (it.client, it.open)).collect(),
            owners: sessions.iter().filter_map(owner).collect(),
            ..self.clone()
        }
    }
}
