//! Reads that any copy may answer: when it has reached what the caller saw, or is not older than the caller allows.
//!
//! A read that cannot be answered yet waits here, in bounded number, until the copy gets there or the deadline passes. No
//! message goes to another node for it. Whoever waits at a copy that is deleted, breaks or is rebuilt is sent elsewhere.

use super::branch;
use super::local::LocalCopy;
use crate::shard::effect::{Context, Effect, Freshness, Read};
use crate::time::{Duration, Instant};
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{READS_WAITING_BYTES_MAX, READS_WAITING_MAX};

/// What of the copy the answers depend on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadView {
    /// The end of the log that reads are judged by. `None`: it is not known which records the copy will have.
    pub settled: Option<LogPosition>,
    /// What was acknowledged before this is here.
    pub fresh: Option<Instant>,
    /// This is the primary, under its lease: nothing acknowledged is missing here.
    pub serves: bool,
    /// in_sync: the objects on the disk lack something that is committed. A primary acknowledges a write before they have it.
    pub disk_lags: bool,
}

/// The reads that wait.
#[derive(Debug, Default)]
pub struct WaitingReads {
    waiting: Vec<Read>,
    bytes: usize,
    /// No later than this one of them has to be refused.
    next_deadline: Instant,
    /// The copy as it was when they were last decided on.
    decided_at: Option<ReadView>,
}

/// What becomes of a read at this copy now.
enum ReadDecision {
    Answer {
        as_primary: bool,
    },
    Wait,
    Forked {
        token: LogPosition,
        cut: LogPosition,
    },
}

impl ReadView {
    /// How old the objects on the copy's disk are at most; `None`: that is not known.
    pub fn age(&self, now: Instant) -> Option<Duration> {
        match self.serves && !self.disk_lags {
            true => Some(Duration::ZERO),
            false => self.fresh.map(|fresh| now.since(fresh)),
        }
    }
}

impl WaitingReads {
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Answers a read, or keeps it until it can.
    pub fn on_read(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        view: &ReadView,
        read: Read,
        out: &mut Vec<Effect>,
    ) {
        match decide(local, context.now, view, &read.freshness) {
            ReadDecision::Wait if context.now < read.deadline => {
                if self.has_room(&read) {
                    self.push(read);
                } else {
                    let what = "too many reads of this shard wait for a version; ask another copy";
                    refuse(read, Failure::no(Reason::Overloaded, what), out);
                }
            }
            decision => conclude(local, context, view, read, decision, out),
        }
    }

    /// Answers the reads for which the copy is there now, and refuses those whose deadline passed.
    pub fn answer(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        view: &ReadView,
        out: &mut Vec<Effect>,
    ) {
        if self.decided_at == Some(*view) && context.now < self.next_deadline {
            return;
        }
        self.decided_at = Some(*view);
        for read in self.take() {
            match decide(local, context.now, view, &read.freshness) {
                ReadDecision::Wait if context.now < read.deadline => self.push(read),
                decision => conclude(local, context, view, read, decision, out),
            }
        }
    }

    /// The copy answers nobody any more.
    pub fn refuse(&mut self, failure: &Failure, out: &mut Vec<Effect>) {
        for read in self.take() {
            refuse(read, failure.clone(), out);
        }
    }

    fn has_room(&self, read: &Read) -> bool {
        self.waiting.len() < READS_WAITING_MAX
            && self.bytes + bytes_of(read) <= READS_WAITING_BYTES_MAX
    }

    fn push(&mut self, read: Read) {
        self.next_deadline = match self.waiting.is_empty() {
            true => read.deadline,
            false => self.next_deadline.min(read.deadline),
        };
        self.bytes += bytes_of(&read);
        self.waiting.push(read);
    }

    fn take(&mut self) -> Vec<Read> {
        self.bytes = 0;
        std::mem::take(&mut self.waiting)
    }
}

fn bytes_of(read: &Read) -> usize {
    read.keys.iter().map(Bytes::len).sum()
}

pub fn refuse(read: Read, failure: Failure, out: &mut Vec<Effect>) {
    out.push(Effect::Read {
        caller: read.caller,
        answer: Err(failure),
        as_primary: false,
    });
}

fn decide(local: &LocalCopy, now: Instant, view: &ReadView, freshness: &Freshness) -> ReadDecision {
    match freshness {
        Freshness::Session(tokens) => decide_session(local, view, tokens),
        Freshness::Bounded(_) if view.serves => ReadDecision::Answer { as_primary: true },
        Freshness::Bounded(staleness) => match view.age(now) {
            Some(age) if age <= *staleness => ReadDecision::Answer { as_primary: false },
            _ => ReadDecision::Wait,
        },
    }
}

fn decide_session(local: &LocalCopy, view: &ReadView, tokens: &[LogPosition]) -> ReadDecision {
    let Some(end) = view.settled else {
        return ReadDecision::Wait;
    };
    // Those of records that are not durable yet are left out.
    let starts = local.starts_upto(end);
    let on_branch = |token: &LogPosition| branch::holds(starts, end, *token);
    let missing: Vec<LogPosition> = tokens.iter().copied().filter(|t| !on_branch(t)).collect();
    match missing.iter().find(|token| **token <= end) {
        Some(token) => ReadDecision::Forked {
            token: *token,
            cut: branch::end_before(starts, end, *token),
        },
        None if missing.is_empty() => ReadDecision::Answer { as_primary: false },
        None => ReadDecision::Wait,
    }
}

fn conclude(
    local: &LocalCopy,
    context: &Context<'_>,
    view: &ReadView,
    read: Read,
    decision: ReadDecision,
    out: &mut Vec<Effect>,
) {
    let (answer, as_primary) = match decision {
        ReadDecision::Answer { as_primary } => {
            let age = view.age(context.now);
            (
                local.read_objects(context, &read.keys, as_primary, age),
                as_primary,
            )
        }
        ReadDecision::Wait => (
            Err(behind(local, context.now, view, &read.freshness)),
            false,
        ),
        ReadDecision::Forked { token, cut } => (Err(forked(local, token, cut)), false),
    };
    out.push(Effect::Read {
        caller: read.caller,
        answer,
        as_primary,
    });
}

fn behind(local: &LocalCopy, now: Instant, view: &ReadView, freshness: &Freshness) -> Failure {
    let failure = |what: &str| {
        let what = format!("{what} before the deadline; ask another copy");
        Failure::no(Reason::CopyBehind, what)
            .with("shard", local.shard().to_string())
            .with("position", local.visible().to_string())
    };
    match freshness {
        Freshness::Session(tokens) => {
            let newest = tokens.iter().max().copied().unwrap_or_default();
            failure("this copy did not reach what the session saw")
                .with("token", newest.to_string())
        }
        Freshness::Bounded(_) => {
            let failure = failure("this copy did not become as fresh as asked for");
            match view.age(now) {
                Some(age) => failure.with("age_ms", age.as_millis().to_string()),
                None => failure,
            }
        }
    }
}

fn forked(local: &LocalCopy, token: LogPosition, cut: LogPosition) -> Failure {
    let what = format!(
        "{token}, which the session saw, was cut off by a failover; read anew without the token"
    );
    Failure::no(Reason::Forked, what)
        .with("shard", local.shard().to_string())
        .with("token", token.to_string())
        .with("cut", cut.to_string())
        .with("position", local.visible().to_string())
}
