//! At the primary: what becomes of a record that a failover cut off. It is never executed again: it is applied as it was
//! recorded where everything still is as it found it, else both sides are kept as a conflict.
//!
//! The primary asks these questions in turn. The first one whose answer is yes decides.
//!
//! | question | if yes |
//! |---|---|
//! | Is the record in the primary's log? | nothing to do |
//! | Is there a dedup entry under its id, with the same content, outcome and effect (`same_effect.rs`)? | nothing to do |
//! | Is there another dedup entry under its id? | conflict, `outcome-conflict` |
//! | Was the orphan a conflict, or discarded, before? | it is logged again as such; as `may-have-run` if the next answer is yes, for a person may have applied it here |
//! | May the request have run here, and its dedup entry have been forgotten since? | conflict, `may-have-run` |
//! | Did the request fail, because of a condition or an operation? | its outcome is recorded again |
//! | Are all objects that the request read, tested or wrote unchanged since then? | it is applied at a new log position, with its first outcome |
//! | Is the record gone that would show whether an object has changed? | conflict, `cannot-be-told` |
//! | Otherwise | conflict, `object-changed` |
//!
//! Each answer is a record of this log or names one, so that the same orphan submitted twice, by two copies or to two primaries comes
//! to the same.
//!
//! # Why nothing runs twice
//!
//! **Nothing runs twice (I8).** An orphan is never run again. Either a dedup entry stands under its id, and then no object changes; or
//! there is none, and then it is applied only if none can have been removed since the cut. That a primary can tell, because it removes no
//! entry of a record after the oldest open cut, and keeps the highest log position of all that it removed. Its own record brings the entry,
//! in one batch with the objects, so the client's next attempt finds it, and so does the same orphan when it comes once more or from
//! another store.
//!
//! **What it changes is as it found it (I5, I8).** Each object has the last writer that the orphan found, or the effect of that record. So
//! nobody's later write is replaced, and the record can be undone on this branch like any other.
//!
//! # The last question
//!
//! The last writer is the same if its log position is, or if the record there is the old one recorded again. An object that is absent has
//! none: it is as the orphan found it if nobody deleted it here since the cut (`primary/deletions.rs`). An orphan that creates it is also
//! stopped by a later `delete` that found nothing. The primary remembers the last deletions of 65,536 objects; what came before these cannot
//! be told. The namespace's policy can change the result.
//!
//! A write that two failovers cut off comes back from where it ran and from where it was recorded again. It is one conflict, which names
//! the log position where it ran.
//!
//! Conflicts are records, and objects under keys that no client can name, so they outlive the log and travel with full copies. A decision
//! is a request (`ExecuteRequest.resolves`) whose record checks that the conflict is unchanged, writes what was decided, and deletes the
//! conflict. It holds the conflict too, so the decision of a large conflict may test only the objects that it writes.
//! `record/abridge.rs` bounds the size of a conflict.
//!
//! A conflict may outlive its dedup entry, and the write come back once more from a store that was given up. Then the conflict is put again,
//! by a record that holds it as old and as new value. Where no record has room for both, the conflict stands as it is.

use super::dedup_expiry::may_have_run;
use super::deletions::Reached;
use super::log::Log;
use super::same_effect::has_same_effect;
use crate::consent::is_open_key;
use crate::dedup::DedupEntry;
use crate::evaluate::Written;
use crate::object::{LastWrite, Object};
use crate::outcome::Outcome;
use crate::policy::ConflictPolicy;
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::conflict::{Conflict, ConflictBody, ConflictReason, is_conflict_key};
use crate::record::{Body, Record, RequestBody, RequestRecord};
use crate::shard::branch;
use crate::shard::effect::{Context, Effect};
use crate::shard::local::{LocalCopy, OrphanProgress};
use crate::shard::message::{Reconciliation, ReconciliationKind};
use crate::store::{Orphan, StoreError};
use std::collections::BTreeMap;
use understudy_proto::LogPosition;
use understudy_proto::limits::{GIVEN_BACK_BYTES_MAX, RECORD_BYTES_MAX};

/// The orphans that a primary reconciles: those of its copies, and its own.
#[derive(Debug, Default)]
pub struct Reconciler {
    equivalents: EquivalentRecords,
    /// Bytes of orphans of other copies that were reconciled since the disk last had all of them, and the batch with the last.
    given_back: usize,
    given_back_batch: u64,
    /// What a failover cut off while this copy followed another one, on its way back, and the last batch that it came to.
    own: OrphanProgress,
    own_batch: u64,
}

/// What is to be done with an orphan.
enum Decision {
    /// It is there already, at this position.
    Stands(LogPosition),
    /// It is recorded again with these changes.
    Apply(Vec<ObjectChange>),
    /// Its failed outcome is recorded again.
    OutcomeOnly,
    Conflict(Box<Conflict>, Option<DedupEntry>),
    /// Only its record tells of it.
    Discard(Box<Conflict>, Option<DedupEntry>),
}

/// Orphans that are the effect of a record of this log, recorded again on a branch of which this one knows nothing: their
/// positions, and that of the record. Orphans come in the order of their positions, so what found one of them comes later.
///
/// It is forgotten with the epoch, and the oldest go first: then what found one is a conflict, which is safe.
#[derive(Debug, Default)]
struct EquivalentRecords(BTreeMap<LogPosition, LogPosition>);

impl EquivalentRecords {
    fn note(&mut self, orphan: LogPosition, stands: LogPosition) {
        self.0.insert(orphan, stands);
        if self.0.len() > EQUIVALENTS_MAX {
            self.0.pop_first();
        }
    }

    fn stands(&self, orphan: LogPosition) -> Option<LogPosition> {
        self.0.get(&orphan).copied()
    }

    fn orphans_of(&self, stands: LogPosition) -> impl Iterator<Item = &LogPosition> {
        let of_it = self.0.iter().filter(move |(_, at)| **at == stands);
        of_it.map(|(orphan, _)| orphan)
    }
}

const EQUIVALENTS_MAX: usize = 16_384;

impl Reconciler {
    /// Reconciles orphans of a copy, up to the first that has to wait. While much of what was given back waits for the disk the copy is
    /// told nothing, and asks again.
    pub fn reconcile(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        orphans: &[Orphan],
        waits: &dyn Fn(&Record) -> bool,
        out: &mut Vec<Effect>,
    ) -> Result<Vec<Reconciliation>, StoreError> {
        if self.given_back_batch <= local.persisted() {
            self.given_back = 0;
        }
        if orphans.is_empty() || self.given_back >= GIVEN_BACK_BYTES_MAX {
            return Ok(Vec::new());
        }
        let mut reconciled = Vec::with_capacity(orphans.len());
        for orphan in orphans {
            let one = self.reconcile_one(local, context, log, orphan, waits, out)?;
            let Some(one) = one else { break };
            reconciled.push(one);
            self.given_back += orphan.record.bytes.len();
        }
        self.given_back_batch = local.emitted();
        Ok(reconciled)
    }

    /// A primary with orphans of its own submits them to itself, a page at a time so that clients' writes come between.
    /// `everywhere`: up to there all copies have everything. False: none was reconciled.
    pub fn reconcile_own(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        everywhere: LogPosition,
        waits: &dyn Fn(&Record) -> bool,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if self.own.is_new() && !local.orphan_log_is_settled() {
            return Ok(false);
        }
        let due = self.own_batch <= local.persisted();
        local.drop_orphans(self.own.take_settled(everywhere), out);
        if !due {
            return Ok(false);
        }
        let mut reconciled = Vec::new();
        let orphans = self.own.next(local.shard(), context);
        for orphan in &orphans.or_else(|error| local.endures(error).map(|()| Vec::new()))? {
            let one = self.reconcile_one(local, context, log, orphan, waits, out)?;
            let Some(one) = one else { break };
            reconciled.push(one);
        }
        if self.own.note(&reconciled) {
            self.own_batch = local.emitted();
        }
        Ok(!reconciled.is_empty())
    }

    /// Decides on one orphan and logs what comes of it. `None`: it has to wait. At a damaged primary that cannot read what the orphan
    /// needs, it waits for a sound one.
    fn reconcile_one(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        orphan: &Orphan,
        waits: &dyn Fn(&Record) -> bool,
        out: &mut Vec<Effect>,
    ) -> Result<Option<Reconciliation>, StoreError> {
        self.decide_and_log(local, context, log, orphan, waits, out)
            .or_else(|error| local.endures(error).map(|()| None))
    }

    /// All is read before anything is logged.
    fn decide_and_log(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        orphan: &Orphan,
        waits: &dyn Fn(&Record) -> bool,
        out: &mut Vec<Effect>,
    ) -> Result<Option<Reconciliation>, StoreError> {
        let (record, _) = Record::decode(&orphan.record.bytes)
            .expect("an orphan is decoded where it is read or comes in");
        if waits(&record) {
            return Ok(None);
        }
        let pair = record.pair;
        let (starts, end) = (local.epoch_starts(), local.position());
        let parted = branch::cut(&orphan.epoch_starts, pair, starts, end);
        if found_nothing(&record) && log.reach_deletions(local, context, parted)? == Reached::NotYet
        {
            return Ok(None);
        }
        let check = OrphanCheck {
            local,
            context,
            log,
            equivalents: &self.equivalents,
            branch: &orphan.epoch_starts,
            parted,
        };
        let decision = check.decision(&record)?;
        if let Decision::Stands(stands) = decision
            && check.is_equivalent(&record, stands)?
        {
            self.equivalents.note(pair, stands);
        }
        let (kind, stands) = match decision {
            Decision::Stands(stands) => (ReconciliationKind::Stands, stands),
            Decision::Apply(changes) => (
                ReconciliationKind::Applied,
                log_again(local, context, log, record, Some(changes), out)?,
            ),
            Decision::OutcomeOnly => (
                ReconciliationKind::OutcomeOnly,
                log_again(local, context, log, record, None, out)?,
            ),
            Decision::Conflict(conflict, replaced) => {
                log_conflict(local, context, log, *conflict, replaced, out)?
            }
            Decision::Discard(conflict, replaced) => {
                let body = ConflictBody::discarded(*conflict, replaced);
                let body = Body::Conflict(Box::new(body));
                let stands = log.append_own(local, context, body, Written::default(), out);
                (ReconciliationKind::Discarded, stands)
            }
        };
        let reconciliation = Reconciliation { pair, kind, stands };
        if kind != ReconciliationKind::Stands {
            out.push(Effect::Reconciled(reconciliation));
        }
        Ok(Some(reconciliation))
    }
}

/// What is decided by.
struct OrphanCheck<'a> {
    local: &'a LocalCopy,
    context: &'a Context<'a>,
    log: &'a Log,
    equivalents: &'a EquivalentRecords,
    /// The epoch starts of the orphan's log.
    branch: &'a [LogPosition],
    /// The last record that it shares with this one.
    parted: LogPosition,
}

impl OrphanCheck<'_> {
    fn decision(&self, record: &Record) -> Result<Decision, StoreError> {
        if self.parted == record.pair {
            return Ok(Decision::Stands(record.pair));
        }
        // What was cut off, and whether it was a conflict before.
        let (pair, body, before) = match &record.body {
            Body::Request(body) => (record.pair, &**body, None),
            Body::Conflict(body) => {
                let conflict = &body.conflict;
                (conflict.cut_off.pair, conflict.request(), Some(&**body))
            }
            // It changed nothing and nobody asked for it.
            Body::EpochStart | Body::Expiry(_) => return Ok(Decision::Stands(LogPosition::ZERO)),
        };
        let policy = self.context.clients.conflict_policy(self.local.shard());
        // What was a conflict before stays what it was, whatever the policy says now.
        let discards = before.map_or(policy == ConflictPolicy::Discard, |before| {
            before.change.is_none()
        });
        let decision = |conflict: Conflict, replaced| match discards {
            true => Decision::Discard(Box::new(conflict), replaced),
            false => Decision::Conflict(Box::new(conflict), replaced),
        };
        let before = before.map(|body| &body.conflict);
        let known = self.local.dedup(self.context, body.id)?;
        if let Some((_, entry)) = known {
            // One write may come back from where it ran and from where it was recorded again.
            let mut places = body.earlier.iter().chain([&pair]);
            let is_salvaged = before.is_some_and(Conflict::lacks_its_record);
            if places.any(|place| entry.conflicts.contains(place))
                || has_same_effect(body, is_salvaged, &entry, |at| self.record_at(at))?
            {
                return Ok(Decision::Stands(entry.pair));
            }
            let conflict = self.conflict_of(record, before, ConflictReason::OutcomeConflict)?;
            return Ok(decision(conflict, Some(entry)));
        }
        let may_have_run = may_have_run(self.local, self.context, body.id.client, self.parted)?;
        if let Some(conflict) = before {
            // One that lacks its record keeps the reason which warns of that. It only sets values, so nothing of it adds up.
            let reason = match may_have_run && !conflict.lacks_its_record() {
                true => ConflictReason::MayHaveRun,
                false => conflict.reason,
            };
            let conflict = self.conflict_of(record, before, reason)?;
            return Ok(decision(conflict, None));
        }
        if may_have_run {
            let conflict = self.conflict_of(record, None, ConflictReason::MayHaveRun)?;
            return Ok(decision(conflict, None));
        }
        if !matches!(body.outcome, Outcome::Applied(_)) {
            return Ok(Decision::OutcomeOnly);
        }
        let applies = policy == ConflictPolicy::ReapplyIfUnchanged;
        let reason = match self.as_it_found_them(body, pair)? {
            Ok(changes) if applies => return Ok(Decision::Apply(changes)),
            Ok(_) => ConflictReason::ByPolicy,
            Err(reason) => reason,
        };
        let conflict = self.conflict_of(record, None, reason)?;
        Ok(decision(conflict, None))
    }

    /// The changes of the request on the objects as they are here, when each of them is as the request found it.
    fn as_it_found_them(
        &self,
        body: &RequestBody,
        pair: LogPosition,
    ) -> Result<Result<Vec<ObjectChange>, ConflictReason>, StoreError> {
        let mut changes = Vec::with_capacity(body.changes.len());
        let (deletions, ran) = (self.log.deletions(), body.ran_at(pair));
        for change in &body.changes {
            let now = self.local.newest(self.context, &change.key)?;
            let here = now.as_ref().map(|object| object.last);
            let is_as_found = match is_conflict_key(&change.key) {
                true => is_same_conflict(change.before, here),
                // What waited for consent is decided, whether or not its opening was cut off, too.
                false if is_open_key(&change.key) => Ok(()),
                false
                    if creates(change) && deletions.is_deleted_in_vain_after(ran, &change.key) =>
                {
                    Err(ConflictReason::ObjectChanged)
                }
                false if change.before.is_none() && here.is_none() => {
                    self.is_same_absence(&change.key, pair)?
                }
                false => self.is_same_write(change.before, here)?,
            };
            if let Err(reason) = is_as_found {
                return Ok(Err(reason));
            }
            let again = onto(change, now.as_ref());
            // A record that another copy sent may be sound by its form and ask for what cannot be.
            if again.is_write()
                && again
                    .apply(now, self.log.next_pair(self.local), body.id)
                    .is_err()
            {
                return Ok(Err(ConflictReason::CannotBeTold));
            }
            changes.push(again);
        }
        Ok(Ok(changes))
    }

    /// Whether the object is absent as the record found it: nobody deleted it here since the logs parted, or only what is the
    /// effect of a record before this one.
    fn is_same_absence(
        &self,
        key: &[u8],
        pair: LogPosition,
    ) -> Result<Result<(), ConflictReason>, StoreError> {
        let deletions = self.log.deletions();
        if !deletions.reaches(self.parted) {
            return Ok(Err(ConflictReason::CannotBeTold));
        }
        let Some(deleted) = deletions.last_after(self.parted, key) else {
            return Ok(Ok(()));
        };
        let is_before = |earlier: &LogPosition| branch::holds(self.branch, pair, *earlier);
        if self.equivalents.orphans_of(deleted).any(is_before) {
            return Ok(Ok(()));
        }
        let Some(record) = self.record_at(deleted)? else {
            return Ok(Err(ConflictReason::CannotBeTold));
        };
        Ok(match record.body {
            Body::Request(body) if body.earlier.iter().any(is_before) => Ok(()),
            _ => Err(ConflictReason::ObjectChanged),
        })
    }

    /// Whether the last writer that a request found is the one that the object has here: the same record, or that record's
    /// effect recorded again at another position. The request id alone does not tell: the request may have run here anew,
    /// on other values.
    fn is_same_write(
        &self,
        found: Option<LastWrite>,
        here: Option<LastWrite>,
    ) -> Result<Result<(), ConflictReason>, StoreError> {
        let (found, here) = match (found, here) {
            (found, here) if found == here => return Ok(Ok(())),
            (Some(found), Some(here)) if found.request == here.request => (found, here),
            _ => return Ok(Err(ConflictReason::ObjectChanged)),
        };
        self.is_same_record(found, here)
    }

    /// Whether the record that wrote the object here is the effect of the one that an orphan found.
    fn is_same_record(
        &self,
        found: LastWrite,
        here: LastWrite,
    ) -> Result<Result<(), ConflictReason>, StoreError> {
        if self.equivalents.stands(found.pair) == Some(here.pair) {
            return Ok(Ok(()));
        }
        let Some(record) = self.record_at(here.pair)? else {
            return Ok(Err(ConflictReason::CannotBeTold));
        };
        Ok(match record.body {
            Body::Request(body) if body.earlier.contains(&found.pair) => Ok(()),
            _ => Err(ConflictReason::ObjectChanged),
        })
    }

    /// Whether both are the effect of one first record, recorded again on two branches. What was recorded once only is named by
    /// every record that stands for it.
    fn is_equivalent(&self, orphan: &Record, stands: LogPosition) -> Result<bool, StoreError> {
        let Body::Request(body) = &orphan.body else {
            return Ok(false);
        };
        if body.earlier.is_empty() || stands == orphan.pair {
            return Ok(false);
        }
        let record = self.record_at(stands)?;
        Ok(match record.map(|record| record.body) {
            // What stands may be the first record itself.
            Some(Body::Request(here)) => {
                Some(here.earlier.first().unwrap_or(&stands)) == body.earlier.first()
            }
            _ => false,
        })
    }

    fn record_at(&self, pair: LogPosition) -> Result<Option<Record>, StoreError> {
        self.log.record_at(self.local, self.context, pair)
    }

    /// Both sides. A conflict that was cut off keeps its own.
    fn conflict_of(
        &self,
        record: &Record,
        before: Option<&Conflict>,
        reason: ConflictReason,
    ) -> Result<Conflict, StoreError> {
        let cut_off = match before {
            Some(conflict) => conflict.cut_off.clone(),
            None => as_logged_first(record),
        };
        let mut stands = Vec::with_capacity(cut_off.body.changes.len());
        for change in &cut_off.body.changes {
            let now = self.local.newest(self.context, &change.key)?;
            stands.push(now.map(|object| object.last));
        }
        Ok(Conflict::new(reason, cut_off, stands))
    }
}

/// A write is one conflict, however often it was recorded again: it bears the log position where it ran.
fn as_logged_first(record: &Record) -> RequestRecord {
    let record = record.clone().into_request();
    let mut record = record.expect("only requests come here");
    if let Some(first) = record.body.earlier.first() {
        record.pair = *first;
        record.body.earlier.clear();
    }
    record
}

/// Whether it took effect upon an object that was absent.
fn found_nothing(record: &Record) -> bool {
    let Body::Request(body) = &record.body else {
        return false;
    };
    let applied = matches!(body.outcome, Outcome::Applied(_));
    applied && body.changes.iter().any(|it| it.before.is_none())
}

fn creates(change: &ObjectChange) -> bool {
    change.before.is_none() && change.is_write()
}

/// Logs the request at a new position; without changes its failed outcome alone.
fn log_again(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    record: Record,
    changes: Option<Vec<ObjectChange>>,
    out: &mut Vec<Effect>,
) -> Result<LogPosition, StoreError> {
    let Body::Request(mut body) = record.body else {
        unreachable!("only requests are recorded again")
    };
    body.earlier.push(record.pair);
    let (id, pair) = (body.id, log.next_pair(local));
    let mut written = Written::default();
    if let Some(changes) = changes {
        for change in changes.iter().filter(|change| change.is_write()) {
            let now = local.newest(context, &change.key)?;
            let after = change
                .apply(now.clone(), pair, id)
                .expect("it was judged on the object as it is");
            written.push(change.key.clone(), now, after);
        }
        body.changes = changes;
    } else {
        // An update that was declined was open, and here it is not.
        let changes = body.changes.iter_mut();
        changes.for_each(|change| change.components.clear());
    }
    Ok(log.append_own(local, context, Body::Request(body), written, out))
}

fn log_conflict(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    conflict: Conflict,
    replaced: Option<DedupEntry>,
    out: &mut Vec<Effect>,
) -> Result<(ReconciliationKind, LogPosition), StoreError> {
    let (key, kind) = (
        conflict.key(),
        ReconciliationKind::Conflict(conflict.reason),
    );
    let before = local.newest(context, &key)?;
    let body = ConflictBody::new(conflict, replaced, before.as_ref());
    let change = body.change.as_ref().expect("a conflict is put");
    let after = change
        .apply(before.clone(), log.next_pair(local), body.id)
        .expect("the change was made for the object as it is");
    let record = local.form(context, log.epoch(), Body::Conflict(Box::new(body)));
    if let Some(known) = &before
        && record.encode().bytes.len() > RECORD_BYTES_MAX
    {
        return Ok((ReconciliationKind::Stands, known.last.pair));
    }
    let pair = record.pair;
    let mut written = Written::default();
    written.push(key, before, after);
    log.append(local, context, record, written, out);
    Ok((kind, pair))
}

/// Whether the conflict that a resolution found is there: whatever stands under its key is about the same record that was cut
/// off, logged again at another position or found again on this branch. Its objects are looked at by themselves.
fn is_same_conflict(
    found: Option<LastWrite>,
    here: Option<LastWrite>,
) -> Result<(), ConflictReason> {
    if found.is_some() == here.is_some() {
        return Ok(());
    }
    Err(ConflictReason::ObjectChanged)
}

/// The same change on the object as it is here: what is written stays, what was there before is this branch's, so that it
/// can be undone.
fn onto(change: &ObjectChange, now: Option<&Object>) -> ObjectChange {
    let component = |component: &ComponentChange| {
        let old = now.and_then(|object| object.component(&component.name));
        let old_pair = old.map(|c| c.pair);
        ComponentChange {
            name: component.name.clone(),
            change: match &component.change {
                Change::Set { new, .. } => Change::Set {
                    old: old.map(|c| (c.value.clone(), c.pair)),
                    new: new.clone(),
                },
                Change::Add { delta, .. } => Change::Add {
                    old_pair,
                    delta: *delta,
                },
                Change::Append { data, .. } => Change::Append {
                    old_pair,
                    old_length: old.map_or(0, |c| c.value.size() as u64),
                    data: data.clone(),
                },
            },
        }
    };
    ObjectChange {
        key: change.key.clone(),
        before: now.map(|object| object.last),
        components: change.components.iter().map(component).collect(),
    }
}
