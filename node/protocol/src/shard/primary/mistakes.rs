//! Mistakes that can be built in here on purpose, see [`crate::mutant`]: every function gives back its first argument, what is
//! right, unless its mistake is made.

use super::Primary;
use super::log::Log;
use crate::dedup::DedupEntry;
use crate::fence::is_fenced;
use crate::mutant::Mutant;
use crate::object::{Object, Value};
use crate::record::change::{Change, ObjectChange};
use crate::record::conflict::ConflictReason;
use crate::request::Request;
use crate::shard::effect::Context;
use crate::shard::local::LocalCopy;
use crate::shard::message::Subscribe;
use bytes::Bytes;
use understudy_proto::{CopyId, Epoch, LogPosition, RequestId};

// ---- its leases

// in mod.rs: `!lease.retired() && either()`
pub fn is_leased(is_leased: bool) -> bool {
    is_leased || Mutant::SkipLeaseCheck.on()
}

/// Whether copies are told that what they have is fresh.
// in row.rs: let leased = self.serving && `holds`;
pub fn tells_freshness(is_leased: bool) -> bool {
    is_leased || Mutant::BoundedWithoutLease.on()
}

/// Without a witness there is no lease from them.
// in lease.rs: return `false`;
pub fn lease_without_witness(none: bool) -> bool {
    none || Mutant::EmptySetGivesLease.on()
}

/// Witnesses that the primary asked to add.
// in lease.rs: demanded.extend(`self.adding.copies()`);
pub fn demanded_witnesses<'a>(
    adding: impl Iterator<Item = &'a CopyId>,
) -> impl Iterator<Item = &'a CopyId> {
    adding.filter(|_| !Mutant::WitnessBeforeDemand.on())
}

// ---- writes

/// Goes on in an epoch that another start of this process began.
pub fn resumed(local: &LocalCopy, context: &Context<'_>, epoch: Epoch) -> Primary {
    let log = Log::after(local, context, epoch, local.position());
    let mut primary = Primary::new(local, context, log, local.emitted());
    primary.serving = true;
    primary
}

// in mod.rs: serving: `false`,
pub fn serves_at_once(serves: bool) -> bool {
    serves || Mutant::ServeBeforeEpochStart.on()
}

// in write.rs: let answered = match `known` {
pub fn known_entry(entry: Option<(u64, DedupEntry)>) -> Option<(u64, DedupEntry)> {
    entry.filter(|(_, entry)| !(Mutant::FencedRuns.on() && is_fenced(entry)))
}

/// Whether a request that a function worked out, and that changes nothing, need not be recorded.
// in write.rs: request.ops.is_empty() && `is_first`
pub fn may_leave_no_record(is_first_attempt: bool) -> bool {
    is_first_attempt || Mutant::RetryLeavesNoRecord.on()
}

// in write.rs: let (reason, why) = if `context.now >= write.deadline` {
pub fn deadline_passed(passed: bool) -> bool {
    passed && !Mutant::RunAfterDeadline.on()
}

// in dedup_expiry.rs: if `id.sequence <= floor` {
pub fn is_forgotten(is_forgotten: bool) -> bool {
    is_forgotten && !Mutant::ForgetFloor.on()
}

/// Whether what an answer tells is durable, or committed.
// in answers.rs: let settled = `local.is_settled(batch, answer.pair)`;
pub fn may_be_answered(is_settled: bool) -> bool {
    is_settled || Mutant::AnswerBeforePersisting.on()
}

// ---- the commit point

// in commit.rs: if !`set.commits()` {
pub fn may_commit(set_is_large_enough: bool) -> bool {
    set_is_large_enough || Mutant::CommitBelowMinInSync.on()
}

// in commit.rs: (`upto >= start`).then_some(upto)
pub fn is_of_own_epoch(is_of_own: bool) -> bool {
    is_of_own || Mutant::EarlierEpochCommitsAlone.on()
}

/// Members that the primary asked to add.
// in commit.rs: demanded.extend(`self.adding.copies()`);
pub fn demanded_members<'a>(
    adding: impl Iterator<Item = &'a CopyId>,
) -> impl Iterator<Item = &'a CopyId> {
    adding.filter(|_| !Mutant::AskBeforeDemand.on())
}

// in commit.rs: let is_there = |copy| `tracker.durable(copy) >= everything`;
pub fn has_what_is_committed(has: bool) -> bool {
    has || Mutant::AskBeforeDemand.on()
}

/// What a copy has to have before it may enter the in-sync set.
// in commit.rs: let everything = `local.committed().map_or(start, |at| at.max(start)); local.committed()`;
pub fn everything_committed(everything: LogPosition, known: Option<LogPosition>) -> LogPosition {
    match Mutant::JudgeMembersByOwnCommit.on() {
        true => known.unwrap_or_default(),
        false => everything,
    }
}

/// What a copy has to have at least before it is demanded.
// in commit.rs: let earlier = std::mem::replace(&mut self.everything, everything).max(`start`);
pub fn near_at_least(start: LogPosition) -> LogPosition {
    match Mutant::JudgeMembersByOwnCommit.on() {
        true => LogPosition::ZERO,
        false => start,
    }
}

// ---- who counts

/// Joining copies that the managers may have made secondaries.
// in tracker.rs: .chain(`self.completing.keys().copied()`)
pub fn candidates(completing: impl Iterator<Item = CopyId>) -> impl Iterator<Item = CopyId> {
    completing.filter(|_| !Mutant::TrimWhatJoiningCopyLacks.on())
}

// in tracker.rs: *other != copy || `it.asked`
pub fn still_counts(was_asked: bool) -> bool {
    was_asked && !Mutant::ForgetWhatWasAsked.on()
}

/// After which record a candidate needs the log.
// in tracker.rs: let after = `self.durable(copy); self.copies.get(&copy).and_then(|it| it.staged)`;
pub fn needs_after(durable: LogPosition, staged: Option<LogPosition>) -> LogPosition {
    let staged = staged.filter(|_| Mutant::CountWhatIsStaged.on());
    durable.max(staged.unwrap_or_default())
}

/// The copies that count when a write is to be on several.
// in tracker.rs: let secondaries = `others(local, local.row().secondaries.iter()); self.copies.keys()`; secondaries.filter(|copy| self.durable
pub fn counted_copies<'a>(
    secondaries: impl Iterator<Item = CopyId> + 'a,
    all: impl Iterator<Item = &'a CopyId> + 'a,
) -> Box<dyn Iterator<Item = CopyId> + 'a> {
    match Mutant::CountJoiningCopies.on() {
        true => Box::new(all.copied()),
        false => Box::new(secondaries),
    }
}

// in tracker.rs: if `ack.position > progress.furthest || ack.position >= self.pulsed` {
pub fn goes_on(goes_on: bool) -> bool {
    goes_on || Mutant::AnswerIsProgress.on()
}

// ---- the copies that follow

// in catch_up.rs: if `mode == BranchMode::Records` {
pub fn is_on_branch(is_on_branch: bool) -> bool {
    is_on_branch || Mutant::AckOfAnotherStream.on()
}

/// What counts as acknowledged on a new stream.
// in tracker.rs: progress.durable = `LogPosition::ZERO; subscribe`;
pub fn acknowledged_at_first(nothing: LogPosition, subscribe: &Subscribe) -> LogPosition {
    match Mutant::AckOfAnotherStream.on() {
        true => LogPosition {
            epoch: subscribe.epoch,
            version: subscribe.position.version,
        },
        false => nothing,
    }
}

// in replication.rs: match self.whole || `self.staging` {
pub fn takes_records_only(is_staging: bool) -> bool {
    is_staging && !Mutant::OperationWhileRebuilding.on()
}

/// What was asked of the managers, and has lost its reason.
// in commit.rs: `self.dropping.take(&copy)`.map(
// in delta.rs: out.extend(`self.take_needless().into_iter()`.map(unask));
// in joining.rs: out.extend(`needless`.map(|copy|
pub fn to_take_back(copies: impl IntoIterator<Item = CopyId>) -> impl Iterator<Item = CopyId> {
    let copies = copies.into_iter();
    copies.filter(|_| !Mutant::KeepAsking.on())
}

// ---- full copies and deltas

// in full_copy.rs: while streams.has_waiting() && `context.pace.may_copy(context.now)` {
pub fn may_send_chunk(may_send: bool) -> bool {
    may_send || Mutant::CopyAtAnyPace.on()
}

// in full_copy.rs: chunk.dedup = `entries`;
pub fn entries_of_full_copy(entries: Vec<(RequestId, DedupEntry)>) -> Vec<(RequestId, DedupEntry)> {
    match Mutant::LoseDedupInFullCopy.on() {
        true => Vec::new(),
        false => entries,
    }
}

// in delta.rs: let joins = `local.row().joining.contains(&copy)`;
pub fn is_marked_as_joining(is_marked: bool) -> bool {
    is_marked || Mutant::DeltaToSecondary.on()
}

/// An object that changed, or was deleted.
// in delta.rs: `chunk.objects.push((key.clone(), object)); &mut chunk.objects`;
pub fn tells_deleted(_: (), objects: &mut Vec<(Bytes, Option<Object>)>) {
    if Mutant::DeltaKeepsDeleted.on() {
        objects.pop_if(|(_, object)| object.is_none());
    }
}

/// Entries that changed, or were forgotten.
// in delta.rs: chunk.dedup = `entries.into_iter()`.collect();
pub fn entries_of_delta(
    entries: impl Iterator<Item = (RequestId, Option<DedupEntry>)>,
) -> impl Iterator<Item = (RequestId, Option<DedupEntry>)> {
    entries.filter(|(_, entry)| entry.is_some() || !Mutant::DeltaKeepsForgotten.on())
}

// ---- what failovers cut off

// in dedup_expiry.rs: Ok(`parted < removed`)
pub fn may_have_run(may_have_run: bool) -> bool {
    may_have_run && !Mutant::AskIdNotPair.on()
}

// in reconcile.rs: let applies = `policy == ConflictPolicy::ReapplyIfUnchanged`;
pub fn may_apply(is_allowed: bool) -> bool {
    is_allowed || Mutant::ApplyWhatIsHeld.on()
}

// in reconcile.rs: if let Err(reason) = `is_as_found; change, now.as_ref()` {
pub fn is_as_found(
    is_as_found: Result<(), ConflictReason>,
    change: &ObjectChange,
    now: Option<&Object>,
) -> Result<(), ConflictReason> {
    match Mutant::ApplyWithoutLastWriter.on() {
        true => values_are_as_found(change, now),
        false => is_as_found,
    }
}

/// Old values are compared as far as the record tells them.
fn values_are_as_found(change: &ObjectChange, now: Option<&Object>) -> Result<(), ConflictReason> {
    let same = change.components.iter().all(|component| {
        let value = now
            .and_then(|object| object.component(&component.name))
            .map(|c| &c.value);
        match &component.change {
            Change::Set { old, .. } => old.as_ref().map(|(old, _)| old) == value,
            Change::Add { old_pair, .. } => match value {
                Some(Value::Counter(_)) => old_pair.is_some(),
                Some(Value::Data(_)) => false,
                None => old_pair.is_none(),
            },
            Change::Append { old_length, .. } => match value {
                Some(Value::Data(data)) => data.len() as u64 == *old_length,
                Some(Value::Counter(_)) => false,
                None => *old_length == 0,
            },
        }
    });
    same.then_some(()).ok_or(ConflictReason::ObjectChanged)
}

/// Of a writer with the same request id as the one that was found.
// in reconcile.rs: _ => return Ok(Err(ConflictReason::ObjectChanged)), }; `self.is_same_record(found, here)`
pub fn is_same_writer<E>(
    is_same: Result<Result<(), ConflictReason>, E>,
) -> Result<Result<(), ConflictReason>, E> {
    match Mutant::LastWriterByIdOnly.on() {
        true => Ok(Ok(())),
        false => is_same,
    }
}

/// Of an object that is absent, and was for the orphan.
// in reconcile.rs: `self.is_same_absence(&change.key, pair)?`
pub fn is_same_absence(is_same: Result<(), ConflictReason>) -> Result<(), ConflictReason> {
    match Mutant::ApplyOverDeleted.on() {
        true => Ok(()),
        false => is_same,
    }
}

// in reconcile.rs: `Some(here.earlier.first().unwrap_or(&stands)) == body.earlier.first()`
pub fn is_equivalent(is_equivalent: bool) -> bool {
    is_equivalent || Mutant::SameByOutcome.on()
}

// in same_effect.rs: if !`may_be_computed(orphan)` ||
pub fn compares_operations(is_computed: bool) -> bool {
    is_computed && !Mutant::CompareOnlyOutcomes.on()
}

// in reconcile.rs: if `found.is_some() == here.is_some()` {
pub fn is_same_conflict(is_same: bool) -> bool {
    is_same || Mutant::ResolveWhatIsGone.on()
}

/// Where the record of what was discarded stands.
// in reconcile.rs: let stands = `|| log.append_own(local, context, body, Written::default(), out)`; (ReconciliationKind::Discarded
pub fn record_of_discarded(log: impl FnOnce() -> LogPosition) -> LogPosition {
    match Mutant::DiscardInSilence.on() {
        true => LogPosition::ZERO,
        false => log(),
    }
}

// ---- comparing copies

// in scrub.rs: _ => `theirs.pair > self.from`,
pub fn is_newer(is_newer: bool) -> bool {
    is_newer && !Mutant::ScrubTakesNewerForOther.on()
}

// in scrub.rs: if `still` {
pub fn is_there_still(is_there: bool) -> bool {
    is_there || Mutant::ScrubTakesNewerForOther.on()
}

// ---- consent

/// Whether an update takes effect, of which so many subscribers accepted.
// in distribution/open_updates.rs: match `missing == 0; self.accepted` {
pub fn all_accepted(all: bool, accepted: usize) -> bool {
    all || (accepted > 0 && Mutant::DecideWithoutAll.on())
}

// in distribution/open_updates.rs: `**update == answer.update && open.opened == answer.opened`
pub fn is_answer_to(is_meant: bool) -> bool {
    is_meant || Mutant::CountAnswerToAnother.on()
}

// in distribution/open_updates.rs: let found = open.find(|(_, open)| `collides(open)`)?;
// in distribution/open_updates.rs: .find(|(_, open)| `writes(open)`)?
pub fn awaits_consent(collides: bool) -> bool {
    collides && !Mutant::WritePastOpen.on()
}

// in distribution/mod.rs: `|| self.subscribers.add(id, subscriber, since, context.now)`;
pub fn knows_after_failover(add: impl FnOnce()) {
    if !Mutant::ForgetSubscribers.on() {
        add();
    }
}

// in distribution/mod.rs: `|| self.add_open((id, object.last.pair), &update, context.now)`;
pub fn is_open_after_failover(add: impl FnOnce()) {
    if !Mutant::ForgetOpenUpdates.on() {
        add();
    }
}

/// Its last operation takes the open update away.
// in distribution/records.rs: let request = `update.request(id)`;
pub fn outcome_of_open(mut request: Request) -> Request {
    if Mutant::DecideTwice.on() {
        request.ops.pop();
    }
    request
}
