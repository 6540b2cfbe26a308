//! Hooks for the mutants (deliberate bugs) in the primary. Each hook returns its first argument, the correct value,
//! unless its mutant is active.
//!
//! A build with mutants inserts the calls (see [`crate::mutant`]). The comment `in <file>: <code>` above a hook quotes
//! the place. The part in backticks becomes the hook's arguments, with a semicolon after the first.

use super::Primary;
use super::log::Log;
use crate::dedup::{DedupEntry, Fate};
use crate::fence::is_fenced;
use crate::mutant::Mutant;
use crate::object::Object;
use crate::shard::step::Step;
use crate::time::ClusterTime;
use bytes::Bytes;
use understudy_proto::{Epoch, LogPosition, ReplicaId};

// in authority.rs: `!lease.is_retired() && either()`
pub fn is_leased(is_leased: bool) -> bool {
    is_leased || Mutant::SkipLeaseCheck.on()
}

// in lease.rs: `required.all(|replica| has_grant(&self.grants, replica, now)); assignment.witnesses.iter().any(|it| has_grant(&self.grants, *it, now))`
pub fn is_granted(by_all: bool, by_one: bool) -> bool {
    by_all || (by_one && Mutant::OneWitnessSuffices.on())
}

// in trim.rs: `age_ms > log_age_ms`
pub fn is_too_old(is_too_old: bool) -> bool {
    is_too_old || Mutant::IgnoreRetention.on()
}

/// Builds a primary that continues an epoch which an earlier process of this node began.
pub fn resumed(step: &Step<'_>, epoch: Epoch) -> Primary {
    let log = Log::new(step, epoch, step.local.position());
    let mut primary = Primary::new(step, log, step.local.emitted());
    primary.writer.authority.start_serving();
    primary
}

// in write.rs: if let Some((batch, entry)) = `stored` {
pub fn stored_entry(entry: Option<(u64, DedupEntry)>) -> Option<(u64, DedupEntry)> {
    entry.filter(|(_, entry)| !(Mutant::FencedRuns.on() && is_fenced(entry)))
}

/// Makes the mutant that forgets dedup entries apply to all writes.
// in write.rs: (None, Some(key)) if `log.takes_plain_puts()` =>
pub fn takes_plain_puts(takes: bool) -> bool {
    takes && !Mutant::ForgetDedupEntry.on()
}

// in write.rs: if `step.now >= write.deadline` {
pub fn is_past_deadline(passed: bool) -> bool {
    passed && !Mutant::RunAfterDeadline.on()
}

/// Returns whether the response's record is durable (in_sync: committed).
// in responses.rs: let settled = `local.is_settled(batch, response.pair)`;
pub fn may_be_answered(is_settled: bool) -> bool {
    is_settled || Mutant::AnswerBeforePersisting.on()
}

/// Returns the position that a replica must reach before it enters the in-sync set.
// in commit.rs: let target = `step.local.committed().map_or(start, |at| at.max(start)); step.local.committed()`;
pub fn position_to_join(target: LogPosition, own_commit: Option<LogPosition>) -> LogPosition {
    match Mutant::JudgeMembersByOwnCommit.on() {
        true => own_commit.unwrap_or_default(),
        false => target,
    }
}

/// Returns the position that a replica must reach before commits wait for its acknowledgements.
// in commit.rs: let previous = std::mem::replace(&mut self.last_target, target).max(`start`);
pub fn position_to_be_required(start: LogPosition) -> LogPosition {
    match Mutant::JudgeMembersByOwnCommit.on() {
        true => LogPosition::ZERO,
        false => start,
    }
}

/// Returns the joining replicas that the managers may already have made secondaries.
// in tracker.rs: .chain(`self.completing.keys().copied()`)
pub fn candidates(completing: impl Iterator<Item = ReplicaId>) -> impl Iterator<Item = ReplicaId> {
    completing.filter(|_| !Mutant::TrimWhatJoiningCopyLacks.on())
}

// in tracker.rs: *other != copy || `it.requested`
pub fn is_still_candidate(is_requested: bool) -> bool {
    is_requested && !Mutant::ForgetWhatWasAsked.on()
}

/// Returns the position after which a candidate needs the log.
// in tracker.rs: let after = `self.durable(copy); self.copies.get(&copy).and_then(|it| it.staged)`;
pub fn log_needed_after(durable: LogPosition, staged: Option<LogPosition>) -> LogPosition {
    let staged = staged.filter(|_| Mutant::CountWhatIsStaged.on());
    durable.max(staged.unwrap_or_default())
}

/// Returns the replicas that count towards a write's durability level.
// in tracker.rs: let secondaries = `others(local, local.assignment().secondaries.iter()); self.copies.keys()`; secondaries.filter(|copy| self.durable
pub fn counted_replicas<'a>(
    secondaries: impl Iterator<Item = ReplicaId> + 'a,
    all: impl Iterator<Item = &'a ReplicaId> + 'a,
) -> Box<dyn Iterator<Item = ReplicaId> + 'a> {
    match Mutant::CountJoiningCopies.on() {
        true => Box::new(all.copied()),
        false => Box::new(secondaries),
    }
}

// in tracker.rs: if `ack.position > progress.furthest || ack.position >= self.pulsed` {
pub fn is_progress(is_progress: bool) -> bool {
    is_progress || Mutant::AnswerIsProgress.on()
}

/// Returns the replicas whose assignment requests have become obsolete.
// in commit.rs: `self.dropping.take(&copy)`.map(
// in delta.rs: out.extend(`self.take_obsolete().into_iter()`.map(withdraw));
// in joining.rs: out.extend(`obsolete`.map(|copy|
pub fn requests_to_withdraw(
    replicas: impl IntoIterator<Item = ReplicaId>,
) -> impl Iterator<Item = ReplicaId> {
    let replicas = replicas.into_iter();
    replicas.filter(|_| !Mutant::KeepAsking.on())
}

/// Runs after a changed or deleted object was added to a delta.
// in delta/scan.rs: `chunk.objects.push((key.clone(), object)); &mut chunk.objects`;
pub fn on_delta_object(_: (), objects: &mut Vec<(Bytes, Option<Object>)>) {
    if Mutant::DeltaKeepsDeleted.on() {
        objects.pop_if(|(_, object)| object.is_none());
    }
}

/// Checks a key that is absent now, and was absent when the orphan executed.
// in reconcile/decide.rs: `self.check_seen(Mark::Deleted, &change.key)`
pub fn check_not_deleted<E>(is_same: Result<(), E>) -> Result<(), E> {
    match Mutant::ApplyOverDeleted.on() {
        true => Ok(()),
        false => is_same,
    }
}

// in reconcile/same_effect.rs: `has_changes_of(&here, orphan)`
pub fn has_same_changes(is_same: bool) -> bool {
    is_same || Mutant::OutcomeProvesEffect.on()
}

/// Returns the later requests that an orphan must not undo.
// in reconcile/decide.rs: `wishes::contradicted_by(change, is_unchanged)`
pub fn contradicted<T>(mut marks: Vec<T>) -> Vec<T> {
    marks.retain(|_| !Mutant::IgnoreUnmetRequests.on());
    marks
}

// in write.rs: let fate = `step.local.fate(step.context, id, &entry)?`;
pub fn reported_fate(fate: Fate) -> Fate {
    match Mutant::ConflictCountsAsApplied.on() {
        true => Fate::InEffect,
        false => fate,
    }
}

// in reconcile/same_effect.rs: `may_be_computed(orphan)`,
pub fn is_computed(is_computed: bool) -> bool {
    is_computed && !Mutant::CompareOnlyOutcomes.on()
}

/// Returns whether an update takes effect. `accepted` is the number of subscribers that accepted it.
// in distribution/open_updates.rs: match `missing == 0; self.accepted` {
pub fn is_accepted(all: bool, accepted: usize) -> bool {
    all || (accepted > 0 && Mutant::DecideWithoutAll.on())
}

/// Returns the time by which objects are due.
// in object_expiry.rs: .then_some(`time; context.wall_ms`)
pub fn time_for_deletions(time: ClusterTime, wall_ms: u64) -> ClusterTime {
    match Mutant::ExpireByWallClock.on() {
        true => ClusterTime {
            earliest_ms: wall_ms,
            latest_ms: wall_ms,
        },
        false => time,
    }
}

// in object_expiry.rs: *at_ms = `time.latest_ms; time.earliest_ms`.saturating_add(
pub fn start_of_ttl(latest_ms: u64, earliest_ms: u64) -> u64 {
    match Mutant::TtlFromEarliest.on() {
        true => earliest_ms,
        false => latest_ms,
    }
}
