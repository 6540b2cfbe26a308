//! Applies the commands that restore one namespace into a running cluster. `tables/namespace_restore.rs` has the argument
//! for their safety. They change no other namespace, no binding, and no session that the cluster already has.

use super::{COUNTER_MAX, Changes};
use crate::tables::membership::NodeState;
use crate::tables::namespace_restore::{
    NamespaceRestoreStep, PendingRestore, Reservation, RestorePlan, SavedSession,
};
use crate::tables::refusal::{Refusal, check_name, invalid, not_allowed};
use crate::tables::responses::CommandResult;
use crate::tables::saved::RestoredRow;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use std::collections::BTreeMap;
use understudy_proto::ids::{Epoch, NamespaceId, ProcessId, ReplicaId, Revision};
use understudy_proto::limits::{GRANTS_MAX, RESTORE_SPLIT_MAX, RESTORES_MAX, SESSIONS_MAX};

impl Tables {
    pub(super) fn apply_namespace_restore(
        &mut self,
        step: &NamespaceRestoreStep,
        changes: &mut Changes,
    ) -> CommandResult {
        match step {
            NamespaceRestoreStep::Begin(plan) => self.begin_attempt(plan, changes)?,
            NamespaceRestoreStep::Sessions(sessions) => self.add_sessions(sessions, changes)?,
            NamespaceRestoreStep::Stored {
                namespace,
                attempt,
                index,
                shard,
            } => {
                let pending = self.current_attempt(*namespace, *attempt)?;
                if *index >= pending.source.shards || shard.epoch.0 > COUNTER_MAX {
                    return Err(invalid("stored", "is not a shard of the backup"));
                }
                pending.stored.insert(*index, *shard);
            }
            NamespaceRestoreStep::Finish { namespace, attempt } => {
                if self.namespace(*namespace).is_none() {
                    let pending = self.current_attempt(*namespace, *attempt)?.clone();
                    self.finish_restore(&pending, changes)?;
                }
            }
        }
        self.done_response(changes)
    }

    fn begin_attempt(&mut self, plan: &RestorePlan, changes: &mut Changes) -> Result<(), Refusal> {
        self.check_plan(plan)?;
        let mut pending = match self.pending_restore(&plan.name) {
            Some(pending) => self.resumed_restore(pending, plan)?,
            None => self.new_restore(plan, changes.revision)?,
        };
        let namespace = &mut pending.reservation.namespace;
        namespace.revision = changes.revision;
        // Another admin may resume the restore.
        pending.grants.clone_from(&plan.grants);
        let id = namespace.id;
        changes.push(Changed::Restore(
            id,
            Some(Box::new(pending.reservation.clone())),
        ));
        self.naming.restores.insert(id, pending);
        // The backup lists no closed session below its floor. That floor is higher than this cluster's only if the clocks
        // differ, or if the other cluster's managers were recovered shortly before the backup.
        let sessions = &mut self.sessions;
        let floor_ms = (plan.source.registration_floor_ms).min(sessions.clock_ms.saturating_sub(1));
        sessions.floor_ms = sessions.floor_ms.max(floor_ms);
        Ok(())
    }

    fn check_plan(&self, plan: &RestorePlan) -> Result<(), Refusal> {
        let source = &plan.source;
        plan.settings.check()?;
        check_name("backup", &source.backup)?;
        if source.shards == 0 || source.epoch.0 > COUNTER_MAX {
            return Err(invalid("part", "has numbers that no cluster reaches"));
        }
        if !plan.shards.is_multiple_of(source.shards)
            || plan.shards / source.shards > RESTORE_SPLIT_MAX
        {
            let why = format!(
                "has to be a multiple of the backup's {}, and at most {RESTORE_SPLIT_MAX} times as many",
                source.shards
            );
            return Err(invalid("shards", &why));
        }
        if plan.stores.len() != source.shards as usize {
            return Err(invalid(
                "nodes",
                "has to name a node for each shard of the backup",
            ));
        }
        if let Some((by, grants)) = &plan.grants {
            self.access.check_admin(by)?;
            for grant in grants {
                self.access.plan_grant(grant)?;
            }
        }
        Ok(())
    }

    fn new_restore(
        &mut self,
        plan: &RestorePlan,
        revision: Revision,
    ) -> Result<PendingRestore, Refusal> {
        check_count(
            "unfinished restores",
            self.naming.restores.len() + 1,
            RESTORES_MAX,
        )?;
        self.restoring_processes(&plan.stores)?;
        let naming = &mut self.naming;
        let mut namespace =
            naming.allocate(&plan.name, plan.shards, &plan.settings, revision, true)?;
        namespace.origin = Some(plan.source.origin);
        Ok(PendingRestore {
            reservation: Reservation {
                namespace,
                first_source: plan.source.first_shard,
                stores: plan.stores.clone(),
            },
            stored: BTreeMap::new(),
            source: plan.source.clone(),
            grants: None,
        })
    }

    fn resumed_restore(
        &self,
        pending: &PendingRestore,
        plan: &RestorePlan,
    ) -> Result<PendingRestore, Refusal> {
        let namespace = &pending.reservation.namespace;
        let (old, new) = (&namespace.settings, &plan.settings);
        let differences = [
            ("backup, namespace or time", pending.source != plan.source),
            ("shards", namespace.shards != plan.shards),
            ("copies", old.copies != new.copies),
            ("min_in_sync", old.min_in_sync != new.min_in_sync),
            ("sites", old.sites != new.sites),
            ("pause of expiry", old.expiry_paused != new.expiry_paused),
            ("grants", pending.grants.is_some() != plan.grants.is_some()),
        ];
        if let Some((what, _)) = differences.iter().find(|(_, differs)| *differs) {
            let why = format!("an unfinished restore under this name differs in its {what}");
            return Err(not_allowed(&why));
        }
        self.restoring_processes(&pending.reservation.stores)?;
        Ok(pending.clone())
    }

    /// Returns the process of each store. Fails unless all of them run.
    fn restoring_processes(&self, stores: &[ReplicaId]) -> Result<Vec<ProcessId>, Refusal> {
        let process = |store: &ReplicaId| {
            let is_down = self
                .node(store.node)
                .is_some_and(|it| it.state == NodeState::Down);
            let problem = match self.process_of(*store).filter(|_| self.is_present(*store)) {
                Some(process) if !is_down => return Ok(process),
                Some(_) => "is down",
                None => "was removed or has lost its disk, so the restore cannot continue",
            };
            let node = store.node;
            Err(not_allowed(&format!(
                "node {node}, which has a part of the restore, {problem}"
            )))
        };
        stores.iter().map(process).collect()
    }

    fn add_sessions(
        &mut self,
        sessions: &[SavedSession],
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        check_count(
            "clients",
            self.sessions.rows.len() + sessions.len(),
            SESSIONS_MAX,
        )?;
        for session in sessions {
            if self.is_new_client(session.client) {
                self.restore_session(session.client, session.open, changes);
                if let Some(owner) = &session.owner {
                    self.restore_owner(session.client, owner, changes);
                }
            }
        }
        Ok(())
    }

    fn current_attempt(
        &mut self,
        namespace: NamespaceId,
        attempt: Revision,
    ) -> Result<&mut PendingRestore, Refusal> {
        let pending = self.naming.restores.get_mut(&namespace);
        let pending = pending.filter(|it| it.reservation.attempt() == attempt);
        pending
            .ok_or_else(|| not_allowed("the restore was removed, or another command continues it"))
    }

    fn finish_restore(
        &mut self,
        pending: &PendingRestore,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let (source, namespace) = (&pending.source, &pending.reservation.namespace);
        if pending.stored.len() != source.shards as usize {
            return Err(not_allowed("some shards of the backup are not stored yet"));
        }
        let processes = self.restoring_processes(&pending.reservation.stores)?;
        if let Some((by, grants)) = &pending.grants {
            check_count(
                "grants",
                self.access.grants().count() + grants.len(),
                GRANTS_MAX,
            )?;
            self.restore_grants(by, grants, changes)?;
        }
        // Clients may hold log positions of a deleted namespace with this name.
        let lowest = source.epoch.max(self.naming.spent_epoch).max(Epoch(1));
        let epoch = pending
            .stored
            .values()
            .map(|it| it.epoch)
            .fold(lowest, Epoch::max);
        let rows = (0..namespace.shards).map(|index| {
            let index = index % source.shards;
            let forced_epoch = source.forced_epochs.get(index as usize).copied();
            RestoredRow(epoch, index, source.forced, forced_epoch.flatten())
        });
        self.naming.restores.remove(&namespace.id);
        changes.push(Changed::Restore(namespace.id, None));
        self.restore_namespace(namespace, &rows.collect::<Vec<_>>(), &processes, changes);
        Ok(())
    }

    /// Removes the unfinished restore with this name, so that the nodes delete its data. Returns false if there is none.
    pub(super) fn remove_restore(&mut self, name: &str, changes: &mut Changes) -> bool {
        let Some(pending) = self.pending_restore(name) else {
            return false;
        };
        let namespace = &pending.reservation.namespace;
        let id = namespace.id;
        changes.push(Changed::Restore(id, None));
        for shard in namespace.shard_ids() {
            changes.push(Changed::ShardDeleted(shard));
        }
        self.naming.restores.remove(&id);
        true
    }
}

fn check_count(field: &str, count: usize, limit: usize) -> Result<(), Refusal> {
    if count <= limit {
        return Ok(());
    }
    Err(Refusal::TooMany {
        field: field.to_string(),
        limit: limit as u64,
    })
}
