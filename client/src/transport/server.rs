//! One server that the client talks to: its channel, its pipe, and the bound on what is in flight there.
//!
//! Channels connect when first used and again after a break; pings notice a server that is frozen. Beyond the bound
//! callers wait their turn (back-pressure), until their deadline.

use super::channel::Channel;
use super::connection_task::ConnectionTask;
use super::expected_cluster::ExpectedCluster;
use super::pipe::Pipe;
use super::progress::{AttemptLimit, Congestion, Connector, KeepAlive};
use super::status::{attempt_error, too_large};
use super::stubs::objects;
use crate::error::AttemptError;
use crate::identity;
use crate::settings::{Settings, Transport};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Endpoint;
use understudy_proto::NodeId;
use understudy_proto::failure::{Applied, Reason};
use understudy_proto::v1::{stream_answer, stream_item};

/// Servers that a client keeps a connection to; beyond it those that no request uses are dropped.
const SERVERS_MAX: usize = 1_024;

/// h2 counts up to 256 bytes for each waiting frame, and ends a connection when that comes to half of its window. A record's
/// changes have 60 bytes at least: so few of them fit that it never does.
const LONG_STREAM_WINDOW: u32 = 1024 * 1024;

/// The trace in which a request stands, as the metadata `traceparent` has it.
pub(crate) type TraceContext = MetadataValue<Ascii>;

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ConnectionUse {
    /// All requests.
    #[default]
    Requests,
    /// One long stream alone.
    OneStream,
    /// A subscription. It has no keep-alive, because it notices a silent server by itself.
    #[cfg(feature = "subscriber")]
    Subscription,
    /// All long streams that got no connection of their own.
    Streams,
}

/// The servers met so far, by address.
#[derive(Debug)]
pub(crate) struct Servers {
    settings: Settings,
    congestion: Congestion,
    cluster: Arc<ExpectedCluster>,
    known: RwLock<HashMap<String, Arc<Server>>>,
}

impl Servers {
    pub fn new(settings: Settings) -> Servers {
        Servers {
            settings,
            congestion: Congestion::default(),
            cluster: Arc::default(),
            known: RwLock::default(),
        }
    }

    pub fn cluster(&self) -> &ExpectedCluster {
        &self.cluster
    }

    /// The server at host:port.
    pub fn at(&self, address: &str) -> Result<Arc<Server>, AttemptError> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(server) = known.get(address) {
            return Ok(server.clone());
        }
        drop(known);
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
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
            // Addresses of servers that moved away; one that is needed again connects again.
            known.retain(|_, server| Arc::strong_count(server) > 1);
        }
        known.insert(address.to_string(), server.clone());
        Ok(server)
    }
}

/// A channel and the task that runs it. Both end with the runtime in which they began.
#[derive(Clone, Debug)]
struct Connection {
    channel: Channel,
    task: ConnectionTask,
}

impl Connection {
    fn to(endpoint: &Endpoint, server: &Server) -> Connection {
        let task = ConnectionTask::start();
        let channel = server.open(&endpoint.clone().executor(task.clone()), true);
        Connection { channel, task }
    }
}

/// The connection that is kept there, or a new one in the caller's runtime.
fn kept(
    connection: &Mutex<Option<Connection>>,
    endpoint: &Endpoint,
    server: &Server,
) -> Connection {
    let mut connection = connection.lock().unwrap_or_else(PoisonError::into_inner);
    match connection.as_ref() {
        Some(running) if !running.task.ended() => running.clone(),
        _ => connection.insert(Connection::to(endpoint, server)).clone(),
    }
}

#[derive(Debug)]
pub(crate) struct Server {
    address: String,
    cluster: Arc<ExpectedCluster>,
    endpoint: Endpoint,
    connection: Mutex<Option<Connection>>,
    /// How long streams connect.
    long: Endpoint,
    /// For those that get no connection of their own.
    streams: Mutex<Option<Connection>>,
    settings: Settings,
    congestion: Congestion,
    pipe: Mutex<Option<Arc<Pipe>>>,
    /// One permit for each `unit` bytes of a request, at least one for each request.
    in_flight: Semaphore,
    unit: usize,
}

impl Server {
    fn new(
        address: &str,
        settings: &Settings,
        congestion: &Congestion,
        cluster: &Arc<ExpectedCluster>,
    ) -> Result<Server, AttemptError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| AttemptError::NotSent(format!("'{address}' is no address: {error}")))?
            .initial_stream_window_size(4 * 1024 * 1024)
            .initial_connection_window_size(16 * 1024 * 1024);
        Ok(Server {
            address: address.to_string(),
            cluster: cluster.clone(),
            long: endpoint
                .clone()
                .initial_stream_window_size(LONG_STREAM_WINDOW),
            streams: Mutex::default(),
            endpoint,
            connection: Mutex::default(),
            settings: settings.clone(),
            congestion: congestion.clone(),
            pipe: Mutex::default(),
            in_flight: Semaphore::new(settings.in_flight_max),
            unit: (settings.in_flight_bytes_max / settings.in_flight_max).max(1),
        })
    }

    pub fn channel(&self) -> Channel {
        self.connection().channel
    }

    fn connection(&self) -> Connection {
        kept(&self.connection, &self.endpoint, self)
    }

    pub fn channel_for(&self, what: ConnectionUse) -> Channel {
        match what {
            ConnectionUse::Requests => self.channel(),
            ConnectionUse::OneStream => self.open(&self.long, true),
            #[cfg(feature = "subscriber")]
            ConnectionUse::Subscription => self.open(&self.long, false),
            ConnectionUse::Streams => kept(&self.streams, &self.long, self).channel,
        }
    }

    /// A channel that connects when it is first used.
    fn open(&self, endpoint: &Endpoint, with_keep_alive: bool) -> Channel {
        let settings = &self.settings;
        let keep_alive = with_keep_alive.then_some(KeepAlive {
            interval: settings.keepalive_interval,
            timeout: settings.keepalive_timeout,
        });
        let (tls, congestion) = (settings.tls.clone(), self.congestion.clone());
        let connector = Connector::new(tls, settings.connect_timeout, keep_alive, congestion);
        let (endpoint, monitor) = (endpoint.clone(), connector.monitor());
        let channel = identity::Channel::new(&self.address, move || connector.channel(&endpoint));
        Channel::new(
            channel,
            settings.token.as_ref(),
            self.cluster.clone(),
            monitor,
        )
    }

    /// Waits for room among what is in flight here, until the deadline. `bytes`: of the request's keys and values.
    pub async fn enter(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, AttemptError> {
        let weight = (1 + bytes / self.unit).min(self.settings.in_flight_max) as u32;
        if let Ok(permits) = self.in_flight.try_acquire_many(weight) {
            return Ok(permits);
        }
        match timeout_at(deadline, self.in_flight.acquire_many(weight)).await {
            Ok(Ok(permits)) => Ok(permits),
            _ => {
                let why = "too many requests wait for this server".to_string();
                Err(AttemptError::NotSent(why).at(&self.address))
            }
        }
    }

    /// Sends one request, and waits for its answer within the limit. The request is made where it is needed: each future that
    /// held it would be larger by its size. One with a trace goes alone: the metadata of a stream are those of all in it.
    /// `node` is the node that is expected at this address.
    pub async fn send(
        &self,
        node: Option<NodeId>,
        request: impl FnOnce() -> stream_item::Kind,
        trace: Option<&TraceContext>,
        limit: AttemptLimit,
    ) -> Result<stream_answer::Kind, AttemptError> {
        let answer = match self.settings.transport {
            Transport::Stream if trace.is_none() => self.send_in_stream(node, request, limit).await,
            Transport::Stream | Transport::Unary => {
                Box::pin(self.send_alone(node, request(), trace.cloned(), limit)).await
            }
        };
        answer.map_err(|error| error.at(&self.address))
    }

    /// The server counts a request's time from when it was sent, as this machine's clock tells it since the stream began. When that
    /// clock stood still, as it does while a laptop sleeps, all that is sent from then on seems to come late: another stream is begun.
    async fn send_in_stream(
        &self,
        node: Option<NodeId>,
        request: impl FnOnce() -> stream_item::Kind,
        limit: AttemptLimit,
    ) -> Result<stream_answer::Kind, AttemptError> {
        let (pipe, now) = (self.pipe(node), limit.began());
        let (given, waiting) = {
            let request = request();
            (time_given(&request), pipe.send(request, now)?)
        };
        let answer = waiting.within(limit).await;
        if answer.as_ref().is_err_and(is_too_late) && now.elapsed() < given / 2 {
            self.leave(&pipe);
        }
        answer
    }

    /// What is under way there is still answered.
    fn leave(&self, left: &Arc<Pipe>) {
        let mut pipe = self.pipe.lock().unwrap_or_else(PoisonError::into_inner);
        if pipe.as_ref().is_some_and(|open| Arc::ptr_eq(open, left)) {
            *pipe = None;
        }
    }

    /// The open pipe, or a new one after a break. The server checks `node` once, when the stream opens.
    fn pipe(&self, node: Option<NodeId>) -> Arc<Pipe> {
        let mut pipe = self.pipe.lock().unwrap_or_else(PoisonError::into_inner);
        match pipe.as_ref() {
            Some(open) if !open.closed() => open.clone(),
            _ => {
                let Connection { channel, task } = self.connection();
                let opened = Pipe::open(
                    channel.expecting(node),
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

    async fn send_alone(
        &self,
        node: Option<NodeId>,
        request: stream_item::Kind,
        trace: Option<TraceContext>,
        limit: AttemptLimit,
    ) -> Result<stream_answer::Kind, AttemptError> {
        let (channel, transfer) = self.channel().expecting(node).tracked();
        let mut stub = objects(channel);
        let changes = matches!(request, stream_item::Kind::Execute(_));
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
        match transfer.run(limit, answer).await {
            Some(Ok(answer)) => Ok(answer),
            Some(Err(status)) => Err(too_large(&status, changes)
                .unwrap_or_else(|| attempt_error(&self.address, &status))),
            None => Err(AttemptError::Lost(transfer.why_timed_out(limit))),
        }
    }
}

/// How long the server may take to begin a write; a read is never too late for it.
fn time_given(request: &stream_item::Kind) -> Duration {
    match request {
        stream_item::Kind::Execute(request) => Duration::from_millis(request.deadline_ms.into()),
        stream_item::Kind::Read(_) => Duration::ZERO,
    }
}

fn is_too_late(error: &AttemptError) -> bool {
    error.reason() == Some(Reason::DeadlinePassed) && error.applied() == Applied::No
}
