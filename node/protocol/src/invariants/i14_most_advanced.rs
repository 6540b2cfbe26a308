//! I14: the promoted replica has the highest (epoch, version) of those that were sealed for its promotion.
//!
//! The check uses the position that each replica reported when it was sealed, which must be the end of its log.
//!
//! # Why it holds
//!
//! A sealed candidate's log ends at the reported position until it follows the next primary. It promised to accept no
//! record of an earlier epoch, and that promise was durable before it responded.
//!
//! 1. The leader counts a response only for the failover's current epoch. If it has to raise the epoch, it seals all
//!    replicas again.
//! 2. Among the candidates that responded, it proposes the one with the highest log position, and names them all in the
//!    same command. A replica that responds later is not among them.
//! 3. The command is valid only for the revision of the row on which the leader decided. If a candidate left or entered
//!    meanwhile, the leader decides again.
//! 4. A replica that is not named as sealed counts as missing. In a lazy shard an open cut waits for its store's
//!    orphans. In an in_sync shard it has no acknowledged write that the promoted replica lacks, because every member
//!    has all of those.

use super::{Checked, Violation};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, LogPosition, ReplicaId, ShardId};

#[derive(Debug, Default)]
pub(super) struct Seals {
    log_ends: BTreeMap<(ShardId, Epoch), BTreeMap<ReplicaId, LogPosition>>,
}

impl Seals {
    pub(super) fn add(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        epoch: Epoch,
        last: LogPosition,
    ) {
        let reported = self.log_ends.entry((shard, epoch)).or_default();
        reported.insert(replica, last);
    }

    pub(super) fn check_promoted(
        &self,
        shard: ShardId,
        epoch: Epoch,
        promoted: ReplicaId,
        sealed: &BTreeSet<ReplicaId>,
        candidates: &BTreeSet<ReplicaId>,
    ) -> Checked {
        let reported = self.log_ends.get(&(shard, epoch));
        let last =
            |replica: &ReplicaId| reported.and_then(|reported| reported.get(replica)).copied();
        let Some(own) = last(&promoted) else {
            let what =
                format!("shard {shard}: {promoted} is promoted for {epoch} and never promised it");
            return Err(Violation::new("I14", what));
        };
        for replica in sealed.intersection(candidates) {
            match last(replica) {
                Some(other) if other <= own => {}
                Some(other) => {
                    let what = format!(
                        "shard {shard} epoch {epoch}: {promoted} at {own} is promoted, {replica} was sealed at {other}"
                    );
                    return Err(Violation::new("I14", what));
                }
                None => {
                    let what = format!(
                        "shard {shard}: {replica} counts as sealed for {epoch} and never promised"
                    );
                    return Err(Violation::new("I14", what));
                }
            }
        }
        Ok(())
    }
}

/// Checks that a sealed replica reported the end of its log. Only valid before it follows a primary of the sealed
/// epoch, because its log is frozen until then.
pub(super) fn seal_reports_log_end(
    replica: ReplicaId,
    shard: ShardId,
    epoch: Epoch,
    position: LogPosition,
    reported: LogPosition,
) -> Checked {
    if reported == position {
        return Ok(());
    }
    let what = format!(
        "shard {shard}: {replica} sealed for {epoch} reports {reported}, its log ends with {position}"
    );
    Err(Violation::new("I14", what))
}
