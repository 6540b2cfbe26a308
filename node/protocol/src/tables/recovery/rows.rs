//! Rebuilds each shard's row in a recovery.
//!
//! **A shard stays as it is** if the recovery is complete, its primary runs under this very row, and the replicas match
//! the row. That primary has every acknowledged write that no open cut covers, and has waited for the row's in-sync set.
//!
//! **Every other shard gets a forced promotion**, which relies on none of the row's roles:
//!
//! - The chosen replica is a primary that still runs, because its log keeps growing after the inventories were read.
//!   Otherwise it is the longest log, by epoch and then version. Each primary starts with all committed records, so the
//!   longest log has them too if no store is missing. In a forced recovery an `in_sync` shard waits for the operator.
//! - The promotion requires the reported log end (`least`), because the lost managers may have ordered the replica's
//!   deletion.
//! - Lost failovers may have left acknowledged writes on any replica, at any position. So one open cut before the first
//!   record lists all replicas and all missing stores. A listed store receives the shard's data. The cut therefore
//!   omits stores that responded without a replica, and other stores at sites that the namespace excludes.
//! - The in-sync set starts again with the promoted replica (`uncertain`).
//! - If the old primary may still hold a lease, it stays in the row with its witnesses, so that the failover waits for
//!   that lease. Otherwise the row names a placeholder process.

use super::report::{RecoveryAction, ReplicaFound, ShardFound, UnknownShard};
use super::stores::Stores;
use super::{HeldReplica, Jump};
use crate::tables::membership::{Membership, is_member};
use crate::tables::naming::Naming;
use crate::tables::{Forced, Namespace, PendingFailover, ShardRow};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{
    Epoch, Incarnation, LogPosition, ProcessId, ReplicaId, ShardId, Version,
};

/// A position that no log reaches. A forced promotion that requires it waits until the operator names a replica.
const AWAIT_OPERATOR: LogPosition = LogPosition {
    epoch: Epoch(u64::MAX),
    version: Version(u64::MAX),
};

impl ShardRow {
    /// Whether the failover waits for the operator's choice, because it is unknown which replica has all committed
    /// records.
    pub fn awaits_operator(&self) -> bool {
        let forced = self.forcing();
        forced.is_some_and(|forced| forced.least == AWAIT_OPERATOR)
    }
}

/// The inputs for the recovery of one shard.
struct Shard<'a> {
    nodes: &'a Membership,
    /// The epoch with which a new shard starts.
    first_epoch: Epoch,
    stores: &'a Stores<'a>,
    namespace: &'a Namespace,
    /// The shard's row in the source.
    old: &'a ShardRow,
    /// The replicas in the current stores.
    replicas: BTreeMap<ReplicaId, HeldReplica>,
    /// The rows in which running processes see themselves as the primary.
    claims: Vec<&'a ShardRow>,
    is_forced: bool,
}

/// Returns the plan for each shard, and the replicas of shards that have no row. The nodes' rows must already be
/// recovered.
pub(super) fn recover_rows(
    naming: &mut Naming,
    nodes: &Membership,
    stores: &Stores,
    is_forced: bool,
    jump: Jump,
) -> (Vec<ShardFound>, Vec<UnknownShard>) {
    let (mut replicas, mut claims) = (stores.replicas(), claims(stores));
    let (mut rows, mut found) = (Vec::new(), Vec::new());
    for (id, old) in naming.shards() {
        // The final check of the tables rejects a row without a namespace.
        let Some(namespace) = naming.namespace(old.namespace) else {
            continue;
        };
        let shard = Shard {
            nodes,
            first_epoch: naming.first_epoch(),
            stores,
            namespace,
            old,
            replicas: replicas.remove(id).unwrap_or_default(),
            claims: claims.remove(id).unwrap_or_default(),
            is_forced,
        };
        let row = shard.recover(jump);
        found.push(shard.report(*id, &row));
        rows.push((*id, row));
    }
    naming.replace_rows(rows);
    let is_known = |shard| naming.is_replaced(shard) || naming.is_reserved(shard);
    replicas.retain(|shard, held| held.values().any(|it| it.present) && !is_known(*shard));
    let unknown = replicas.iter().map(|(shard, held)| UnknownShard {
        shard: *shard,
        copies: held.iter().map(replica_report).collect(),
    });
    (found, unknown.collect())
}

fn claims<'a>(stores: &Stores<'a>) -> BTreeMap<ShardId, Vec<&'a ShardRow>> {
    let mut claims: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for inventory in stores.responses.iter().filter(|it| it.process.is_some()) {
        let rows = inventory.tables.iter().flat_map(|tables| &tables.shards);
        for (shard, row) in rows.filter(|(_, row)| row.primary == inventory.process) {
            claims.entry(*shard).or_default().push(row);
        }
    }
    claims
}

impl Shard<'_> {
    fn recover(&self, jump: Jump) -> ShardRow {
        let mut row = self.old.clone();
        if !self.is_forced && self.is_undisturbed() {
            return row;
        }
        let best = self.best();
        let Some(chosen) = best.map(|(replica, _)| replica).or_else(|| self.fallback()) else {
            // No node may hold this unplaced shard now. Replicas that turn up later must keep their records as orphans.
            row.forced = Some(Epoch::ZERO);
            return row;
        };
        self.assign_roles(&mut row, chosen);
        let is_in_sync = row.is_in_sync() || self.namespace.settings.row_min_in_sync().is_some();
        let least = match (is_in_sync, best) {
            (true, _) if self.is_forced => Some(AWAIT_OPERATOR),
            (_, Some((_, last))) => Some(last),
            (true, None) => Some(LogPosition::ZERO),
            // There is no log to choose, so any replica that is up or returns may take over.
            (false, None) => None,
        };
        let promises = self.replicas.values().map(|it| it.promise);
        let epochs = promises.chain(row.begun.map(|begun| begun.epoch));
        let epoch = jump.epoch(epochs.fold(row.epoch, Epoch::max));
        row.begun = Some(PendingFailover {
            epoch,
            preferred: Some(chosen),
            forced: least.map(|least| Forced {
                copy: chosen,
                least,
                stopped: None,
            }),
            uncertain: is_in_sync,
        });
        row.open_cut(epoch, LogPosition::ZERO, self.possible_holders());
        row
    }

    /// Whether the row describes the shard as it is: not placed yet, or led by a running primary that all replicas
    /// follow.
    fn is_undisturbed(&self) -> bool {
        let row = self.old;
        if row.primary.is_none() {
            return self.replicas.is_empty();
        }
        let follows = |held: &HeldReplica| {
            let is_current = held.last == LogPosition::ZERO || held.last.epoch == row.epoch;
            is_current && held.promise <= row.epoch && held.orphans == 0
        };
        row.begun.is_none()
            && self.claims.contains(&row)
            && self.replicas.values().all(follows)
            && row
                .complete_replicas()
                .all(|replica| self.log(replica).is_some())
    }

    /// Returns the replica to promote and the end of its log, or `None` if no current store has a log.
    fn best(&self) -> Option<(ReplicaId, LogPosition)> {
        let running = self.old.primary.is_some_and(|it| self.runs(it));
        let rows = (self.claims.iter().copied()).chain(running.then_some(self.old));
        let rows = rows.filter(|row| row.epoch >= self.last_epoch());
        let leader = rows.max_by_key(|row| row.epoch).and_then(|row| row.primary);
        let rank = |(replica, held): &(&ReplicaId, &HeldReplica)| {
            let is = |process: Option<ProcessId>| process.is_some_and(|it| it.copy() == **replica);
            let process = self.stores.current[*replica].registration.as_ref();
            // Among equal logs, prefer one that can be promoted at once, and keep the primaries where they were.
            let is_ready = process.is_some_and(|it| !it.store_damaged);
            let is_complete =
                held.complete && self.old.complete_replicas().any(|it| it == **replica);
            (
                is(leader),
                held.last,
                is_complete,
                is_ready,
                is(self.old.primary),
            )
        };
        let logs = self.replicas.iter().filter(|(_, held)| held.is_usable());
        logs.max_by_key(rank)
            .map(|(replica, held)| (*replica, held.last))
    }

    /// Returns the store for a shard of which no log was found. A lazy shard keeps its replicas, because it would start
    /// empty on another store without the operator's consent.
    fn fallback(&self) -> Option<ReplicaId> {
        let primary = self.old.primary.map(ProcessId::copy);
        let current = self.stores.current.keys().copied();
        let own = self.old.copies().filter(|replica| self.responded(*replica));
        let stores = own
            .chain(current)
            .chain(self.stores.missing.iter().copied());
        let mut allowed = stores.filter(|replica| self.may_hold(*replica));
        let kept = primary.filter(|_| !self.old.is_in_sync());
        kept.or_else(|| allowed.next()).or(primary)
    }

    /// Makes `chosen` a complete replica, and demotes the secondaries that a later failover must not promote.
    fn assign_roles(&self, row: &mut ShardRow, chosen: ReplicaId) {
        row.joining.remove(&chosen);
        row.leaving.remove(&chosen);
        if !row.has_replica(chosen) {
            row.secondaries.push(chosen);
        }
        if !self.may_have_lease() {
            if row.primary.is_none() {
                row.epoch = self.first_epoch;
            }
            row.epoch = row.epoch.max(self.last_epoch());
            set_placeholder_primary(row, chosen);
        }
        // The other replicas could not undo their records back to a log that ends before their own logs begin.
        let Some(base) = self.log(chosen).map(|held| held.base) else {
            return;
        };
        for replica in row.secondaries.clone() {
            if self.responded(replica) && self.log(replica).is_none_or(|held| held.last < base) {
                let marked = row.mark_joining(replica, false);
                marked.expect("a secondary can always be marked as joining");
            }
        }
    }

    /// Whether the failover has to end a lease of the row's primary. The operator may have overlooked a primary on a
    /// replaced machine, so its lease is awaited too if a witness can end it.
    fn may_have_lease(&self) -> bool {
        let has_witness = self
            .old
            .witnesses
            .iter()
            .any(|replica| self.responded(*replica));
        let may_run = |it| self.runs(it) || (has_witness && !self.nodes.has_ended(it));
        self.last_epoch() <= self.old.epoch && self.old.primary.is_some_and(may_run)
    }

    /// Returns the stores that may have writes to this shard.
    fn possible_holders(&self) -> BTreeSet<ReplicaId> {
        let found = self.replicas.iter().filter(|(_, held)| held.present);
        let missing = self.stores.missing.iter().filter(|it| self.may_hold(**it));
        found
            .map(|(replica, _)| replica)
            .chain(missing)
            .copied()
            .collect()
    }

    fn may_hold(&self, replica: ReplicaId) -> bool {
        let node = self.nodes.get(replica.node).filter(|it| is_member(it));
        let settings = &self.namespace.settings;
        node.is_some_and(|node| self.old.has_replica(replica) || settings.allows_site(&node.site))
    }

    fn responded(&self, replica: ReplicaId) -> bool {
        self.stores.current.contains_key(&replica)
    }

    fn runs(&self, process: ProcessId) -> bool {
        (self.stores.responses.iter()).any(|it| it.process == Some(process))
    }

    fn log(&self, replica: ReplicaId) -> Option<&HeldReplica> {
        self.replicas.get(&replica).filter(|held| held.is_usable())
    }

    /// Returns the highest epoch of any record.
    fn last_epoch(&self) -> Epoch {
        let epochs = self.replicas.values().map(|held| held.last.epoch);
        epochs.max().unwrap_or_default()
    }

    fn report(&self, shard: ShardId, row: &ShardRow) -> ShardFound {
        ShardFound {
            shard,
            namespace: self.namespace.name.clone(),
            index: (shard.0 - self.namespace.first_shard.0) as u32,
            epoch: self.old.epoch,
            new_epoch: row.begun.map_or(row.epoch, |begun| begun.epoch),
            action: self.action(row),
            best: self.best().map(|(replica, last)| (replica.node, last)),
            copies: self.replicas.iter().map(replica_report).collect(),
        }
    }

    fn action(&self, row: &ShardRow) -> RecoveryAction {
        let Some(primary) = row.primary else {
            return RecoveryAction::Placement;
        };
        let responded = |replica| self.responded(replica);
        let mut lease_parties = row.witnesses.iter().copied().chain([primary.copy()]);
        let can_finish = (row.witnesses.is_empty() || lease_parties.any(responded))
            && row.promotable().any(responded)
            && !row.awaits_operator();
        match (row.begun, can_finish) {
            (None, _) => RecoveryAction::KeepPrimary,
            (Some(_), true) => RecoveryAction::Failover,
            (Some(_), false) => RecoveryAction::OperatorChoice,
        }
    }
}

fn replica_report((replica, held): (&ReplicaId, &HeldReplica)) -> ReplicaFound {
    ReplicaFound {
        node: replica.node,
        promise: held.promise,
        last: held.last,
        complete: held.complete,
        orphans: held.orphans,
    }
}

/// Makes a complete replica the primary with incarnation zero, so that no process acts on the row.
fn set_placeholder_primary(row: &mut ShardRow, replica: ReplicaId) {
    row.secondaries.extend(row.primary.map(ProcessId::copy));
    row.secondaries.retain(|other| *other != replica);
    row.primary = Some(ProcessId {
        node: replica.node,
        store: replica.store,
        incarnation: Incarnation::ZERO,
    });
    row.witnesses.clear();
    row.eligible.clear();
    row.in_sync = row.is_in_sync().then_some(replica).into_iter().collect();
}
