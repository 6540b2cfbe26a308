//! Applies the commands that restore the tables of a backup into a cluster without namespaces, or one namespace into a
//! running cluster. `tables/namespace_restore.rs` has the argument for the latter.
//!
//! The lost cluster may have run on after the backup, and its clients continue with this cluster. So revisions and ids
//! resume far above the backup's, and each shard starts with a failover to an epoch that it cannot have reached. Shards
//! and namespaces keep their ids, because records and request fingerprints contain them.
//!
//! A backup may be restored more than once, and clients hold log positions and revisions from each restore. So epochs
//! and revisions are derived from the time of the restore, as in a recovery (`recovery/counters.rs`). The revisions of a
//! cluster that was itself restored or recovered may be ahead of that time. The time then determines the offset above
//! them.

use crate::tables::changes::Changes;
use crate::tables::namespace_restore::NamespaceRestoreStep;
use crate::tables::recovery::{REVISION_MARGIN, REVISIONS_PER_MS};
use crate::tables::refusal::{Refusal, invalid};
use crate::tables::saved::RestoreStep;
use crate::tables::state::Tables;
use understudy_proto::ids::Revision;

/// The margin for epochs that the lost cluster may have used beyond those of the backup.
pub(crate) const EPOCH_MARGIN: u64 = 1 << 32;
/// An upper bound that no real counter reaches. Adding margins to a number below it cannot overflow, however often a
/// cluster is restored.
pub(in crate::tables) const COUNTER_MAX: u64 = 1 << 62;

impl Tables {
    pub(super) fn restore(
        &mut self,
        step: &RestoreStep,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        self.naming.check_restorable()?;
        let (naming, clock_ms) = (&mut self.naming, self.sessions.clock_ms());
        match step {
            RestoreStep::Begin {
                revision,
                last_namespace,
                last_shard,
                registration_floor_ms,
            } => {
                let numbers = [
                    revision.0,
                    last_namespace.0,
                    last_shard.0,
                    *registration_floor_ms,
                ];
                if numbers.iter().any(|number| *number > COUNTER_MAX) {
                    return Err(invalid("part", "has numbers that no cluster reaches"));
                }
                let minimum = Revision(revision.0 + REVISION_MARGIN);
                changes.revision = changes.revision.max(minimum);
                if changes.is_strict() {
                    let by_time = clock_ms.saturating_mul(REVISIONS_PER_MS);
                    let by_time = match by_time.min(COUNTER_MAX) {
                        by_time if by_time >= minimum.0 => by_time,
                        by_time => minimum.0 + by_time % REVISION_MARGIN,
                    };
                    changes.revision = changes.revision.max(Revision(by_time));
                }
                naming.begin_restore(*last_namespace, *last_shard, changes);
                self.sessions.begin_restore(*registration_floor_ms);
                // Rewrite the settings only to advance the revision.
                self.settings.publish(changes);
            }
            RestoreStep::Sessions { restore, clients } => {
                naming.check_current_restore(*restore)?;
                for (client, open) in clients {
                    self.sessions.restore(*client, *open, changes);
                }
            }
            RestoreStep::Owners { restore, owners } => {
                naming.check_current_restore(*restore)?;
                for (client, owner) in owners {
                    self.sessions.restore_owner(*client, owner, changes);
                }
            }
            RestoreStep::Bindings { restore, bindings } => {
                naming.check_current_restore(*restore)?;
                for (name, endpoints, lease_ms) in bindings {
                    self.bindings
                        .bind(name, endpoints, *lease_ms, clock_ms, changes)?;
                }
            }
            RestoreStep::Grants {
                restore,
                by,
                grants,
            } => {
                naming.check_current_restore(*restore)?;
                self.access.restore_grants(by, grants, changes)?;
            }
            RestoreStep::Staged {
                restore,
                namespaces,
            } => {
                naming.check_current_restore(*restore)?;
                naming.stage(namespaces);
            }
            RestoreStep::Namespaces {
                restore,
                copies,
                namespaces,
            } => {
                naming.check_current_restore(*restore)?;
                naming.finish_restore(&self.membership, clock_ms, copies, namespaces, changes)?;
            }
        }
        Ok(())
    }

    /// Changes no other namespace, no binding, and no session that the cluster already has.
    pub(super) fn restore_namespace(
        &mut self,
        step: &NamespaceRestoreStep,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let (naming, nodes, access) = (&mut self.naming, &self.membership, &mut self.access);
        match step {
            NamespaceRestoreStep::Begin(plan) => {
                naming.begin_attempt(nodes, access, plan, changes)?;
                let floor_ms = plan.source.registration_floor_ms;
                self.sessions.begin_namespace_restore(floor_ms);
            }
            NamespaceRestoreStep::Sessions(saved) => self.sessions.restore_new(saved, changes)?,
            NamespaceRestoreStep::Stored {
                namespace,
                attempt,
                index,
                shard,
            } => {
                let pending = naming.current_attempt(*namespace, *attempt)?;
                if *index >= pending.source.shards || shard.epoch.0 > COUNTER_MAX {
                    return Err(invalid("stored", "is not a shard of the backup"));
                }
                pending.stored.insert(*index, *shard);
            }
            NamespaceRestoreStep::Finish { namespace, attempt } => {
                if naming.namespace(*namespace).is_none() {
                    let pending = naming.current_attempt(*namespace, *attempt)?.clone();
                    let clock_ms = self.sessions.clock_ms();
                    naming.finish_attempt(nodes, access, clock_ms, &pending, changes)?;
                }
            }
        }
        Ok(())
    }
}
