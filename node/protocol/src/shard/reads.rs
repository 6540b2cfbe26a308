//! Session reads and bounded-staleness reads, which any replica can serve once it has reached the positions that the
//! caller has seen, or is as fresh as the caller requires. A read at the primary waits here too, if it has met an object
//! whose time to live is over.
//!
//! A read that cannot be served yet waits in a bounded queue, until the replica catches up or the deadline passes. The
//! read is never forwarded. If the replica is deleted, fails or is rebuilt, its waiting reads are rejected so that the
//! callers try another replica.

use super::branch;
use super::local::LocalReplica;
use crate::object::Object;
use crate::shard::effect::{Effect, Freshness, Read};
use crate::shard::step::Step;
use crate::time::{Duration, Instant};
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{READS_WAITING_BYTES_MAX, READS_WAITING_MAX};

/// The state of the replica that determines whether a read can be served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadView {
    /// The end of the log that is visible to reads. `None` while it is unknown which records the replica will keep.
    pub visible_end: Option<LogPosition>,
    /// The replica has every write that was acknowledged before this time.
    pub fresh_as_of: Option<Instant>,
    /// Whether this replica is primary under a lease, and so has every acknowledged write.
    pub has_lease: bool,
    /// Whether the objects on disk lag behind the commit point. An `in_sync` primary acknowledges a write before its
    /// objects are durable.
    pub disk_lags: bool,
}

/// The queue of reads that wait for the replica to catch up.
#[derive(Debug, Default)]
pub struct WaitingReads {
    waiting: Vec<Read>,
    bytes: usize,
    /// The earliest deadline of the waiting reads.
    next_deadline: Instant,
    /// The state of the replica when the waiting reads were last evaluated.
    last_view: Option<ReadView>,
}

/// The decision on a read, given the replica's current state.
enum ReadDecision {
    Answer {
        as_primary: bool,
    },
    Wait,
    /// The read needs a primary with a lease.
    NoLease,
    /// A failover orphaned the position `token`, which the session has seen. `cut` bounds the divergence point.
    Forked {
        token: LogPosition,
        cut: LogPosition,
    },
}

impl ReadView {
    /// Returns an upper bound on the staleness of the objects on disk, or `None` if unknown.
    pub fn age(&self, now: Instant) -> Option<Duration> {
        match self.has_lease && !self.disk_lags {
            true => Some(Duration::ZERO),
            false => self.fresh_as_of.map(|fresh| now.since(fresh)),
        }
    }
}

impl WaitingReads {
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Serves a read, or queues it until it can be served.
    pub fn on_read(&mut self, step: &mut Step<'_>, view: &ReadView, read: Read) {
        match decide(step.local, step.now, view, &read.freshness) {
            ReadDecision::Wait if step.now < read.deadline => {
                if self.has_capacity(&read) {
                    self.push(read);
                } else {
                    let message =
                        "too many reads of this shard wait for a version; try another copy";
                    refuse(read, Failure::no(Reason::Overloaded, message), step.out);
                }
            }
            decision => respond(step, view, read, decision),
        }
    }

    /// Serves the waiting reads for which the replica has caught up, and rejects those whose deadline has passed. If the
    /// responses are large, some reads are left for the next step.
    pub fn serve_ready(&mut self, step: &mut Step<'_>, view: &ReadView) {
        if self.last_view == Some(*view) && step.now < self.next_deadline {
            return;
        }
        self.last_view = Some(*view);
        let mut bytes = 0;
        for read in self.take() {
            if bytes >= step.local.settings().steps.object_bytes {
                self.last_view = None;
                self.push(read);
                continue;
            }
            match decide(step.local, step.now, view, &read.freshness) {
                ReadDecision::Wait if step.now < read.deadline => self.push(read),
                decision => {
                    respond(step, view, read, decision);
                    if let Some(Effect::Read {
                        response: Ok(response),
                        ..
                    }) = step.out.last()
                    {
                        bytes += response
                            .objects
                            .iter()
                            .flatten()
                            .map(Object::size)
                            .sum::<usize>();
                    }
                }
            }
        }
    }

    /// Rejects all waiting reads, because the replica can no longer serve reads.
    pub fn refuse_all(&mut self, failure: &Failure, out: &mut Vec<Effect>) {
        for read in self.take() {
            refuse(read, failure.clone(), out);
        }
    }

    fn has_capacity(&self, read: &Read) -> bool {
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
        response: Err(failure),
        as_primary: false,
    });
}

fn decide(
    local: &LocalReplica,
    now: Instant,
    view: &ReadView,
    freshness: &Freshness,
) -> ReadDecision {
    match freshness {
        Freshness::Session(tokens) => decide_session(local, view, tokens),
        Freshness::PrimaryAt(position) if view.has_lease => {
            match view.visible_end >= Some(*position) {
                true => ReadDecision::Answer { as_primary: true },
                false => ReadDecision::Wait,
            }
        }
        Freshness::PrimaryAt(_) | Freshness::Unexpired => ReadDecision::NoLease,
        Freshness::Bounded(_) if view.has_lease => ReadDecision::Answer { as_primary: true },
        Freshness::Bounded(staleness) => match view.age(now) {
            Some(age) if age <= *staleness => ReadDecision::Answer { as_primary: false },
            _ => ReadDecision::Wait,
        },
    }
}

fn decide_session(local: &LocalReplica, view: &ReadView, tokens: &[LogPosition]) -> ReadDecision {
    let Some(end) = view.visible_end else {
        return ReadDecision::Wait;
    };
    // Ignore epochs that start after the visible end of the log.
    let starts = local.starts_upto(end);
    let on_branch = |token: &LogPosition| branch::contains(starts, end, *token);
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

fn respond(step: &mut Step<'_>, view: &ReadView, read: Read, decision: ReadDecision) {
    let (response, as_primary) = match decision {
        ReadDecision::Answer { as_primary } => {
            let age = view.age(step.now);
            (
                step.local
                    .read_objects(step.context, &read.keys, as_primary, age),
                as_primary,
            )
        }
        ReadDecision::Wait => (
            Err(behind_error(step.local, step.now, view, &read.freshness)),
            false,
        ),
        ReadDecision::NoLease => {
            let why = "this copy is not a primary with a lease at the moment; retry";
            (Err(Failure::no(Reason::NoLease, why)), false)
        }
        ReadDecision::Forked { token, cut } => (Err(forked_error(step.local, token, cut)), false),
    };
    step.out.push(Effect::Read {
        caller: read.caller,
        response,
        as_primary,
    });
}

fn behind_error(
    local: &LocalReplica,
    now: Instant,
    view: &ReadView,
    freshness: &Freshness,
) -> Failure {
    let failure = |reason: &str| {
        let message = format!("{reason} before the deadline; try another copy");
        Failure::no(Reason::CopyBehind, message)
            .with("shard", local.shard().to_string())
            .with("position", local.visible().to_string())
    };
    match freshness {
        Freshness::Session(tokens) => {
            let newest = tokens.iter().max().copied().unwrap_or_default();
            failure("this copy did not reach what the session saw")
                .with("token", newest.to_string())
        }
        Freshness::PrimaryAt(_) | Freshness::Unexpired => {
            let why =
                "the deadline passed before the deletion of an expired object was durable; retry";
            Failure::no(Reason::DeadlinePassed, why)
        }
        Freshness::Bounded(_) => {
            let failure = failure("this copy did not become as fresh as requested");
            match view.age(now) {
                Some(age) => failure.with("age_ms", age.as_millis().to_string()),
                None => failure,
            }
        }
    }
}

fn forked_error(local: &LocalReplica, token: LogPosition, cut: LogPosition) -> Failure {
    let message = format!(
        "{token}, which the session saw, was cut off by a failover; read again without the token"
    );
    Failure::no(Reason::Forked, message)
        .with("shard", local.shard().to_string())
        .with("token", token.to_string())
        .with("cut", cut.to_string())
        .with("position", local.visible().to_string())
}
