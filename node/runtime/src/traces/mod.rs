//! Distributed tracing of writes, from the caller to the replicas, for tools such as Jaeger.
//!
//! A [`Tracer`] begins a [`Span`] when a write arrives, and each later stage adds a child span. Finished spans wait in
//! a bounded queue for the receiver in `tracing.otlp`. Writes never wait for the receiver: spans that it does not
//! accept are dropped and counted. Without the setting, tracing costs a write only a few branches.

mod context;
pub mod otlp;
mod queue;
mod span;

pub use context::{TRACEPARENT, TraceContext};
pub use queue::Counts;
pub use span::{Kind, Span, SpanHandle, Value};

use otlp::Receiver;
use queue::Queue;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// How long spans are collected for one message.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// The pause between attempts while the receiver is unavailable.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Creates the spans of this process. Clones share the state. The default creates no spans.
#[derive(Clone, Debug, Default)]
pub struct Tracer(Option<Arc<Active>>);

#[derive(Debug)]
struct Active {
    queue: Arc<Queue>,
    receiver: Receiver,
    /// One in this many writes without a caller's sampling decision is traced; 0: none.
    one_in: u64,
    sample_counter: AtomicU64,
}

impl Tracer {
    /// `otlp` is the receiver's `http://host:port`, or empty to disable tracing. `process` has the attributes that
    /// describe this process. Fails if the address is invalid.
    pub fn new(
        otlp: &str,
        one_in: u64,
        process: &[(&'static str, &str)],
        counts: Counts,
    ) -> Result<Tracer, String> {
        if otlp.is_empty() {
            return Ok(Tracer::default());
        }
        Ok(Tracer(Some(Arc::new(Active {
            queue: Arc::new(Queue::new(counts)),
            receiver: Receiver::new(otlp, process)?,
            one_in,
            sample_counter: AtomicU64::new(0),
        }))))
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Begins a span for a request, if it is sampled. If the caller sent a trace context, that decides.
    pub fn begin(
        &self,
        name: &'static str,
        kind: Kind,
        caller: Option<TraceContext>,
    ) -> Option<Span> {
        let active = self.0.as_ref()?;
        let sampled = match caller {
            Some(caller) => caller.sampled,
            None => active.sample(),
        };
        sampled.then(|| Span::begin(active.queue.clone(), name, kind, caller))
    }

    /// Returns the context to pass on for a request that has no span here: the caller's, or an unsampled one if this
    /// process decided against a trace. Without it, the next process would sample again.
    pub fn without_span(&self, caller: Option<TraceContext>) -> Option<TraceContext> {
        caller.or_else(|| self.is_on().then(TraceContext::unsampled))
    }

    /// Sends the queued spans for as long as the process runs.
    pub async fn run(&self) {
        let Some(active) = &self.0 else { return };
        let mut failing = false;
        loop {
            active.queue.wait_for_batch(BATCH_DELAY).await;
            let Err(why) = active.send().await else {
                failing = false;
                continue;
            };
            if !failing {
                tracing::warn!(%why, "trace export to tracing.otlp failed; spans are dropped until it works again");
            }
            failing = true;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends the remaining spans before the process exits.
    pub async fn flush(&self, limit: Duration) -> Result<(), String> {
        let Some(active) = &self.0 else { return Ok(()) };
        let sent = tokio::time::timeout(limit, active.send()).await;
        sent.unwrap_or_else(|_| Err("the receiver does not answer".to_string()))
    }
}

impl Active {
    fn sample(&self) -> bool {
        self.one_in > 0
            && self
                .sample_counter
                .fetch_add(1, Relaxed)
                .is_multiple_of(self.one_in)
    }

    /// Sends all queued spans. On an error, the current batch is lost.
    async fn send(&self) -> Result<(), String> {
        let counts = &self.queue.counts;
        loop {
            let spans = self.queue.take();
            let count = spans.len() as u64;
            if count == 0 {
                return Ok(());
            }
            let sent = self.receiver.send(spans).await;
            let refused = sent.as_ref().map_or(count, |refused| *refused).min(count);
            counts.dropped.inc_by(refused);
            counts.sent.inc_by(count - refused);
            sent?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::limits::SPANS_WAITING_MAX;

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn an_unavailable_receiver_drops_spans_without_blocking() {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", port.local_addr().unwrap());
        drop(port);
        let counts = Counts::default();
        let tracer = Tracer::new(&address, 1, &[], counts.clone()).unwrap();
        for _ in 0..SPANS_WAITING_MAX + 10 {
            assert!(tracer.begin("write", Kind::Server, None).is_some());
        }
        assert_eq!(counts.dropped.get(), 10);
        let why = tracer.flush(LONG).await.unwrap_err();
        assert!(why.contains(&address), "{why}");
        assert!(counts.dropped.get() > 10 && counts.sent.get() == 0);
    }

    #[tokio::test]
    async fn the_sampling_decision_is_passed_on_without_a_span() {
        let caller = TraceContext {
            sampled: true,
            ..TraceContext::unsampled()
        };
        let (off, on) = (Tracer::default(), "http://127.0.0.1:4317");
        let on = Tracer::new(on, 10, &[], Counts::default()).unwrap();
        assert_eq!(off.without_span(None), None);
        assert_eq!(off.without_span(Some(caller)), Some(caller));
        let unwanted = TraceContext::unsampled();
        assert_eq!(on.without_span(Some(unwanted)), Some(unwanted));
        let passed_on = on.without_span(None).unwrap().to_string();
        let passed_on = TraceContext::parse(&passed_on).expect("it is a context");
        assert!(!passed_on.sampled);
    }

    #[tokio::test]
    async fn callers_decide_sampling_and_other_writes_are_sampled_by_rate() {
        let tracer = |otlp, one_in| Tracer::new(otlp, one_in, &[], Counts::default()).unwrap();
        let traced = |tracer: &Tracer, caller| {
            let caller: Option<&str> = caller;
            let caller = caller.and_then(TraceContext::parse);
            let begin = |_: &u32| tracer.begin("write", Kind::Server, caller).is_some();
            (0..100).filter(begin).count()
        };
        // Nothing is sent to this address, because the test neither runs nor flushes the tracer.
        let receiver = "http://127.0.0.1:4317";
        let sampled = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let unsampled = sampled.replace("-01", "-00");
        for (otlp, one_in, caller, expected) in [
            (receiver, 10, None, 10),
            (receiver, 0, None, 0),
            (receiver, 0, Some(sampled), 100),
            (receiver, 1, Some(unsampled.as_str()), 0),
            (receiver, 10, Some("no context"), 10),
            ("", 1, Some(sampled), 0),
        ] {
            let tracer = tracer(otlp, one_in);
            assert_eq!(
                traced(&tracer, caller),
                expected,
                "{otlp} {one_in} {caller:?}"
            );
        }
    }
}
