//! Adds spans to traced writes on a shard's thread: the time that the store took to sync the record, and the time that
//! each replica took to acknowledge it.
//!
//! The tracker only observes the thread's effects, and changes nothing. While no write is traced, each hook costs one
//! comparison.

use std::collections::VecDeque;
use understudy_proto::{LogPosition, NodeId, ShardId};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::{Batch, StoreChange};
use understudy_protocol::time::{Duration, Instant};
use understudy_runtime::clock;
use understudy_runtime::traces::{Kind, Span, SpanHandle, Value};

/// The maximum number of tracked writes per thread. A further write evicts the oldest.
const TRACKED_MAX: usize = 256;
/// The time after which the spans of an unacknowledged record are marked as failed.
const TIMEOUT: Duration = Duration::from_millis(10_000);
/// The minimum time for which a write is tracked. A namespace with lazy replication may send a record only after the
/// local sync, and to each replica at a different time.
const LINGER: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct TracedWrites {
    /// The parent span of the write that is being stepped, if it is traced.
    current: Option<SpanHandle>,
    /// The tracked writes, oldest first.
    tracked: VecDeque<TrackedWrite>,
}

/// A traced record that is not yet durable on all replicas.
struct TrackedWrite {
    parent: SpanHandle,
    shard: ShardId,
    /// The number of the record's store batch.
    batch_number: u64,
    position: LogPosition,
    since: Instant,
    /// The span that ends when the record is durable locally.
    sync: Option<Span>,
    /// The spans that end when the record is durable on each secondary.
    copies: Vec<(NodeId, Span)>,
}

impl TrackedWrite {
    fn fail_spans(&self, why: &str) {
        let replicas = self.copies.iter().map(|(_, replica)| replica);
        for span in replicas.chain(&self.sync) {
            span.fail(why);
        }
    }
}

impl TracedWrites {
    /// Sets the write to which the next stored batch belongs. `None` means an untraced write.
    pub fn set_current(&mut self, write: Option<SpanHandle>) {
        self.current = write;
    }

    pub fn on_persist(&mut self, batch: &Batch) {
        let Some(parent) = self.current.take() else {
            return;
        };
        let record = batch.changes.iter().find_map(StoreChange::appended);
        let Some(position) = record.map(|(_, record)| record.position) else {
            return;
        };
        if self.tracked.len() >= TRACKED_MAX
            && let Some(oldest) = self.tracked.pop_front()
        {
            // Evicting the oldest keeps an unresponsive replica from blocking the tracing of later writes.
            oldest.fail_spans("not followed any more: too many later writes are traced");
        }
        self.tracked.push_back(TrackedWrite {
            sync: Some(parent.begin("sync", Kind::Internal)),
            parent,
            shard: batch.shard,
            batch_number: batch.number,
            position,
            since: clock::now(),
            copies: Vec::new(),
        });
    }

    /// Ends the sync spans of the shard's batches up to `number`, which are durable.
    pub fn on_synced(&mut self, shard: ShardId, number: u64) {
        for write in &mut self.tracked {
            if write.shard == shard && write.batch_number <= number {
                write.sync = None;
            }
        }
    }

    pub fn on_sent(&mut self, shard: ShardId, to: NodeId, message: &Message) {
        if self.tracked.is_empty() {
            return;
        }
        let Message::Records(sent) = message else {
            return;
        };
        for write in self.tracked.iter_mut().filter(|w| w.shard == shard) {
            let is_sent = sent.records.iter().any(|r| r.position() == write.position);
            if is_sent && write.copies.iter().all(|(replica, _)| *replica != to) {
                let span = write.parent.begin("copy", Kind::Client);
                span.set_attribute("understudy.node", Value::Number(to.0));
                write.copies.push((to, span));
            }
        }
    }

    pub fn on_received(&mut self, shard: ShardId, from: NodeId, message: &Message) {
        if self.tracked.is_empty() {
            return;
        }
        let Message::Ack(ack) = message else { return };
        for write in &mut self.tracked {
            if write.shard == shard && write.position <= ack.position {
                write.copies.retain(|(replica, _)| *replica != from);
            }
        }
    }

    /// Stops tracking writes that have timed out, or that are durable everywhere and older than `LINGER`.
    pub fn forget_old(&mut self, now: Instant) {
        self.tracked.retain(|write| {
            let age = now.since(write.since);
            let timed_out = age >= TIMEOUT;
            if timed_out {
                write.fail_spans("not durable in time");
            }
            !timed_out && (age < LINGER || write.sync.is_some() || !write.copies.is_empty())
        });
    }
}
