//! The client's state for one server: its channel, its pipe (pipelined stream), and the limit on requests in flight.
//!
//! Channels connect on first use and reconnect after a break. Pings detect a frozen server. At the limit, callers wait
//! until their deadline (backpressure).

use super::channel::Channel;
use super::connection_task::ConnectionTask;
use super::expected_cluster::ExpectedCluster;
use super::pipe::Pipe;
use super::progress::{AttemptLimit, Congestion, Connector, KeepAlive};
use super::retry_budget::RetryBudget;
use super::status::{attempt_error, too_large};
use super::stream_item::StreamItem;
use super::stubs::objects;
use crate::error::AttemptError;
use crate::identity;
use crate::resolver::Resolver;
use crate::settings::{Settings, Transport};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Endpoint;
use understudy_proto::NodeId;
use understudy_proto::failure::{Applied, Reason};
use understudy_proto::v1::{stream_answer, stream_item};

/// The number of servers to keep connections to. Above it, the unused ones are dropped.
const SERVERS_MAX: usize = 1_024;

/// The minimum time between two retirements, so that an outage of the cluster causes few new connections. An attempt that
/// began before the last retirement causes none, because it used the old connection.
const RETIREMENT_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The flow control window of a long-lived stream. h2 counts up to 256 bytes of overhead per queued frame, and closes a
/// connection when that reaches half of the connection's window. A record's changes take at least 60 bytes, so too few
/// frames fit into this window for their overhead to reach that limit.
const LONG_STREAM_WINDOW: u32 = 1024 * 1024;

/// A request's trace context, as the value of the `traceparent` metadata.
pub(crate) type TraceContext = MetadataValue<Ascii>;

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ConnectionUse {
    /// The shared connection for ordinary requests.
    #[default]
    Requests,
    /// A dedicated connection for one long-lived stream.
    OneStream,
    /// A subscription. It has no keep-alive, because it notices a silent server by itself.
    #[cfg(feature = "subscriber")]
    Subscription,
    /// The shared connection for long-lived streams that got no dedicated one.
    Streams,
}

/// The servers used so far, by address.
#[derive(Debug)]
pub(crate) struct Servers {
    settings: Settings,
    congestion: Congestion,
    cluster: Arc<ExpectedCluster>,
    by_address: RwLock<BTreeMap<String, Arc<Server>>>,
}

impl Servers {
    pub fn new(settings: Settings) -> Servers {
        Servers {
            settings,
            congestion: Congestion::default(),
            cluster: Arc::default(),
            by_address: RwLock::default(),
        }
    }

    pub fn cluster(&self) -> &ExpectedCluster {
        &self.cluster
    }

    /// Returns the server at host:port.
    pub fn at(&self, address: &str) -> Result<Arc<Server>, AttemptError> {
        let known = self
            .by_address
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(server) = known.get(address) {
            return Ok(server.clone());
        }
        drop(known);
        let mut known = self
            .by_address
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(server) = known.get(address) {
            return Ok(server.clone());
        }
        let server = Arc::new(Server::new(
            address,
            &self.settings,
            &self.congestion,
            &self.cluster,
        )?);
        if known.len() >= SERVERS_MAX {
            // Evict unused servers, which have probably moved. They reconnect if they are needed again.
            known.retain(|_, server| Arc::strong_count(server) > 1);
        }
        known.insert(address.to_string(), server.clone());
        Ok(server)
    }
}

/// A channel and the task that runs it. Both end with the runtime that they were created in.
#[derive(Clone, Debug)]
struct Connection {
    channel: Channel,
    task: ConnectionTask,
}

impl Connection {
    fn new(server: &Server, purpose: ConnectionUse) -> Connection {
        let task = ConnectionTask::start();
        let channel = server.open(server.endpoint(purpose).executor(task.clone()), purpose);
        Connection { channel, task }
    }
}

/// Returns the cached connection, or creates one in the caller's runtime.
fn get_or_connect(
    connection: &Mutex<Option<Connection>>,
    server: &Server,
    purpose: ConnectionUse,
) -> Connection {
    let mut connection = lock(connection);
    match connection.as_ref() {
        Some(running) if !running.task.has_ended() => running.clone(),
        _ => connection.insert(Connection::new(server, purpose)).clone(),
    }
}

#[derive(Debug)]
pub(crate) struct Server {
    address: String,
    cluster: Arc<ExpectedCluster>,
    endpoint: Endpoint,
    connection: Mutex<Option<Connection>>,
    /// The shared connection for long-lived streams that get no dedicated one.
    streams: Mutex<Option<Connection>>,
    settings: Settings,
    congestion: Congestion,
    pipe: Mutex<Option<Arc<Pipe>>>,
    /// The limit on requests in flight. A request takes one permit for each `permit_bytes` of its size, and at least
    /// one.
    in_flight: Semaphore,
    permit_bytes: usize,
    resolver: Mutex<Resolver>,
    retired_at: Mutex<Option<Instant>>,
    pub retry_budget: RetryBudget,
}

impl Server {
    fn new(
        address: &str,
        settings: &Settings,
        congestion: &Congestion,
        cluster: &Arc<ExpectedCluster>,
    ) -> Result<Server, AttemptError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| {
                AttemptError::NotSent(format!("'{address}' is not a valid address: {error}"))
            })?
            .initial_stream_window_size(4 * 1024 * 1024)
            .initial_connection_window_size(16 * 1024 * 1024);
        Ok(Server {
            address: address.to_string(),
            cluster: cluster.clone(),
            streams: Mutex::default(),
            endpoint,
            connection: Mutex::default(),
            settings: settings.clone(),
            congestion: congestion.clone(),
            pipe: Mutex::default(),
            in_flight: Semaphore::new(settings.in_flight_max),
            permit_bytes: (settings.in_flight_bytes_max / settings.in_flight_max).max(1),
            resolver: Mutex::default(),
            retired_at: Mutex::default(),
            retry_budget: RetryBudget::default(),
        })
    }

    /// Makes later calls reconnect, because an attempt that began at `began` has failed. A load balancer or the next
    /// address of the name may then lead to another server. Calls in flight finish on the old connections.
    pub fn retire(&self, began: Instant) {
        let mut retired_at = lock(&self.retired_at);
        if retired_at.is_some_and(|at| began < at || at.elapsed() < RETIREMENT_INTERVAL_MIN) {
            return;
        }
        *retired_at = Some(Instant::now());
        lock(&self.resolver).rotate();
        // The pipe is last, so that no new pipe opens on the old connection.
        *lock(&self.streams) = None;
        *lock(&self.connection) = None;
        *lock(&self.pipe) = None;
    }

    pub fn channel(&self) -> Channel {
        self.connection().channel
    }

    fn connection(&self) -> Connection {
        get_or_connect(&self.connection, self, ConnectionUse::Requests)
    }

    pub fn channel_for(&self, purpose: ConnectionUse) -> Channel {
        match purpose {
            ConnectionUse::Requests => self.channel(),
            ConnectionUse::Streams => get_or_connect(&self.streams, self, purpose).channel,
            _ => self.open(self.endpoint(purpose), purpose),
        }
    }

    fn endpoint(&self, purpose: ConnectionUse) -> Endpoint {
        match purpose {
            ConnectionUse::Requests => self.endpoint.clone(),
            _ => (self.endpoint.clone()).initial_stream_window_size(LONG_STREAM_WINDOW),
        }
    }

    /// Returns a channel that connects when it is first used.
    fn open(&self, endpoint: Endpoint, purpose: ConnectionUse) -> Channel {
        let settings = &self.settings;
        let with_keep_alive = match purpose {
            #[cfg(feature = "subscriber")]
            ConnectionUse::Subscription => false,
            _ => true,
        };
        let keep_alive = with_keep_alive.then_some(KeepAlive {
            interval: settings.keepalive_interval,
            timeout: settings.keepalive_timeout,
        });
        let (tls, congestion) = (settings.tls.clone(), self.congestion.clone());
        let connector = Connector::new(tls, settings.connect_timeout, keep_alive, congestion);
        let connector = connector.with_resolver(*lock(&self.resolver));
        let connector = connector.with_idle_pings_reduced(purpose == ConnectionUse::Requests);
        let monitor = connector.monitor();
        let channel = identity::Channel::new(&self.address, move || connector.channel(&endpoint));
        Channel::new(
            channel,
            settings.token.as_ref(),
            self.cluster.clone(),
            monitor,
        )
    }

    /// Waits until the deadline for permits to send a request. `bytes` is the size of its keys and values.
    pub async fn acquire(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, AttemptError> {
        let weight = (1 + bytes / self.permit_bytes).min(self.settings.in_flight_max) as u32;
        if let Ok(permits) = self.in_flight.try_acquire_many(weight) {
            return Ok(permits);
        }
        // Boxed, so that the future of a request that does not wait stays small.
        match Box::pin(timeout_at(deadline, self.in_flight.acquire_many(weight))).await {
            Ok(Ok(permits)) => Ok(permits),
            _ => {
                let why = "too many requests wait for this server".to_string();
                Err(AttemptError::NotSent(why).with_address(&self.address))
            }
        }
    }

    /// Whether to send a request with [`Server::send_in_stream`]. A traced request is sent alone, because all requests
    /// on a stream share the stream's metadata.
    pub fn uses_stream(&self, trace: Option<&TraceContext>) -> bool {
        self.settings.transport == Transport::Stream && trace.is_none()
    }

    /// Sends a request on the pipe, and waits for its response within `limit`. `node` returns the node that is expected
    /// at this address.
    ///
    /// The server counts a request's deadline from its send time, which the client measures from the start of the
    /// stream. If the client's clock has stalled, as during a laptop's sleep, all later requests appear late. The pipe
    /// is then replaced.
    pub async fn send_in_stream(
        &self,
        node: impl FnOnce() -> Option<NodeId>,
        request: StreamItem,
        limit: &AttemptLimit,
    ) -> Result<stream_answer::Kind, AttemptError> {
        let (pipe, timeout_ms) = (self.pipe(node), request.start_timeout_ms());
        let sent = pipe.send(request, limit.began());
        let mut pending = sent.map_err(|error| error.with_address(&self.address))?;
        pending.within(limit).await.map_err(|error| {
            let is_early = |ms: u32| limit.began().elapsed() < Duration::from_millis(ms.into()) / 2;
            if is_too_late(&error) && timeout_ms.is_some_and(is_early) {
                self.retire_pipe(&pipe);
            }
            error.with_address(&self.address)
        })
    }

    /// Stops using a pipe for new requests. Requests in flight still get their responses.
    fn retire_pipe(&self, retired: &Arc<Pipe>) {
        let mut pipe = lock(&self.pipe);
        if pipe.as_ref().is_some_and(|open| Arc::ptr_eq(open, retired)) {
            *pipe = None;
        }
    }

    /// Returns the open pipe, or a new one after a break. The server checks `node` once, when the stream opens.
    fn pipe(&self, node: impl FnOnce() -> Option<NodeId>) -> Arc<Pipe> {
        let mut pipe = lock(&self.pipe);
        match pipe.as_ref() {
            Some(open) if !open.closed() => open.clone(),
            _ => {
                let Connection { channel, task } = self.connection();
                let opened = Pipe::open(
                    channel.expecting(node()),
                    &task,
                    &self.address,
                    &self.settings,
                );
                let opened = Arc::new(opened);
                *pipe = Some(opened.clone());
                opened
            }
        }
    }

    /// Sends a request as a call of its own, and waits for its response within `limit`.
    pub async fn send_unary(
        &self,
        node: Option<NodeId>,
        request: stream_item::Kind,
        trace: Option<TraceContext>,
        limit: AttemptLimit,
    ) -> Result<stream_answer::Kind, AttemptError> {
        let (channel, transfer) = self.channel().expecting(node).tracked();
        let mut stub = objects(channel);
        let is_write = matches!(request, stream_item::Kind::Execute(_));
        let answer = async {
            Ok(match request {
                stream_item::Kind::Execute(request) => {
                    let mut request = Request::new(request);
                    if let Some(trace) = trace {
                        request.metadata_mut().insert("traceparent", trace);
                    }
                    let response = stub.execute(request).await?.into_inner();
                    stream_answer::Kind::Executed(response)
                }
                stream_item::Kind::Read(request) => {
                    let response = stub.read(request).await?.into_inner();
                    stream_answer::Kind::Read(response)
                }
            })
        };
        let error = match transfer.run(limit, answer).await {
            Some(Ok(answer)) => return Ok(answer),
            Some(Err(status)) => too_large(&status, is_write)
                .unwrap_or_else(|| attempt_error(&self.address, &status)),
            None => AttemptError::Lost(transfer.why_timed_out(limit)),
        };
        Err(error.with_address(&self.address))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_too_late(error: &AttemptError) -> bool {
    error.reason() == Some(Reason::DeadlinePassed) && error.applied() == Applied::No
}
