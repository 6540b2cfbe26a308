//! Records incoming traffic on other nodes' replication streams in the node's control state (`NodeControl`).
//!
//! tonic hands over complete batches only, and one batch from a node of an earlier release may take many seconds on a
//! slow link. So this layer sits below the decoder, where it sees every frame. The layer never changes or delays a
//! request.

use super::node::Node;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tonic::server::NamedService;
use understudy_proto::NodeId;
use understudy_protocol::control::Arrival;
use understudy_protocol::time::{Duration, Instant};
use understudy_runtime::clock;

/// The minimum time between two records of one kind, because all data threads share the control state's lock. The
/// interval is a small fraction of any lease.
const RECORD_INTERVAL: Duration = Duration::from_millis(20);

/// The replication service, with a [`StreamMeter`] in the extensions of each request.
#[derive(Clone)]
pub(super) struct Metered<S> {
    inner: S,
    node: Arc<Node>,
}

impl<S> Metered<S> {
    pub(super) fn new(inner: S, node: Arc<Node>) -> Metered<S> {
        Metered { inner, node }
    }
}

impl<S: NamedService> NamedService for Metered<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for Metered<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> S::Future {
        let meter = Arc::new(StreamMeter {
            node: self.node.clone(),
            state: Mutex::default(),
        });
        request.extensions_mut().insert(meter.clone());
        let request = request.map(|body| Body::new(MeteredBody { body, meter }));
        self.inner.call(request)
    }
}

/// The arrivals of one stream.
pub(super) struct StreamMeter {
    node: Arc<Node>,
    state: Mutex<MeterState>,
}

#[derive(Default)]
struct MeterState {
    /// The sender, known from the first accepted batch on. The bytes of a refused sender never count.
    sender: Option<NodeId>,
    bytes_recorded: Instant,
    message_recorded: Instant,
}

impl StreamMeter {
    /// Records that the node has accepted a batch from `from`. A batch may hold only a part of a large message.
    pub(super) fn on_batch(&self, from: NodeId, arrival: Arrival) {
        self.state.lock().sender = Some(from);
        self.record(arrival);
    }

    fn record(&self, arrival: Arrival) {
        let now = clock::now();
        let mut state = self.state.lock();
        let Some(from) = state.sender else {
            return;
        };
        let recorded = match arrival {
            Arrival::Bytes => &mut state.bytes_recorded,
            Arrival::Message => &mut state.message_recorded,
        };
        if now.since(*recorded) >= RECORD_INTERVAL {
            *recorded = now;
            drop(state);
            self.node.control().received(from, arrival, now);
        }
    }
}

struct MeteredBody {
    body: Body,
    meter: Arc<StreamMeter>,
}

impl HttpBody for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if matches!(polled, Poll::Ready(Some(Ok(_)))) {
            self.meter.record(Arrival::Bytes);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
