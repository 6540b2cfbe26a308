//! Applies commands to the tables, each at most once per request id. The tables change in no other way.
//!
//! The tables are *strict* once no member runs an earlier version. Until then every manager must compute the same
//! results as those versions.

mod access;
mod growth;
mod lost_stores;
mod namespace_restore;
mod nodes;
mod restore;
mod sessions;
mod shards;

pub(super) use restore::COUNTER_MAX;
pub(crate) use restore::EPOCH_MARGIN;

use super::command::{Command, CommandResponse, Envelope};
use super::membership::Registration;
use super::refusal::{Refusal, not_allowed};
use super::responses::CommandResult;
use super::settings::ClusterSettings;
use super::state::Tables;
use super::watch::{Changed, TableChange};
use crate::features::FeatureLevel;
use crate::time::Duration;
use understudy_proto::ids::{ClusterId, Revision};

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
        let mut changes = Changes {
            revision: self.revision.next(),
            list: Vec::new(),
        };
        let strict = self.is_strict();
        let response = self.run(&envelope.command, &mut changes);
        // Refusals quote the request and are cached, so their size needs a bound.
        let response = match strict {
            true => response.map_err(Refusal::truncated),
            false => response,
        };
        let changes = self.publish(changes);
        let clock = Some(self.clock_ms()).filter(|clock| *clock > 0 && self.is_strict());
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
        let Changes { revision, list } = changes;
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
        match command {
            Command::Found { cluster } => self.found_cluster(*cluster, changes),
            Command::SetSettings(change) => {
                let settings = self.settings.with_change(change)?;
                self.set_settings(settings, changes)
            }
            Command::LowerLeaseLongest { revision, to } => {
                self.lower_lease_longest(*revision, *to, changes)
            }
            Command::RegisterNode(registration) => self.register_node(registration, changes),
            Command::SetNodeState {
                node,
                revision,
                state,
            } => self.set_node_state(*node, *revision, *state, changes),
            Command::ReportExit {
                node,
                incarnation,
                launch,
            } => self.report_exit(*node, *incarnation, launch, changes),
            Command::DrainNode { node, drain } => self.drain(*node, *drain, changes),
            Command::RemoveNode { node } => self.remove_node(*node, changes),
            Command::CreateNamespace {
                name,
                shards,
                settings,
            } => self.create_namespace(name, *shards, settings, changes),
            Command::AlterNamespace {
                name,
                revision,
                settings,
            } => self.alter_namespace(name, *revision, settings, changes),
            Command::ChangeNamespace { name, change } => {
                self.change_namespace(name, change, changes)
            }
            Command::DeleteNamespace { name } => self.delete_namespace(name, changes),
            Command::ChangeRows(list) => self.change_rows(list, changes),
            Command::DeclareStoreLost { copy: replica } => self.declare_lost(*replica, changes),
            Command::TakeStoreBack { copy: replica } => self.take_store_back(*replica, changes),
            Command::RegisterSession { client } => self.register_session(*client, None, changes),
            Command::OpenSession { client, owner } => {
                self.register_session(*client, Some(owner), changes)
            }
            Command::RenewSessions { clients } => self.renew_sessions(clients),
            Command::CloseSession { client } => self.close_session(*client, changes),
            Command::ExpireSessions { clients } => self.expire_sessions(clients, changes),
            Command::RaiseClock {
                from_ms,
                to_ms,
                step,
            } => self.raise_clock(*from_ms, *to_ms, *step, changes),
            Command::Bind {
                name,
                endpoints,
                lease_ms,
                revision,
            } => self.bind(name, endpoints, *lease_ms, *revision, changes),
            Command::Unbind { name, revision } => self.unbind(name, *revision, changes),
            Command::ForcePromotion {
                shard,
                revision,
                forced,
            } => self.force_promotion(*shard, *revision, *forced, changes),
            Command::RaiseFeatureLevel { to, membership } => {
                self.raise_feature_level(*to, *membership, changes)
            }
            Command::Restore(step) => self.restore(step, changes),
            Command::RestoreNamespace(step) => self.apply_namespace_restore(step, changes),
            Command::Grow(step) => self.grow(step, changes),
            Command::ChangeAccess { by, change } => self.change_access(by, change, changes),
        }
    }

    fn done_response(&self, changes: &Changes) -> CommandResult {
        let changed = !changes.list.is_empty();
        let revision = if changed {
            changes.revision
        } else {
            self.revision
        };
        Ok(CommandResponse::Done { revision })
    }
}

/// Collects the changes of one command while it runs.
pub(super) struct Changes {
    revision: Revision,
    list: Vec<TableChange>,
}

impl Changes {
    fn push(&mut self, what: Changed) {
        self.list.push(TableChange {
            revision: self.revision,
            what,
        });
    }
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

/// The check of a compare-and-set. Passes if no revision is expected.
pub(super) fn expect_revision(
    expected: Option<Revision>,
    current: Revision,
) -> Result<(), Refusal> {
    match expected {
        Some(expected) if expected != current => Err(Refusal::Changed { revision: current }),
        _ => Ok(()),
    }
}

impl Tables {
    /// Founds the cluster, unless it already has an id.
    fn found_cluster(&mut self, cluster: ClusterId, changes: &mut Changes) -> CommandResult {
        if let Some(cluster) = self.settings.cluster {
            return Ok(CommandResponse::Founded { cluster });
        }
        let settings = ClusterSettings {
            cluster: Some(cluster),
            ..self.settings.clone()
        };
        self.set_settings(settings, changes)?;
        Ok(CommandResponse::Founded { cluster })
    }

    pub(super) fn set_settings(
        &mut self,
        mut settings: ClusterSettings,
        changes: &mut Changes,
    ) -> CommandResult {
        assert!(
            settings.lease_longest >= settings.lease(),
            "lease_longest is shorter than the lease"
        );
        assert!(
            settings.feature_level >= self.feature_level(),
            "the feature level falls to {}",
            settings.feature_level
        );
        settings.revision = changes.revision;
        self.settings = settings.clone();
        changes.push(Changed::Settings(Box::new(settings)));
        self.done_response(changes)
    }

    fn lower_lease_longest(
        &mut self,
        revision: Revision,
        to: Duration,
        changes: &mut Changes,
    ) -> CommandResult {
        expect_revision(Some(revision), self.settings.revision)?;
        if to < self.settings.lease() || to >= self.settings.lease_longest {
            return Err(not_allowed("the longest lease is lowered to the lease"));
        }
        let settings = ClusterSettings {
            lease_longest: to,
            ..self.settings.clone()
        };
        self.set_settings(settings, changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::membership::{Address, BootId, LaunchId};
    use serde::Serialize;
    use std::collections::BTreeMap;
    use understudy_proto::ids::StoreId;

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
