//! I8 for a request that is logged again after a failover. The checks use only the tree of all records, and none of the
//! primary's indexes.
//!
//! A *reapplied* request needs objects with the last writers that it saw. A *merged* one needs only components that
//! commute with it. The *origin* of a record is the position at which its request first ran.

use super::super::i7_acknowledged::check_discard;
use super::super::{Branches, Checked};
use super::violation;
use crate::consent::is_open_key;
use crate::object::Value;
use crate::outcome::{OpResult, Outcome};
use crate::policy::ConflictPolicy;
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::conflict::{is_conflict_key, is_reserved};
use crate::record::{Body, Record, RequestBody};
use crate::request::Op;
use crate::ttl::is_index_key;
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::{LogPosition, ReplicaId, ShardId};

/// Checks that a reapplied or merged request has the same outcome and effect as the original, and overwrites nothing.
pub fn check_reapplied(
    replica: ReplicaId,
    shard: ShardId,
    record: &Record,
    branches: &Branches,
) -> Checked {
    let Body::Request(reapplied) = &record.body else {
        return check_discard(replica, shard, record, branches);
    };
    let Some(first_position) = reapplied.earlier.last() else {
        return Ok(());
    };
    let fail = |what: &str| {
        let (position, id) = (record.position, reapplied.id);
        let what = format!("{position} records {id} again, which was {first_position}: {what}");
        Err(violation(replica, shard, what))
    };
    let first = branches
        .get(shard, *first_position)
        .map(|known| &known.record.body);
    let Some(Body::Request(first)) = first else {
        return fail("that was no request");
    };
    let content = |body: &RequestBody| {
        (
            body.id,
            body.fingerprint,
            body.ops.clone(),
            body.preconditions.clone(),
        )
    };
    if content(first) != content(reapplied) || first.outcome != reapplied.outcome {
        return fail("it asked for something else or came to something else");
    }
    if first.earlier[..] != reapplied.earlier[..reapplied.earlier.len() - 1] {
        return fail("its earlier positions differ");
    }
    if !matches!(first.outcome, Outcome::Applied(_)) {
        let writes = reapplied.changes.iter().any(ObjectChange::is_write);
        return match writes {
            true => fail("it failed and changes something"),
            false => Ok(()),
        };
    }
    let policy = branches.policy(shard);
    if !matches!(
        policy,
        ConflictPolicy::ReapplyIfUnchanged | ConflictPolicy::Merge
    ) {
        return fail("the policy does not want it applied");
    }
    if !objects(first)
        .map(|it| &it.key)
        .eq(objects(reapplied).map(|it| &it.key))
    {
        return fail("it touches other objects");
    }
    let fork = Fork {
        shard,
        branches,
        orphan: *first_position,
        end: record.previous,
    };
    let checked = match &reapplied.merged {
        None if first.merged.is_some() => Err("it is no longer marked as merged"),
        None => fork.check_unchanged(first, reapplied),
        // A merged record that was orphaned may be reapplied to unchanged objects.
        merged if *merged == first.merged && fork.check_unchanged(first, reapplied).is_ok() => {
            Ok(())
        }
        Some(_) if branches.known_policy(shard) == Some(ConflictPolicy::ReapplyIfUnchanged) => {
            Err("the policy does not want it merged")
        }
        Some(outcome) => fork.check_merged(first, reapplied, outcome),
    };
    checked
        .and_then(|()| fork.check_later_requests(reapplied))
        .or_else(fail)
}

/// The branch of an orphan, and the branch on which the orphan is logged again.
struct Fork<'a> {
    shard: ShardId,
    branches: &'a Branches,
    orphan: LogPosition,
    /// The position before the new record.
    end: LogPosition,
}

impl Fork<'_> {
    /// Checks that each object has the same last writer as the first time, or a reapplied version of that writer.
    fn check_unchanged(
        &self,
        first: &RequestBody,
        again: &RequestBody,
    ) -> Result<(), &'static str> {
        for (first, again) in objects(first).zip(objects(again)) {
            let is_same_writer = match (first.before, again.before) {
                (None, None) if !is_reserved(&first.key) => !self.is_removed(&first.key, None),
                (old, new) if old == new => true,
                // Any object under a conflict's key refers to the same record.
                (Some(_), Some(_)) if is_conflict_key(&first.key) => true,
                // An update that waited for consent may have been opened on the other branch only.
                _ if is_open_key(&first.key) => true,
                // The writer was reapplied, perhaps on two branches. Both must go back to one original record.
                (Some(old), Some(new)) => {
                    let is_merged = |at| self.request(at).is_some_and(|it| it.merged.is_some());
                    old.request == new.request
                        && self.origin(old.pair) == self.origin(new.pair)
                        && !is_merged(old.pair)
                        && !is_merged(new.pair)
                }
                _ => false,
            };
            if !is_same_writer {
                return Err("an object has another last writer than it found");
            }
            if effects(&first.components) != effects(&again.components) {
                return Err("it does something else");
            }
        }
        Ok(())
    }

    /// Checks that a merged request had no conditions, makes its original changes, and undoes no later write.
    fn check_merged(
        &self,
        first: &RequestBody,
        again: &RequestBody,
        outcome: &Outcome,
    ) -> Result<(), &'static str> {
        let (Outcome::Applied(results), Outcome::Applied(original)) = (outcome, &first.outcome)
        else {
            return Err("it is merged, and has failed");
        };
        let reads = first.ops.iter().any(|op| matches!(op, Op::Get { .. }));
        let is_computed = !reads
            && original
                .iter()
                .any(|it| matches!(it, OpResult::Object(Some(_))));
        if !first.preconditions.is_empty()
            || is_computed
            || first.ops.iter().any(|op| is_reserved(op.key()))
        {
            return Err("it is merged, and depends on more than its operations");
        }
        if results.len() != first.ops.len() {
            return Err("its merged outcome does not match its operations");
        }
        for (first, again) in objects(first).zip(objects(again)) {
            let (theirs, ours) = (first.visible_components(), again.visible_components());
            if effects(theirs) != effects(ours) {
                return Err("it is merged, and does something else");
            }
            for (theirs, ours) in theirs.iter().zip(ours) {
                if !self.commutes(&theirs.change, &ours.change) {
                    return Err("it is merged over a component that has changed");
                }
                if self.is_removed(&first.key, Some(&theirs.name)) {
                    return Err("it is merged over the removal of a component");
                }
            }
            let (seen, _) = first.expiry();
            if seen.is_some() && again.before.is_none() {
                return Err("it is merged, and revives an expiring object");
            }
            if let (Some(old), Some(new)) = again.expiry()
                && Some(old) != seen
                && new < old
            {
                return Err("it is merged, and shortens a time that it did not see");
            }
        }
        Ok(())
    }

    /// Checks that the request writes nothing that a request which ran later has asked to remove.
    fn check_later_requests(&self, again: &RequestBody) -> Result<(), &'static str> {
        let writes = |key: &Bytes, name: Option<&Bytes>| {
            let mut components = objects(again)
                .filter(|it| it.key == key)
                .flat_map(|it| it.visible_components());
            components.any(|it| {
                name.is_none_or(|name| it.name == name)
                    && !matches!(it.change, Change::Set { new: None, .. })
            })
        };
        let is_undone = |op: &Op| match op {
            Op::Delete { key } => writes(key, None),
            Op::RemoveComponent { key, name } => writes(key, Some(name)),
            _ => false,
        };
        let (ran, mut at) = (self.origin(self.orphan), self.end);
        while at > ran
            && let Some(known) = self.branches.get(self.shard, at)
        {
            if let Body::Request(later) = &known.record.body
                && matches!(later.outcome, Outcome::Applied(_))
                && !known.record.is_internal()
                && self.origin(at) > ran
                && later.ops.iter().any(is_undone)
            {
                return Err("it undoes a later removal");
            }
            at = known.record.previous;
        }
        Ok(())
    }

    /// Compares the old states of one component on the two branches.
    fn commutes(&self, theirs: &Change, ours: &Change) -> bool {
        let old = |change: &Change| match change {
            Change::Set { old, .. } => old
                .clone()
                .map(|(value, at)| (Some(value), self.origin(at))),
            Change::Add { old_position, .. } | Change::Append { old_position, .. } => {
                old_position.map(|at| (None, self.origin(at)))
            }
        };
        match theirs {
            Change::Add { .. } => old(theirs).is_none() || old(ours).is_some(),
            Change::Set { .. } | Change::Append { .. } => old(theirs) == old(ours),
        }
    }

    /// Whether the new branch's last removal of the component, or of any component of the object, is unknown to the
    /// orphan's branch. An expiry is not a removal.
    fn is_removed(&self, key: &Bytes, name: Option<&Bytes>) -> bool {
        let path = self
            .branches
            .path(self.shard, self.orphan)
            .unwrap_or_default();
        let theirs: BTreeSet<LogPosition> = path.into_iter().collect();
        let removes = |it: &ComponentChange| {
            matches!(it.change, Change::Set { new: None, .. })
                && name.is_none_or(|name| *name == it.name)
        };
        let mut at = self.end;
        while !theirs.contains(&at)
            && let Some(known) = self.branches.get(self.shard, at)
        {
            let mut changes = known.record.changes().iter();
            if !known.record.is_internal()
                && changes.any(|it| it.key == key && it.visible_components().iter().any(removes))
            {
                let removal = self.origin(at);
                return !theirs.iter().any(|it| self.origin(*it) == removal);
            }
            at = known.record.previous;
        }
        false
    }

    fn request(&self, position: LogPosition) -> Option<&RequestBody> {
        match &self.branches.get(self.shard, position)?.record.body {
            Body::Request(body) => Some(body),
            _ => None,
        }
    }

    fn origin(&self, position: LogPosition) -> LogPosition {
        let earlier = self.request(position).and_then(|body| body.earlier.first());
        earlier.copied().unwrap_or(position)
    }
}

/// Returns the request's changes without those to the index of expiry times, which I15 checks.
fn objects(body: &RequestBody) -> impl Iterator<Item = &ObjectChange> {
    body.changes.iter().filter(|it| !is_index_key(&it.key))
}

/// The effect of a change on one component, without the old state.
#[derive(PartialEq)]
enum Effect<'a> {
    Set(Option<&'a Value>),
    Add(i64),
    Append(&'a Bytes),
}

fn effects(components: &[ComponentChange]) -> Vec<(&Bytes, Effect<'_>)> {
    let effects = components.iter().map(|component| {
        let effect = match &component.change {
            Change::Set { new, .. } => Effect::Set(new.as_ref()),
            Change::Add { delta, .. } => Effect::Add(*delta),
            Change::Append { data, .. } => Effect::Append(data),
        };
        (&component.name, effect)
    });
    effects.collect()
}
