//! I17: the old and the new layout of a namespace never serve at once, and the children of a shard start with exactly its
//! final contents.
//!
//! At the switch, each child inherits its parent's records, reduced to the child's keys. The other checks then treat the child
//! as if it had logged these records itself, so they continue across the switch. An *heir* is a store that has a child's first
//! contents. Its shadow exists from the switch on, although its replica adopts the contents later.
//!
//! # Why it holds
//!
//! `tables/growth.rs` has the argument for the switch, and `shard/local/split.rs` that for the contents.

use super::{Checked, Invariants, ReplicaShadow, Row, Violation, i5_fold, i8_once};
use crate::assignment::Children;
use crate::backup::Split;
use crate::object::{LastWrite, Object, Value};
use crate::record::change::{Change, ObjectChange};
use crate::record::conflict::is_reserved;
use crate::record::{Body, Record};
use crate::store::{INHERITED, MARKER, Meta, Stored};
use crate::transaction::{Layout, is_transaction_key};
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{LogPosition, ProcessId, ReplicaId, ShardId};

/// The origin of a child.
#[derive(Clone, Copy, Debug)]
pub(super) struct Descent {
    pub parent: ShardId,
    /// The position after which the child's own log begins.
    base: LogPosition,
}

/// An old shard at the switch.
#[derive(Clone, Debug)]
pub struct Parent {
    pub shard: ShardId,
    pub children: Children,
    pub heirs: BTreeSet<ReplicaId>,
}

fn violation(shard: ShardId, what: impl std::fmt::Display) -> Violation {
    Violation::new("I17", format!("shard {shard}: {what}"))
}

impl Invariants {
    /// Checks the switch to the `new` layout. Call this before `on_row` for the children.
    pub fn on_switch(&mut self, parents: &[Parent], new: Layout) -> Checked {
        for parent in parents {
            let end = self.check_sealed(parent)?;
            self.commit_all(parent.shard, end)?;
            for child in parent.children.ids() {
                self.inherit(parent, child, end, new);
                if self.rows[&child].in_sync.is_some() {
                    let base = self.descents[&child].base;
                    self.committed.extend_to(child, base, &self.branches)?;
                }
            }
            self.replaced.insert(parent.shard);
        }
        let transactions = self.transactions.as_mut();
        transactions.map_or(Ok(()), |it| {
            it.on_switch(new, &self.committed, &self.branches)
        })
    }

    /// Checks that all heirs are durably sealed at the end of the primary's log, and returns that end.
    fn check_sealed(&mut self, parent: &Parent) -> Result<LogPosition, Violation> {
        let shard = parent.shard;
        self.check_acknowledged(shard)?;
        let row = &self.rows[&shard];
        let primary = row.primary.map(ProcessId::copy);
        let end = primary.map_or(LogPosition::ZERO, |it| self.position(it, shard));
        for heir in parent.heirs.iter().chain(&primary) {
            let shadow = self.copies.get(&(shard, *heir));
            let promise = shadow.and_then(|it| Some(it.meta.as_ref()?.promise));
            if promise <= Some(row.epoch) || self.position(*heir, shard) != end {
                let what = format!("its children replace it, but {heir} is not sealed at {end}");
                return Err(violation(shard, what));
            }
        }
        Ok(end)
    }

    /// The switch commits the whole log of an in_sync parent, as a promotion does.
    fn commit_all(&mut self, shard: ShardId, end: LogPosition) -> Checked {
        if self.rows[&shard].in_sync.is_none() {
            return Ok(());
        }
        self.committed.extend_to(shard, end, &self.branches)?;
        match super::transactions_of(&mut self.transactions, shard) {
            Some(it) => it.on_committed(shard, self.committed.path(shard), &self.branches),
            None => Ok(()),
        }
    }

    fn inherit(&mut self, from: &Parent, child: ShardId, end: LogPosition, layout: Layout) {
        let (parent, split) = (from.shard, Split::of_children(from.children));
        let base = LogPosition {
            epoch: end.epoch.next(),
            version: end.version.next(),
        };
        let reduce = |record: &mut Record| reduce(record, child, layout, &split);
        self.branches.inherit(parent, child, (end, base), reduce);
        self.never_run.inherit(parent, child);
        self.expiries.inherit(parent, child);
        self.descents.insert(child, Descent { parent, base });
        let row = Row {
            epoch: base.epoch,
            primary: None,
            ..self.rows[&parent].clone()
        };
        self.rows.insert(child, row);
        for heir in &from.heirs {
            let mut shadow = self.first_contents(child);
            shadow.awaits_adoption = true;
            self.copies.insert((child, *heir), shadow);
        }
    }

    fn first_contents(&self, child: ShardId) -> ReplicaShadow {
        let mut shadow = ReplicaShadow::default();
        let path = self.branches.path(child, self.descents[&child].base);
        for position in path.expect("the parent's log was formed") {
            let known = self.branches.get(child, position);
            shadow.push(&known.expect("on the path").record);
        }
        shadow
    }

    /// Checks that an heir's store durably has the child's first contents. Call this right after the switch.
    pub fn check_heir(&self, heir: ReplicaId, child: ShardId, stored: &dyn Stored) -> Checked {
        let marker = stored.object(child, MARKER.0, MARKER.1).ok().flatten();
        let meta = marker.and_then(|it| match &it.component(b"")?.value {
            Value::Data(bytes) => Meta::decode(bytes).ok(),
            Value::Counter(_) => None,
        });
        let base = self.descents[&child].base;
        let is_final = |it: &Meta| (it.live.generation, it.live.base) == (INHERITED, base);
        if !meta.as_ref().is_some_and(is_final) {
            let what = format!("{heir} has no durable contents that end at {base}");
            return Err(violation(child, what));
        }
        let mut shadow = self.first_contents(child);
        shadow.meta = meta;
        i5_fold::stored_objects(heir, child, &shadow, stored)
            .and_then(|()| i8_once::all_entries(heir, child, &shadow, stored))
            .map_err(|it| Violation::new("I17", format!("after the switch, {}", it.what)))
    }

    /// Checks that a child's primary has the contents of the parent.
    pub(super) fn check_descent(&self, shard: ShardId, row: &Row) -> Checked {
        let Some((Descent { base, .. }, primary)) = self.descents.get(&shard).zip(row.primary)
        else {
            return Ok(());
        };
        let shadow = self.copies.get(&(shard, primary.copy()));
        match shadow.is_some_and(|it| it.holds(*base)) {
            true => Ok(()),
            false => Err(violation(shard, format!("{primary} leads without {base}"))),
        }
    }

    /// Checks a process that acts as the shard's primary under a lease.
    pub(super) fn check_not_replaced(&self, process: ProcessId, shard: ShardId) -> Checked {
        match self.replaced.contains(&shard) {
            true => Err(violation(
                shard,
                format!("{process} serves after the switch"),
            )),
            false => Ok(()),
        }
    }
}

/// Reduces a record of the parent to its effect on the child. The operations on reserved keys stay, because they show the
/// record's role.
fn reduce(record: &mut Record, child: ShardId, layout: Layout, split: &Split) {
    let may_be_here =
        |key: &Bytes| is_reserved(key) || layout.shard(shard_index(key, layout.shards)) == child;
    let last = LastWrite {
        pair: record.position,
        request: crate::record::expiry::shard_state_id(),
    };
    let divide = |change: &mut ObjectChange| divide_reserved(change, last, child, split);
    match &mut record.body {
        Body::Request(body) => {
            body.ops.retain(|it| may_be_here(it.key()));
            body.preconditions.retain(|it| may_be_here(it.key()));
            body.changes.retain(|it| may_be_here(&it.key));
            body.changes.iter_mut().for_each(divide);
        }
        Body::Conflict(body) => body.change.iter_mut().for_each(divide),
        Body::EpochStart | Body::Expiry(_) => {}
    }
}

/// Replaces the new value of a reserved object by the child's share. This trusts [`Split`], whose results I15 checks for the
/// expiry index, and I16 for intents and decisions.
fn divide_reserved(change: &mut ObjectChange, last: LastWrite, child: ShardId, split: &Split) {
    let key = &change.key;
    for component in change.components.iter_mut().filter(|_| is_reserved(key)) {
        let Change::Set { new, .. } = &mut component.change else {
            continue;
        };
        let Some(Value::Data(bytes)) = new.clone() else {
            continue;
        };
        let object = Object::plain(bytes, last);
        if is_transaction_key(key) {
            let pieces = split.divide_transaction(&object).unwrap_or_default();
            let piece = pieces.into_iter().find(|(shard, _)| *shard == child);
            *new = piece.and_then(|(_, value)| value).map(Value::Data);
        } else if split.target_of_object(key, &object) != child {
            *new = None;
        }
    }
}
