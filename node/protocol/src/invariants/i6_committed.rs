//! I6 (in_sync): an acknowledged write is in the log of every later primary, and histories are linearizable.
//!
//! An *eligible* replica has left the in-sync set but can still be promoted. In a *forced* promotion the operator
//! chooses the replica, and accepts that writes may be lost. The *fold* of a log is the state that its records produce.
//! A *shadow* is the checker's model of a replica's disk.
//!
//! The commit points that primaries report must form one growing log per shard. A committed record must be durable on
//! every in-sync member and every eligible replica that the managers know. It must be from the committing epoch, or be
//! committed together with a record of that epoch. A read at a primary sees exactly the fold of that log, and a read
//! elsewhere sees only states on it. No part of it is ever undone.
//!
//! Whenever a row changes, every replica that it makes promotable must have that log, so a loss is detected as soon as
//! it becomes possible. A forced promotion truncates the committed log where the promoted replica's log diverges. The
//! records after that point are checked as in a lazy shard (I7), and may still be read on the replicas that have them.
//!
//! A change of mode commits the primary's whole log, in either direction. While the shard is lazy the committed log
//! does not grow, and every secondary must have it. docs/internals/protocol.md says why that holds.
//!
//! # Why it holds
//!
//! The *candidates* are the in-sync members and the eligible replicas of the newest row. Every candidate has every
//! record that was ever committed:
//!
//! 1. The first row's members are all empty, and nothing is committed.
//! 2. Within an epoch, a record is committed when every member has it. The primary counts the members of the newest row
//!    that it knows, and those that it requested to add. A replica enters only by such a request, at exactly the
//!    revision that the primary knew, so no row has a member that the primary does not count. At worst, a replica that
//!    left is counted for too long.
//! 3. A replica enters with the epoch start and everything committed since. The records that earlier epochs committed
//!    precede the epoch start, because by induction the promoted replica, a candidate, had them.
//! 4. A replica that leaves stays a candidate (eligible) only if the set is too small to commit anything until that
//!    status is removed.
//! 5. A promotion chooses a sealed candidate, and makes the sealed members the new set. They promised the new epoch, so
//!    the old primary commits nothing beyond what they have. Further records of earlier epochs are committed only
//!    together with the new epoch start.
//! 6. A candidate never discards a committed record. It undoes only records that its primary lacks. A snapshot
//!    replaces its contents only if the new log does not end below the old one. The committed log and the new log are
//!    both prefixes of the primary's log, so the new log has every committed record that the old one had.

use super::i5_fold::fold;
use super::{Branches, Checked, ReplicaShadow, Row, Violation};
use crate::assignment::InSyncSet;
use crate::object::Object;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::{Epoch, LogPosition, ProcessId, ReplicaId, ShardId};

/// A primary's new commit point.
#[derive(Clone, Debug)]
pub struct Commit {
    pub copy: ReplicaId,
    pub epoch: Epoch,
    pub position: LogPosition,
    /// The in-sync set as the primary knows it.
    pub set: InSyncSet,
}

/// A shard's committed log, and the objects that result from it.
#[derive(Debug, Default)]
struct CommittedLog {
    path: Vec<LogPosition>,
    objects: BTreeMap<Bytes, Object>,
    /// The committed log before each forced promotion that truncated it.
    former_paths: Vec<Vec<LogPosition>>,
    /// The epoch of the newest forced promotion.
    forced: Epoch,
}

impl CommittedLog {
    fn end(&self) -> LogPosition {
        self.path.last().copied().unwrap_or(LogPosition::ZERO)
    }

    fn contains(&self, position: LogPosition) -> bool {
        let at = position.version.0.wrapping_sub(1) as usize;
        position == LogPosition::ZERO || self.path.get(at) == Some(&position)
    }

    /// Returns whether both positions are on this log or on one former log, with `first` not after `then`.
    fn is_ordered(&self, first: LogPosition, then: LogPosition) -> bool {
        let at = |path: &Vec<LogPosition>, position: LogPosition| match position {
            LogPosition::ZERO => Some(0),
            position => path.iter().position(|p| *p == position).map(|at| at + 1),
        };
        let paths = std::iter::once(&self.path).chain(&self.former_paths);
        paths.into_iter().any(|path| {
            at(path, then)
                .is_some_and(|then| at(path, first) <= Some(then) && at(path, first).is_some())
        })
    }

    fn fold(&mut self, shard: ShardId, at: LogPosition, branches: &Branches) {
        let record = &branches.get(shard, at).expect("on the path").record;
        let Some(request) = record.request_id() else {
            return;
        };
        for change in record.changes().iter().filter(|c| c.is_write()) {
            let old = self.objects.remove(&change.key);
            if let Some(new) = fold(old.as_ref(), change, at, request) {
                self.objects.insert(change.key.clone(), new);
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Committed {
    logs: BTreeMap<ShardId, CommittedLog>,
    /// The commit point at the time when each replica last decided to undo records.
    at_undo: BTreeMap<(ShardId, ReplicaId), LogPosition>,
}

fn violation(shard: ShardId, what: impl std::fmt::Display) -> Violation {
    Violation::new("I6", format!("shard {shard}: {what}"))
}

/// Checks that only an in-sync member or an eligible replica is promoted.
pub(super) fn promoted_is_in_sync(shard: ShardId, old: Option<&Row>, row: &Row) -> Checked {
    let Some(old) = old.filter(|old| old.primary.is_some() && old.epoch < row.epoch) else {
        return Ok(());
    };
    let (Some(set), Some(promoted)) = (&old.in_sync, row.primary) else {
        return Ok(());
    };
    let replica = promoted.copy();
    let forced = row.forced == Some(row.epoch);
    if forced || set.members.contains(&replica) || old.eligible.contains(&replica) {
        return Ok(());
    }
    let what = format!("{replica} is promoted and was neither in sync nor eligible");
    Err(violation(shard, what))
}

impl Committed {
    /// Returns the positions of the shard's committed records.
    pub(super) fn path(&self, shard: ShardId) -> &[LogPosition] {
        self.logs.get(&shard).map_or(&[], |log| &log.path)
    }

    pub(super) fn add(
        &mut self,
        shard: ShardId,
        commit: &Commit,
        row: Option<&Row>,
        branches: &Branches,
        replicas: &BTreeMap<(ShardId, ReplicaId), ReplicaShadow>,
    ) -> Checked {
        let Commit {
            copy: replica,
            epoch,
            position,
            ..
        } = *commit;
        let forced = self.logs.get(&shard).map_or(Epoch::ZERO, |log| log.forced);
        if epoch < forced {
            // A primary that a forced promotion replaced may still commit, but it has no lease and responds to no
            // client.
            return Ok(());
        }
        if position.epoch != epoch {
            let what =
                format!("{replica} commits {position} in epoch {epoch}, without its epoch start");
            return Err(violation(shard, what));
        }
        if !commit.set.can_commit() {
            let (have, min) = (commit.set.members.len(), commit.set.min);
            let what = format!("{replica} commits {position} with {have} in sync of {min}");
            return Err(violation(shard, what));
        }
        let required = row.filter(|row| row.epoch == epoch);
        let required = required.into_iter().flat_map(|row| {
            let members = row.in_sync.iter().flat_map(|set| &set.members);
            members.chain(&row.eligible)
        });
        // Ignore the members of an older row that the primary may still use. A replica that left the set may have been
        // deleted since.
        for member in required {
            let holds = replicas
                .get(&(shard, *member))
                .is_some_and(|shadow| shadow.holds(position));
            if !holds {
                let what = format!("{replica} commits {position}, which {member} does not have");
                return Err(violation(shard, what));
            }
        }
        self.extend_to(shard, position, branches)
    }

    /// Checks that every candidate has the whole committed log on disk, because any of them may be promoted next.
    pub(super) fn candidates_have_all(
        &self,
        shard: ShardId,
        row: &Row,
        replicas: &BTreeMap<(ShardId, ReplicaId), ReplicaShadow>,
    ) -> Checked {
        let end = self.logs.get(&shard).map(CommittedLog::end);
        let Some(end) = end.filter(|end| *end != LogPosition::ZERO) else {
            return Ok(());
        };
        let members = row
            .in_sync
            .as_ref()
            .map_or(&row.secondaries, |set| &set.members);
        for replica in members.iter().chain(&row.eligible) {
            let shadow = replicas.get(&(shard, *replica));
            if !shadow.is_some_and(|shadow| shadow.holds(end)) {
                let at = shadow.map_or(LogPosition::ZERO, ReplicaShadow::position);
                let what =
                    format!("{replica} may be promoted with {at}, and lacks the committed {end}");
                return Err(violation(shard, what));
            }
        }
        Ok(())
    }

    pub(super) fn extend_to(
        &mut self,
        shard: ShardId,
        position: LogPosition,
        branches: &Branches,
    ) -> Checked {
        let log = self.logs.entry(shard).or_default();
        if log.contains(position) {
            // A replaced primary has learned of a commit that its successor already reported.
            return Ok(());
        }
        let (mut added, mut common) = (Vec::new(), position);
        while !log.contains(common) {
            let known = branches.get(shard, common);
            let known =
                known.ok_or_else(|| violation(shard, format!("{common} was never formed")))?;
            added.push(common);
            common = known.record.previous;
        }
        let end = log.end();
        if common != end {
            let what = format!("{position} is committed on a branch without the committed {end}");
            return Err(violation(shard, what));
        }
        for at in added.into_iter().rev() {
            log.fold(shard, at, branches);
            log.path.push(at);
        }
        Ok(())
    }

    /// Truncates the committed log to the part that the force-promoted replica has.
    pub(super) fn on_forced_promotion(
        &mut self,
        shard: ShardId,
        epoch: Epoch,
        last: LogPosition,
        branches: &Branches,
    ) -> Checked {
        let Some(log) = self.logs.get_mut(&shard) else {
            return Ok(());
        };
        let new_path = branches.path(shard, last);
        let new_path = new_path.map_err(|at| violation(shard, format!("{at} was never formed")))?;
        let both = log.path.iter().zip(&new_path).take_while(|(a, b)| a == b);
        let common = both.count();
        log.forced = epoch;
        if common < log.path.len() {
            log.former_paths.push(log.path.clone());
            log.path.truncate(common);
            log.objects.clear();
            for at in log.path.clone() {
                log.fold(shard, at, branches);
            }
        }
        Ok(())
    }

    /// Checks that an acknowledged write is committed.
    pub(super) fn check_acked(&self, shard: ShardId, position: LogPosition) -> Checked {
        if self
            .logs
            .get(&shard)
            .is_some_and(|log| log.contains(position))
        {
            return Ok(());
        }
        Err(violation(
            shard,
            format!("{position} is acknowledged and not committed"),
        ))
    }

    /// Checks that the state that a subscriber exposes is committed, or was before a forced promotion.
    pub(super) fn check_exposed(&self, shard: ShardId, at: LogPosition) -> Checked {
        let log = self.logs.get(&shard);
        if at == LogPosition::ZERO || log.is_some_and(|log| log.is_ordered(LogPosition::ZERO, at)) {
            return Ok(());
        }
        Err(violation(shard, format!("{at} is shown and not committed")))
    }

    /// Records that the replica emitted a batch that undoes records.
    pub(super) fn on_undo_formed(&mut self, replica: ReplicaId, shard: ShardId) {
        if let Some(log) = self.logs.get(&shard) {
            self.at_undo.insert((shard, replica), log.end());
        }
    }

    /// Checks a durable undo. While the batch was being written, others may have committed the record without this
    /// replica.
    pub(super) fn not_undone(
        &self,
        replica: ReplicaId,
        shard: ShardId,
        position: LogPosition,
        row: Option<&Row>,
    ) -> Checked {
        let is_candidate = row.is_none_or(|row| {
            let mut members = row.in_sync.iter().flat_map(|set| &set.members);
            members.any(|member| *member == replica) || row.eligible.contains(&replica)
        });
        let commit = self.at_undo.get(&(shard, replica));
        let was_committed = commit.is_some_and(|commit| position.version <= commit.version);
        let is_committed = self
            .logs
            .get(&shard)
            .is_some_and(|log| log.contains(position));
        if is_committed && (was_committed || is_candidate) {
            let what = format!("{replica} undoes {position}, which is committed");
            return Err(violation(shard, what));
        }
        Ok(())
    }

    /// Checks that a read at the primary sees the newest committed state, and a read elsewhere some committed state.
    pub(super) fn check_read(
        &self,
        process: ProcessId,
        shard: ShardId,
        newest: bool,
        token: LogPosition,
        objects: &[(Bytes, Option<Object>)],
    ) -> Checked {
        let empty = CommittedLog::default();
        let log = self.logs.get(&shard).unwrap_or(&empty);
        let end = log.end();
        if !log.is_ordered(LogPosition::ZERO, token) || (newest && token != end) {
            let what = format!("{process} reads at {token}, committed is {end}");
            return Err(violation(shard, what));
        }
        for (key, object) in objects {
            if newest && log.objects.get(key) != object.as_ref() {
                let expected = log.objects.get(key);
                let what = format!("{process} reads {key:?} as {object:?}, not {expected:?}");
                return Err(violation(shard, what));
            }
            let last = object
                .as_ref()
                .map_or(LogPosition::ZERO, |object| object.last.pair);
            if !log.is_ordered(last, token) {
                let what = format!("{process} reads {key:?} of {last} at {token}");
                return Err(violation(shard, what));
            }
        }
        Ok(())
    }
}
