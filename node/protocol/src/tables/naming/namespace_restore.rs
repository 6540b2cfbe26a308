//! Tracks the restores of single namespaces, and adds a namespace when its restore finishes. `tables/namespace_restore.rs` has
//! the argument for their safety.

use super::Naming;
use crate::tables::access::AccessTable;
use crate::tables::apply::COUNTER_MAX;
use crate::tables::changes::Changes;
use crate::tables::membership::{Membership, NodeState};
use crate::tables::namespace_restore::{PendingRestore, Reservation, RestorePlan};
use crate::tables::refusal::{Refusal, check_count, check_name, invalid, not_allowed};
use crate::tables::saved::RestoredRow;
use crate::tables::watch::Changed;
use std::collections::BTreeMap;
use understudy_proto::ids::{Epoch, NamespaceId, ProcessId, ReplicaId, Revision};
use understudy_proto::limits::{GRANTS_MAX, RESTORE_SPLIT_MAX, RESTORES_MAX};

impl Naming {
    pub fn begin_attempt(
        &mut self,
        nodes: &Membership,
        access: &AccessTable,
        plan: &RestorePlan,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        check_plan(access, plan)?;
        let mut pending = match self.restore_by_name(&plan.name) {
            Some(pending) => self.resumed_restore(nodes, pending, plan)?,
            None => self.new_restore(nodes, plan, changes.revision)?,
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
        self.restores.insert(id, pending);
        Ok(())
    }

    fn new_restore(
        &mut self,
        nodes: &Membership,
        plan: &RestorePlan,
        revision: Revision,
    ) -> Result<PendingRestore, Refusal> {
        check_count("unfinished restores", self.restores.len() + 1, RESTORES_MAX)?;
        self.restoring_processes(nodes, &plan.stores)?;
        let mut namespace =
            self.allocate(&plan.name, plan.shards, &plan.settings, revision, true)?;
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
        nodes: &Membership,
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
        self.restoring_processes(nodes, &pending.reservation.stores)?;
        Ok(pending.clone())
    }

    /// Returns the process of each store. Fails unless all of them run.
    fn restoring_processes(
        &self,
        nodes: &Membership,
        stores: &[ReplicaId],
    ) -> Result<Vec<ProcessId>, Refusal> {
        let process = |store: &ReplicaId| {
            let is_down = nodes
                .get(store.node)
                .is_some_and(|it| it.state == NodeState::Down);
            let problem = match nodes
                .process_of(*store)
                .filter(|_| self.is_present(nodes, *store))
            {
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

    pub fn current_attempt(
        &mut self,
        namespace: NamespaceId,
        attempt: Revision,
    ) -> Result<&mut PendingRestore, Refusal> {
        let pending = self.restores.get_mut(&namespace);
        let pending = pending.filter(|it| it.reservation.attempt() == attempt);
        pending
            .ok_or_else(|| not_allowed("the restore was removed, or another command continues it"))
    }

    pub fn finish_attempt(
        &mut self,
        nodes: &Membership,
        access: &mut AccessTable,
        clock_ms: u64,
        pending: &PendingRestore,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let (source, namespace) = (&pending.source, &pending.reservation.namespace);
        if pending.stored.len() != source.shards as usize {
            return Err(not_allowed("some shards of the backup are not stored yet"));
        }
        let processes = self.restoring_processes(nodes, &pending.reservation.stores)?;
        if let Some((by, grants)) = &pending.grants {
            check_count("grants", access.grants().count() + grants.len(), GRANTS_MAX)?;
            access.restore_grants(by, grants, changes)?;
        }
        // Clients may hold log positions of a deleted namespace with this name.
        let lowest = source.epoch.max(self.spent_epoch).max(Epoch(1));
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
        self.restores.remove(&namespace.id);
        changes.push(Changed::Restore(namespace.id, None));
        let rows = Vec::from_iter(rows);
        self.restore_namespace(clock_ms, namespace, &rows, &processes, changes);
        Ok(())
    }

    /// Removes the unfinished restore with this name, so that the nodes delete its data. Returns false if there is none.
    pub fn remove_restore(&mut self, name: &str, changes: &mut Changes) -> bool {
        let Some(pending) = self.restore_by_name(name) else {
            return false;
        };
        let namespace = &pending.reservation.namespace;
        let id = namespace.id;
        changes.push(Changed::Restore(id, None));
        for shard in namespace.shard_ids() {
            changes.push(Changed::ShardDeleted(shard));
        }
        self.restores.remove(&id);
        true
    }
}

fn check_plan(access: &AccessTable, plan: &RestorePlan) -> Result<(), Refusal> {
    let source = &plan.source;
    plan.settings.check()?;
    check_name("backup", &source.backup)?;
    if source.shards == 0 || source.epoch.0 > COUNTER_MAX {
        return Err(invalid("part", "has numbers that no cluster reaches"));
    }
    if !plan.shards.is_multiple_of(source.shards) || plan.shards / source.shards > RESTORE_SPLIT_MAX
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
        access.check_admin(by)?;
        for grant in grants {
            access.plan_grant(grant)?;
        }
    }
    Ok(())
}
