//! The one way in which the tables change: a command at its index, applied at most once under its request id.

mod access;
mod lost_stores;
mod nodes;
mod restore;
mod sessions;
mod shards;

pub(super) use restore::{EPOCHS, NUMBERS_MAX};

use super::answers::CommandResult;
use super::command::{Answer, Command, Envelope};
use super::membership::Registration;
use super::refusal::{Refusal, not_allowed};
use super::settings::ClusterSettings;
use super::state::Tables;
use super::watch::{Changed, TableChange};
use crate::features::FeatureLevel;
use crate::time::Duration;
use understudy_proto::ids::{ClusterId, Revision};

/// What applying one envelope came to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub answer: Result<Answer, Refusal>,
    /// True: the command ran before, or its id is refused; this is the answer kept and nothing has changed.
    pub duplicate: bool,
    /// What changed, all with one revision.
    pub changes: Vec<TableChange>,
}

impl Tables {
    /// Applies the command of the log entry at `index`. Indices rise, with gaps where the log holds other entries.
    pub fn apply(&mut self, index: u64, envelope: &Envelope) -> Applied {
        assert!(index > self.applied, "index {index} after {}", self.applied);
        self.applied = index;
        let fingerprint = fingerprint(&envelope.command);
        if let Some(answer) = self.answers.find(envelope.id, fingerprint, self.clock_ms()) {
            return Applied {
                answer,
                duplicate: true,
                changes: Vec::new(),
            };
        }
        let mut changes = Changes {
            revision: self.revision.next(),
            list: Vec::new(),
        };
        let strict = self.is_strict();
        let answer = self.run(&envelope.command, &mut changes);
        // Refusals repeat what was asked, and are kept.
        let answer = match strict {
            true => answer.map_err(Refusal::shortened),
            false => answer,
        };
        let changes = self.publish(changes);
        let clock = Some(self.clock_ms()).filter(|clock| *clock > 0 && self.is_strict());
        self.answers
            .keep(index, envelope.id, fingerprint, answer.clone(), clock);
        Applied {
            answer,
            duplicate: false,
            changes,
        }
    }

    /// An entry of the managers' log that holds no command (a blank or membership entry of Raft).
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
                // It has its own already.
                Changed::Access(_) => {}
                Changed::Namespace(_)
                | Changed::NamespaceDeleted(_)
                | Changed::Shard(..)
                | Changed::ShardDeleted(_) => self.naming.revision = revision,
            }
        }
        list
    }

    fn run(&mut self, command: &Command, changes: &mut Changes) -> CommandResult {
        match command {
            Command::Found { cluster } => self.found(*cluster, changes),
            Command::SetSettings(change) => {
                let settings = self.settings.changed(change)?;
                self.set_settings(settings, changes)
            }
            Command::LowerLeaseLongest { revision, to } => self.lower(*revision, *to, changes),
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
            Command::ChangeRows(list) => self.change_entries(list, changes),
            Command::DeclareStoreLost { copy } => self.declare_lost(*copy, changes),
            Command::TakeStoreBack { copy } => self.take_store_back(*copy, changes),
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
            Command::ChangeAccess { by, change } => self.change_access(by, change, changes),
        }
    }

    fn done(&self, changes: &Changes) -> CommandResult {
        let changed = !changes.list.is_empty();
        let revision = if changed {
            changes.revision
        } else {
            self.revision
        };
        Ok(Answer::Done { revision })
    }
}

/// The changes of one command while it runs.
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
        // Managers of the first release do not see these, and have to know a repetition again.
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
    let bytes = bytes.expect("a command holds nothing MessagePack cannot");
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

/// A compare-and-set that a person makes only when a revision is given.
pub(super) fn expect_revision(wanted: Option<Revision>, have: Revision) -> Result<(), Refusal> {
    match wanted {
        Some(wanted) if wanted != have => Err(Refusal::Changed { revision: have }),
        _ => Ok(()),
    }
}

impl Tables {
    fn found(&mut self, cluster: ClusterId, changes: &mut Changes) -> CommandResult {
        if let Some(cluster) = self.settings.cluster {
            return Ok(Answer::Founded { cluster });
        }
        let settings = ClusterSettings {
            cluster: Some(cluster),
            ..self.settings.clone()
        };
        self.set_settings(settings, changes)?;
        Ok(Answer::Founded { cluster })
    }

    pub(super) fn set_settings(
        &mut self,
        mut settings: ClusterSettings,
        changes: &mut Changes,
    ) -> CommandResult {
        assert!(
            settings.lease_longest >= settings.lease(),
            "a wait is short"
        );
        assert!(
            settings.feature_level >= self.feature_level(),
            "the feature level falls to {}",
            settings.feature_level
        );
        settings.revision = changes.revision;
        self.settings = settings.clone();
        changes.push(Changed::Settings(settings));
        self.done(changes)
    }

    fn lower(&mut self, revision: Revision, to: Duration, changes: &mut Changes) -> CommandResult {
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

    /// The command as it was in the first release.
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
