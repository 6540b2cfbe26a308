//! The log lines for changes of nodes and of primaries, and for growths. `failovers` finds these changes in the tables, at every manager.
//!
//! The process-wide rate limiter allows each log statement a burst of 100 lines and then one line in 10 s, and drops the rest. A
//! node can be the primary of thousands of shards. So the first shard events get a line each, and further ones are summarised.
//! Both kinds of lines stay below the limit, so that every shard event is at least counted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use understudy_proto::v1::FailoverInfo;
use understudy_protocol::tables::{NodeRow, NodeState};

/// The number of shard events that get a line each in one burst.
const DETAIL_BURST: u32 = 32;
const SUMMARY_BURST: u32 = 90;
/// The time in which a budget regains one line.
const REFILL: Duration = Duration::from_secs(10);
/// The maximum number of shards that a summary names.
const NAMED_MAX: usize = 16;

/// The failover reasons that have their own log messages.
pub(super) const HAND_OVER: &str = "hand-over";
pub(super) const FORCED: &str = "forced";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Started,
    Completed,
}

#[derive(Debug)]
pub(super) enum Event {
    /// A node's row has changed. `old` is `None` for a new node.
    Node {
        old: Option<Box<NodeRow>>,
        new: Box<NodeRow>,
    },
    /// A shard changes its primary. `to` is zero while the new primary is not chosen.
    Shard(Phase, FailoverInfo),
    /// A namespace's growth to this number of shards has begun or ended.
    Growth {
        namespace: String,
        shards: u32,
        step: &'static str,
    },
}

#[derive(Debug, Default)]
pub(super) struct EventLog {
    details: Budget,
    summaries: Budget,
    /// The shard events that wait for their summary, by phase, reason and old primary.
    pending: BTreeMap<(Phase, String, u64), Summary>,
}

#[derive(Debug, Default)]
struct Summary {
    count: usize,
    /// The first shards, as `namespace/index@epoch`.
    shards: Vec<String>,
    new_primaries: BTreeSet<u64>,
    took_ms_max: Option<u64>,
}

/// A token bucket, stored as the time at which the bucket is full again.
#[derive(Debug, Default)]
struct Budget(Option<Instant>);

impl Budget {
    fn take(&mut self, burst: u32, now: Instant) -> bool {
        let full_at = self.0.map_or(now, |at| at.max(now)) + REFILL;
        let allowed = full_at <= now + REFILL * burst;
        if allowed {
            self.0 = Some(full_at);
        }
        allowed
    }
}

impl EventLog {
    pub(super) fn record(&mut self, event: Event, now: Instant) {
        match event {
            Event::Node { old, new } => log_node(old.as_deref(), &new),
            Event::Shard(phase, info) => self.record_shard(phase, info, now),
            Event::Growth {
                namespace,
                shards,
                step,
            } => tracing::info!(namespace, shards, "growth: {step}"),
        }
    }

    fn record_shard(&mut self, phase: Phase, info: FailoverInfo, now: Instant) {
        let new_primary = (info.to != 0).then_some(info.to);
        macro_rules! log {
            ($level:ident) => {
                tracing::$level!(
                    namespace = info.namespace,
                    index = info.index,
                    shard = info.shard,
                    old_primary = info.from,
                    new_primary,
                    epoch = info.epoch,
                    reason = info.reason,
                    took_ms = info.took_ms,
                    "{}",
                    title(phase, &info.reason)
                )
            };
        }
        if self.details.take(DETAIL_BURST, now) {
            return log!(info);
        }
        log!(debug);
        let summary = self
            .pending
            .entry((phase, info.reason, info.from))
            .or_default();
        summary.count += 1;
        summary.new_primaries.extend(new_primary);
        summary.took_ms_max = summary.took_ms_max.max(info.took_ms);
        if summary.shards.len() < NAMED_MAX {
            let shard = format!("{}/{}@{}", info.namespace, info.index, info.epoch);
            summary.shards.push(shard);
        }
    }

    /// Logs the pending summaries. A summary that exceeds the budget keeps growing until a later call.
    pub(super) fn flush(&mut self, now: Instant) {
        self.pending
            .retain(|(phase, reason, old_primary), summary| {
                if !self.summaries.take(SUMMARY_BURST, now) {
                    return true;
                }
                let new_primaries = Some(&summary.new_primaries).filter(|nodes| !nodes.is_empty());
                tracing::info!(
                    count = summary.count,
                    old_primary,
                    new_primaries = new_primaries.map(tracing::field::debug),
                    reason,
                    took_ms_max = summary.took_ms_max,
                    first_shards = summary.shards.join(" "),
                    "{} (summary of further shards)",
                    title(*phase, reason)
                );
                false
            });
    }
}

fn title(phase: Phase, reason: &str) -> &'static str {
    match (phase, reason) {
        (Phase::Started, HAND_OVER) => "hand-over: started",
        (Phase::Completed, HAND_OVER) => "hand-over: completed, new primary promoted",
        (Phase::Started, FORCED) => "forced promotion: started",
        (Phase::Completed, FORCED) => "forced promotion: completed, new primary promoted",
        (Phase::Started, _) => "failover: started",
        (Phase::Completed, _) => "failover: completed, new primary promoted",
    }
}

fn log_node(old: Option<&NodeRow>, new: &NodeRow) {
    // Each use is a log statement with its own rate limit, so a node that is often suspect cannot crowd out a line for a node that is
    // down. The revision keeps the limiter from taking a repeated transition for a duplicate.
    macro_rules! log {
        ($message:literal) => {
            tracing::info!(
                node = new.id.0,
                name = new.name,
                address = new.internal.inside,
                incarnation = new.incarnation.0,
                revision = new.revision.0,
                $message
            )
        };
    }
    let Some(old) = old else {
        return log!("membership: node registered");
    };
    if old.store != new.store {
        log!("membership: node registered with a new store");
    } else if old.incarnation != new.incarnation {
        log!("membership: node registered after a restart");
    }
    match (old.drain, new.drain) {
        (false, true) => log!("membership: node drain requested"),
        (true, false) if new.state != NodeState::Removed => {
            log!("membership: node drain cancelled")
        }
        _ => {}
    }
    let has_ended = |node: &NodeRow| node.has_ended(new.process());
    match new.state {
        NodeState::Down if has_ended(new) && !has_ended(old) => {
            log!("membership: node is down: its process has ended")
        }
        state if state == old.state => {}
        NodeState::Joining => {}
        NodeState::Up => log!("membership: node is up"),
        NodeState::Suspect => log!("membership: node is suspect: its heartbeats are late"),
        NodeState::Down => log!("membership: node is down: its heartbeats have stopped"),
        NodeState::Draining => log!("membership: node is draining"),
        NodeState::Removed => log!("membership: node removed"),
    }
}
