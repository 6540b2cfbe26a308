//! Applies commands to the tables, each at most once per request id. The tables change in no other way. Each
//! table applies its own part of a command, and this module calls them in order.
//!
//! The tables are *strict* once no member runs an earlier version. Until then every manager must compute the same
//! results as those versions.

mod restore;

pub(super) use restore::COUNTER_MAX;
pub(crate) use restore::EPOCH_MARGIN;

use super::access::{AccessUpdate, GRANTS_FROM_FOUNDING};
use super::changes::Changes;
use super::command::{Command, CommandResponse, Envelope};
use super::features::check_feature_level;
use super::membership::{NodeRow, Registration};
use super::refusal::{Refusal, expect_revision, not_allowed};
use super::responses::CommandResult;
use super::state::Tables;
use super::watch::{Changed, TableChange};
use crate::features::{Feature, FeatureLevel};
use understudy_proto::ids::ReplicaId;

/// The result of applying one envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub response: Result<CommandResponse, Refusal>,
    /// True if the command already ran or its id was rejected. `answer` then comes from the response cache, and nothing
    /// changed.
    pub duplicate: bool,
    /// The changes, which all have the same revision.
    pub changes: Vec<TableChange>,
}

impl Tables {
    /// Applies the command of the log entry at `index`. Indices rise, with gaps where the log holds other entries.
    pub fn apply(&mut self, index: u64, envelope: &Envelope) -> Applied {
        assert!(index > self.applied, "index {index} after {}", self.applied);
        self.applied = index;
        let fingerprint = fingerprint(&envelope.command);
        if let Some(response) = self.answers.find(envelope.id, fingerprint, self.clock_ms()) {
            return Applied {
                response,
                duplicate: true,
                changes: Vec::new(),
            };
        }
        let mut changes = Changes::new(self.revision, self.feature_level());
        let response = self.run(&envelope.command, &mut changes);
        // Refusals quote the request and are cached, so their size needs a bound.
        let response = match changes.is_strict() {
            true => response.map_err(Refusal::truncated),
            false => response,
        };
        let changes = self.publish(changes);
        let is_strict = self.may_use(Feature::StrictTables);
        let clock = Some(self.clock_ms()).filter(|clock| *clock > 0 && is_strict);
        self.answers
            .keep(index, envelope.id, fingerprint, response.clone(), clock);
        Applied {
            response,
            duplicate: false,
            changes,
        }
    }

    /// Skips a Raft entry that holds no command (a blank or membership entry).
    pub fn skip(&mut self, index: u64) {
        assert!(index > self.applied, "index {index} after {}", self.applied);
        self.applied = index;
    }

    fn publish(&mut self, changes: Changes) -> Vec<TableChange> {
        let (revision, list) = (changes.revision, changes.into_list());
        if list.is_empty() {
            return list;
        }
        self.revision = revision;
        self.changes.extend(&list);
        for change in &list {
            match &change.what {
                Changed::Settings(_) => self.settings.revision = revision,
                Changed::Node(_) => self.membership.revision = revision,
                Changed::Session(..) => self.sessions.revision = revision,
                Changed::Bound(..) | Changed::Unbound(_) => self.bindings.revision = revision,
                // The access table has already updated its revision.
                Changed::Access(_) => {}
                Changed::Namespace(_)
                | Changed::NamespaceDeleted(_)
                | Changed::Restore(..)
                | Changed::Shard(..)
                | Changed::ShardDeleted(_) => self.naming.revision = revision,
            }
        }
        list
    }

    fn run(&mut self, command: &Command, changes: &mut Changes) -> CommandResult {
        let (before, clock_ms) = (self.revision, self.clock_ms());
        let (nodes, naming) = (&mut self.membership, &mut self.naming);
        let (settings, sessions) = (&mut self.settings, &mut self.sessions);
        match command {
            Command::Found { cluster } => {
                let cluster = settings.found(*cluster, changes);
                return Ok(CommandResponse::Founded { cluster });
            }
            Command::SetSettings(change) => {
                *settings = settings.with_change(change)?;
                settings.publish(changes);
            }
            Command::LowerLeaseLongest { revision, to } => {
                settings.lower_lease_longest(*revision, *to, changes)?
            }
            Command::RegisterNode(registration) => return self.register(registration, changes),
            Command::SetNodeState {
                node,
                revision,
                state,
            } => nodes.set_state(*node, *revision, *state, changes)?,
            Command::ReportExit {
                node,
                incarnation,
                launch,
            } => nodes.report_exit(*node, *incarnation, launch, changes)?,
            Command::DrainNode { node, drain } => nodes.drain(*node, *drain, changes)?,
            Command::RemoveNode { node } => nodes.remove(*node, naming.shards(), changes)?,
            Command::CreateNamespace {
                name,
                shards,
                settings,
            } => return naming.create(name, *shards, settings, changes),
            Command::AlterNamespace {
                name,
                revision,
                settings,
            } => return naming.alter(name, *revision, settings, changes),
            Command::ChangeNamespace { name, change } => {
                return naming.change(name, change, changes);
            }
            Command::DeleteNamespace { name } => {
                if !naming.remove_restore(name, changes) {
                    naming.delete(name, changes)?;
                    self.access.revoke_namespace(name, changes);
                }
            }
            Command::ChangeRows(list) => return naming.change_rows(nodes, list, changes),
            Command::DeclareStoreLost { copy } => naming.declare_lost(nodes, *copy, changes)?,
            Command::TakeStoreBack { copy } => naming.take_store_back(nodes, *copy, changes)?,
            Command::RegisterSession { client } => return sessions.open(*client, None, changes),
            Command::OpenSession { client, owner } => {
                return sessions.open(*client, Some(owner), changes);
            }
            Command::RenewSessions { clients } => sessions.renew(clients)?,
            Command::CloseSession { client } => return sessions.close(*client, changes),
            Command::ExpireSessions { clients } => {
                sessions.expire(clients, changes)?;
                // Responses are cached in the tables, so this one must stay as earlier versions compute it.
                return Ok(CommandResponse::Done { revision: before });
            }
            Command::RaiseClock {
                from_ms,
                to_ms,
                step,
            } => {
                sessions.raise_clock(*from_ms, *to_ms, *step)?;
                if *step {
                    self.bindings.renew_all(*to_ms);
                }
                self.bindings.expire(*to_ms, changes);
            }
            Command::Bind {
                name,
                endpoints,
                lease_ms,
                revision,
            } => {
                self.bindings.expect(name, *revision)?;
                self.bindings
                    .bind(name, endpoints, *lease_ms, clock_ms, changes)?;
            }
            Command::Unbind { name, revision } => self.bindings.unbind(name, *revision, changes)?,
            Command::ForcePromotion {
                shard,
                revision,
                forced,
            } => naming.force_promotion(nodes, *shard, *revision, *forced, changes)?,
            Command::RaiseFeatureLevel { to, membership } => {
                expect_revision(Some(*membership), nodes.revision)?;
                self.raise_feature_level(*to, changes)?;
            }
            Command::Restore(step) => self.restore(step, changes)?,
            Command::RestoreNamespace(step) => self.restore_namespace(step, changes)?,
            Command::Grow(step) => return naming.grow(nodes, clock_ms, step, changes),
            Command::ChangeAccess { by, change } => {
                let has_namespace = |name: &str| naming.by_name(name).is_some();
                let updates = self.access.plan(by, change, has_namespace, clock_ms)?;
                self.access.publish(updates, changes);
            }
        }
        let revision = changes.revision_after();
        Ok(CommandResponse::Done { revision })
    }

    fn register(&mut self, registration: &Registration, changes: &mut Changes) -> CommandResult {
        let (strict, store) = (changes.is_strict(), registration.store);
        if let Some(lost) = self.naming.lost().iter().find(|it| it.store == store) {
            return Err(declared_lost_refusal(*lost, strict));
        }
        check_feature_level(registration.knows, changes.level)?;
        let old_replica = self.node_by_name(&registration.name).map(NodeRow::copy);
        let lost = strict && old_replica.is_some_and(|old| self.is_lost(old));
        let recovered = self.version().recovery > 0;
        let (row, new) = self
            .membership
            .register(registration, lost, recovered, strict)?;
        let process = row.process();
        if new {
            if let Some(old) = old_replica.filter(|old| old.store != store) {
                self.naming.forget_eligible(old, changes);
            }
            if let Some(revision) = registration.forgot_by {
                self.sessions.close_all_if_lost(revision, changes);
            }
            self.membership.publish(row, changes);
        }
        Ok(CommandResponse::Registered { process })
    }

    fn raise_feature_level(
        &mut self,
        to: FeatureLevel,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let before = changes.level;
        if to <= before {
            return Err(not_allowed("the feature level only rises"));
        }
        if self.feature_level_max().is_some_and(|max| to > max) {
            return Err(not_allowed("a person holds the feature level back"));
        }
        self.settings.feature_level = to;
        self.settings.publish(changes);
        let begins = |feature| to.has(feature) && !before.has(feature);
        // A cluster that was founded with access control turns it on once all members support it.
        if begins(Feature::Access) && self.binding(GRANTS_FROM_FOUNDING).is_some() {
            let updates = vec![AccessUpdate::Switched(true)];
            self.access.publish(updates, changes);
        }
        if begins(Feature::StrictTables) {
            self.become_strict();
        }
        Ok(())
    }

    /// Repairs the state that the rules of earlier versions left behind.
    pub(super) fn become_strict(&mut self) {
        self.answers.repair_floor(self.clock_ms());
        self.naming.skip_unrecorded_epochs(self.revision);
    }
}

fn declared_lost_refusal(replica: ReplicaId, strict: bool) -> Refusal {
    // Refusals are cached in the tables, so the text must match that of managers of earlier versions.
    if !strict {
        return not_allowed("a person declared this data folder lost: start with an empty one");
    }
    let ReplicaId { node, store } = replica;
    not_allowed(&format!(
        "a person declared this data folder lost: start with an empty one, or take it back with \
         'understudy cluster declare-lost {node} {store} --undo'"
    ))
}

fn fingerprint(command: &Command) -> u64 {
    let bytes = match command {
        // Managers of release 558b942 do not see these fields, and must compute the same fingerprint to recognize a
        // retry.
        Command::RegisterNode(registration) => {
            rmp_serde::to_vec(&Command::RegisterNode(Registration {
                store_damaged: false,
                knows: FeatureLevel::RELEASED,
                revision: None,
                forgot_by: None,
                node: None,
                ..registration.clone()
            }))
        }
        command => rmp_serde::to_vec(command),
    };
    let bytes = bytes.expect("a command always serializes to MessagePack");
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::membership::{Address, BootId, LaunchId};
    use serde::Serialize;
    use std::collections::BTreeMap;
    use understudy_proto::ids::{Revision, StoreId};

    /// The command as it was in release 558b942.
    #[derive(Serialize)]
    enum First {
        RegisterNode(Process),
    }

    #[derive(Serialize)]
    struct Process {
        name: String,
        store: StoreId,
        public: Address,
        internal: Address,
        site: String,
        labels: BTreeMap<String, String>,
        capacity: u32,
        launch: LaunchId,
        boot: BootId,
        agent: String,
    }

    #[test]
    fn a_registration_has_the_fingerprint_of_the_first_release() {
        let now = Command::RegisterNode(Registration {
            name: "n1".to_string(),
            store: StoreId(7),
            capacity: 3,
            agent: "a:1".to_string(),
            store_damaged: true,
            knows: FeatureLevel::KNOWN,
            revision: Some(Revision(5)),
            forgot_by: Some(Revision(4)),
            ..Registration::default()
        });
        let first = First::RegisterNode(Process {
            name: "n1".to_string(),
            store: StoreId(7),
            public: Address::default(),
            internal: Address::default(),
            site: String::new(),
            labels: BTreeMap::new(),
            capacity: 3,
            launch: LaunchId::default(),
            boot: BootId::default(),
            agent: "a:1".to_string(),
        });
        let bytes = rmp_serde::to_vec(&first).unwrap();
        assert_eq!(fingerprint(&now), xxhash_rust::xxh3::xxh3_64(&bytes));
    }
}
