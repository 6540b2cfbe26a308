//! The queue of finished spans that wait to be sent. Finishing a span never blocks: if the queue is full, the span is
//! dropped and counted.

use super::span::FinishedSpan;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::Notify;
use understudy_proto::limits::SPANS_WAITING_MAX;

/// The maximum number of spans in one message.
const BATCH: usize = 512;

/// The counters of sent and dropped spans. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    pub sent: Counter,
    pub dropped: Counter,
}

impl Counts {
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "trace_spans_sent",
            "Trace spans that the collector at tracing.otlp accepted",
            self.sent.clone(),
        );
        registry.register(
            "trace_spans_dropped",
            "Trace spans that were dropped because the collector was unreachable, was too slow, or refused them",
            self.dropped.clone(),
        );
    }
}

#[derive(Debug, Default)]
pub struct Queue {
    spans: Mutex<VecDeque<FinishedSpan>>,
    /// Notified when a full batch is queued.
    batch_ready: Notify,
    pub counts: Counts,
}

impl Queue {
    pub fn new(counts: Counts) -> Queue {
        Queue {
            counts,
            ..Queue::default()
        }
    }

    pub fn push(&self, span: FinishedSpan) {
        let mut spans = self.spans.lock();
        if spans.len() >= SPANS_WAITING_MAX {
            drop(spans);
            self.counts.dropped.inc();
            return;
        }
        spans.push_back(span);
        if spans.len() == BATCH {
            self.batch_ready.notify_one();
        }
    }

    /// Takes the oldest spans, at most one batch.
    pub fn take(&self) -> Vec<FinishedSpan> {
        let mut spans = self.spans.lock();
        let count = spans.len().min(BATCH);
        spans.drain(..count).collect()
    }

    /// Waits until a batch is full, or until `limit` has passed.
    pub async fn wait_for_batch(&self, limit: Duration) {
        let _ = tokio::time::timeout(limit, self.batch_ready.notified()).await;
    }
}
