//! The coordinator's committed attempts: it tells the participants, responds to their questions, and deletes each decision
//! when all participants have applied their parts. A decision never expires by age.

use super::outbox::{Outbox, Peer};
use super::retry::Retry;
use super::slots::Slots;
use crate::features::Feature;
use crate::request::Op;
use crate::shard::local::LocalReplica;
use crate::shard::primary::own_records::log_internal;
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::transaction::{AttemptId, Certainty, Commit, Decision, Kind, Slot};
use std::collections::BTreeMap;
use understudy_proto::LogPosition;
use understudy_proto::limits::OPS_PER_REQUEST_MAX;

#[derive(Debug, Default)]
pub struct Decisions {
    open: BTreeMap<AttemptId, Open>,
    /// The slots of the decisions that no participant needs any more.
    done: Vec<Slot>,
}

#[derive(Debug)]
struct Open {
    slot: Slot,
    /// The decision, with only those writers that are not done.
    decision: Decision,
    /// The position of the decision's record, or zero if an earlier primary logged it.
    position: LogPosition,
    /// The value for [`Commit::fingerprint`].
    fingerprint: Option<u64>,
    retry: Retry,
}

impl Open {
    fn commits(&self, local: &LocalReplica) -> impl Iterator<Item = (Peer, Kind)> {
        let (attempt, request) = (self.decision.attempt, self.decision.request);
        let writers = self.decision.writers.iter();
        let is_doubtful = local.predates_forced_promotion(attempt.epoch);
        writers.map(move |&(shard, receipt)| {
            let commit = Kind::Commit(Commit {
                request,
                receipt,
                is_doubtful,
                fingerprint: self.fingerprint,
            });
            (Peer { shard, attempt }, commit)
        })
    }
}

impl Decisions {
    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.done.is_empty()
    }

    pub fn overdue_shards(&self) -> impl Iterator<Item = u32> {
        let overdue = self.open.values().filter(|it| it.retry.is_overdue());
        overdue.flat_map(|it| &it.decision.writers).map(|it| it.0)
    }

    pub fn on_done(&mut self, Peer { shard, attempt }: Peer) {
        let Some(open) = self.open.get_mut(&attempt) else {
            return;
        };
        open.decision.writers.retain(|(index, _)| *index != shard);
        if open.decision.writers.is_empty() {
            self.done.push(open.slot);
            self.open.remove(&attempt);
        }
    }

    /// Adds a decision that an earlier primary logged at `position`.
    pub fn resume(
        &mut self,
        step: &Step<'_>,
        slot: Slot,
        position: LogPosition,
        decision: Decision,
    ) {
        let needs_fingerprint = step.local.predates_forced_promotion(decision.attempt.epoch)
            && step.stored.may_use(Feature::Ledgers);
        // An unreadable entry must not keep the participants locked.
        let entry = needs_fingerprint.then(|| step.dedup(decision.request).ok()?);
        let entry = entry.flatten().filter(|(_, it)| it.position == position);
        let open = Open {
            slot,
            decision,
            position: LogPosition::ZERO,
            fingerprint: entry.map(|(_, it)| it.fingerprint),
            retry: Retry::default(),
        };
        self.open.insert(open.decision.attempt, open);
    }

    /// Adds the decision that was just logged.
    pub fn add(&mut self, step: &Step<'_>, outbox: &mut Outbox, slot: Slot, decision: Decision) {
        let open = Open {
            slot,
            decision,
            position: step.local.position(),
            fingerprint: None,
            retry: Retry::after_sending(step.now, step.interval(), 0),
        };
        for (to, commit) in open.commits(step.local) {
            outbox.send_committed(step.local, to, commit);
        }
        self.open.insert(open.decision.attempt, open);
    }

    /// Returns the message that tells a participant the result of an attempt that is not running here.
    pub fn result_for(&self, local: &LocalReplica, to: Peer) -> Kind {
        let attempt = to.attempt;
        let open = self.open.get(&attempt);
        let commit = open.and_then(|open| open.commits(local).find(|(other, _)| *other == to));
        match commit {
            Some((_, commit)) => commit,
            None if local.predates_forced_promotion(attempt.epoch) => {
                Kind::Abort(Certainty::Doubtful)
            }
            None => Kind::Abort(Certainty::Presumed),
        }
    }

    /// Repeats the unanswered commits, and deletes the decisions that are done.
    pub fn sweep(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        outbox: &Outbox,
        slots: &mut Slots,
    ) -> Result<(), StoreError> {
        if !writer.authority.may_respond(step) {
            return Ok(());
        }
        let mut repeated = Vec::new();
        for open in self.open.values_mut() {
            if step.local.is_settled(0, open.position)
                && open.retry.take_due(step.now, step.interval(), 0)
            {
                repeated.extend(open.commits(step.local));
            }
        }
        for (to, commit) in repeated {
            outbox.send(step, to, commit);
        }
        while !self.done.is_empty() && writer.may_log(step) {
            let done = &mut self.done;
            let from = done.len().saturating_sub(OPS_PER_REQUEST_MAX);
            let ops = done[from..].iter().map(|it| Op::Delete { key: it.key() });
            if log_internal(step, &mut writer.log, ops.collect())?.is_err() {
                break;
            }
            for slot in done.drain(from..) {
                slots.mark_free(slot);
            }
            writer.replicate(step)?;
        }
        Ok(())
    }
}
