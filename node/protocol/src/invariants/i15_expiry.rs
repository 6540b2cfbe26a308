//! I15: an object lives at least 99 % of its time to live in real time, and then expires. In an in_sync shard, an expired
//! object does not come back. The index of expiry times matches the objects.
//!
//! Lives are measured only if the driver supplies the real time. No reading of any process's clock is used.
//!
//! # Why it holds
//!
//! `control/clock.rs` has the argument for the time, `shard/primary/object_expiry.rs` for deletions, and `ttl.rs` for the
//! index.

use super::{Branches, Checked, ReplicaShadow, Row, Violation};
use crate::object::Object;
use crate::record::conflict::is_reserved;
use crate::record::{Body, Record, RequestBody};
use crate::request::Op;
use crate::ttl::{index_key, is_expiry_name, is_index_key};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{LogPosition, ReplicaId, ShardId};

#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// For each object and expiry time, the real time in microseconds before which the object must not expire. `None` if
    /// lives are not measured.
    pub lives: Option<BTreeMap<(ShardId, Bytes, u64), u64>>,
    /// The time at which `lives` was last emptied.
    pub measured_since_us: u64,
    /// The number of objects that records deleted for their time, over all branches.
    pub expired: usize,
    /// The shards in which a record has set an expiry time.
    shards: BTreeSet<ShardId>,
    /// The newest position at which a read at the primary found the key absent.
    absent_at: BTreeMap<(ShardId, Bytes), LogPosition>,
}

fn violation(shard: ShardId, what: impl std::fmt::Display) -> Checked {
    Err(Violation::new("I15", format!("shard {shard}: {what}")))
}

impl Expiries {
    /// Checks a record at the moment at which its primary forms it. `received_us` is the arrival of the request, if that is a
    /// transaction across shards.
    pub(super) fn on_formed(
        &mut self,
        record: &Record,
        branches: &Branches,
        (now_us, received_us): (u64, Option<u64>),
    ) -> Checked {
        let Body::Request(body) = &record.body else {
            return Ok(());
        };
        if body.changes.iter().any(|it| it.expiry().1.is_some()) {
            self.shards.insert(record.shard);
        }
        if record.is_expiry_of_objects() {
            return self.check_deletions(now_us, record, body, branches);
        }
        // A reapplied request keeps the expiry times of its first run.
        let Some(lives) = self.lives.as_mut().filter(|_| body.earlier.is_empty()) else {
            return Ok(());
        };
        // A transaction's expiry times are set before it waits for locks.
        let start_us = match body.is_part() {
            true => received_us.filter(|at_us| *at_us > self.measured_since_us),
            false => Some(now_us),
        };
        let Some(start_us) = start_us else {
            return Ok(());
        };
        for op in &body.ops {
            if let Op::Expire {
                key,
                after_ms: after_ms @ 1..,
                at_ms,
                ..
            } = op
            {
                lives.insert(
                    (record.shard, key.clone(), *at_ms),
                    start_us + after_ms * 990,
                );
            }
        }
        Ok(())
    }

    pub(super) fn inherit(&mut self, parent: ShardId, child: ShardId) {
        if self.shards.contains(&parent) {
            self.shards.insert(child);
        }
        if let Some(lives) = &mut self.lives {
            let of_parent = lives.clone().into_iter().filter(|(key, _)| key.0 == parent);
            lives.extend(of_parent.map(|((_, key, at_ms), end_us)| ((child, key, at_ms), end_us)));
        }
    }

    pub(super) fn end_of_life_us(&self, shard: ShardId, key: &Bytes, at_ms: u64) -> Option<u64> {
        self.lives
            .as_ref()?
            .get(&(shard, key.clone(), at_ms))
            .copied()
    }

    fn check_deletions(
        &mut self,
        now_us: u64,
        record: &Record,
        body: &RequestBody,
        branches: &Branches,
    ) -> Checked {
        let (shard, position) = (record.shard, record.position);
        if !body.earlier.is_empty() {
            let what = format!("{position} reapplies an expiry that a failover cut off");
            return violation(shard, what);
        }
        for key in body.ops.iter().map(Op::key) {
            let Some(at_ms) = expiry_time_before(record, key, branches) else {
                let what = format!("{position} expires {key:?}, which has no expiry time");
                return violation(shard, what);
            };
            if let Some(end_us) = self
                .end_of_life_us(shard, key, at_ms)
                .filter(|end_us| now_us < *end_us)
            {
                let early_ms = (end_us - now_us).div_ceil(1_000);
                let what = format!("{position} expires {key:?} at least {early_ms} ms early");
                return violation(shard, what);
            }
            self.expired += 1;
        }
        Ok(())
    }

    /// Checks that a read at the primary of an in_sync shard has no expiring object that an earlier read found gone.
    pub(super) fn check_no_return(
        &mut self,
        shard: ShardId,
        row: &Row,
        token: LogPosition,
        objects: &[(Bytes, Option<Object>)],
    ) -> Checked {
        if !self.shards.contains(&shard) {
            return Ok(());
        }
        for (key, object) in objects {
            let absent_at = self.absent_at.entry((shard, key.clone())).or_default();
            let Some(object) = object else {
                *absent_at = token.max(*absent_at);
                continue;
            };
            let is_older = object.last.pair <= *absent_at && !row.precedes_forced(*absent_at);
            if is_older && object.expires_at_ms().is_some() {
                let what = format!("{key:?} was gone at {absent_at}, and is back at {token}");
                return violation(shard, what);
            }
        }
        Ok(())
    }

    /// Checks that the replica has exactly the index entries of its objects. I5 shows that its disk equals the shadow.
    pub(super) fn check_index(
        &self,
        replica: ReplicaId,
        shard: ShardId,
        shadow: &ReplicaShadow,
    ) -> Checked {
        if !self.shards.contains(&shard) {
            return Ok(());
        }
        let objects = shadow.objects.iter().filter(|(key, _)| !is_reserved(key));
        let expected: BTreeSet<Bytes> = objects
            .filter_map(|(key, object)| Some(index_key(object.expires_at_ms()?, key)))
            .collect();
        let entries = shadow.objects.keys().filter(|key| is_index_key(key));
        let actual: BTreeSet<Bytes> = entries.cloned().collect();
        let Some(entry) = expected.symmetric_difference(&actual).next() else {
            return Ok(());
        };
        let fault = match actual.contains(entry) {
            true => "has the surplus entry",
            false => "lacks the entry",
        };
        let at = shadow.applied_upto();
        violation(
            shard,
            format!("at {at} the index of {replica} {fault} {entry:?}"),
        )
    }
}

/// Returns the expiry time that the records before `record` gave the object. The old value that `record` states is not
/// trusted.
fn expiry_time_before(record: &Record, key: &Bytes, branches: &Branches) -> Option<u64> {
    let previous = |it: &Record| Some(&branches.get(it.shard, it.previous)?.record);
    let earlier = std::iter::successors(previous(record), |it| previous(it));
    let mut changes = earlier.flat_map(Record::changes);
    let last = changes
        .find(|it| it.key == key && it.components.iter().any(|part| is_expiry_name(&part.name)))?;
    last.expiry().1
}
