//! A scripted in-process server: the Objects, Naming and RequestLog services on a free port of 127.0.0.1.
//!
//! It stores only the requests that it receives. A script maps each request to a reply. Replies can be held back, so
//! that a test can observe the requests in flight.

#![allow(dead_code, missing_debug_implementations)]

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use tokio::sync::{Notify, mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream, WatchStream};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::v1::naming_server::{Naming, NamingServer};
use understudy_client::v1::objects_server::{Objects, ObjectsServer};
use understudy_client::v1::request_log_server::{RequestLog, RequestLogServer};
use understudy_client::v1::{self, stream_answer, stream_item};
use understudy_client::{Client, Namespace, Settings};

/// The server's reaction to one request.
pub enum Reply {
    Response(stream_answer::Kind),
    Fail(Failure),
    /// Never responds.
    Silence,
    /// Breaks the stream or the call without a response.
    Break,
    /// Ends the stream normally without a response.
    End,
    /// Holds the response until this many are held, then sends them all.
    HoldUntil(usize, stream_answer::Kind),
}

/// The behaviour of a watch or a log stream after its scripted messages.
#[derive(Clone, Copy)]
pub enum StreamEnd {
    Break,
    Silence,
    End,
}

type Script = Box<dyn FnMut(&stream_item::Kind) -> Reply + Send>;
type Rpc<T> = Result<Response<T>, Status>;
type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type Responder<Q, A> = Box<dyn FnMut(&Q) -> Result<A, Status> + Send>;
/// A script that returns the messages of one stream. By default the stream breaks after them.
type Streams<Q, A> = Responder<Q, Vec<A>>;

/// The requests that a server has received.
#[derive(Default)]
pub struct Seen {
    pub executes: Vec<v1::ExecuteRequest>,
    pub reads: Vec<v1::ReadRequest>,
    /// How many requests each message of a stream had.
    pub batches: Vec<usize>,
    /// The number of request streams that were opened, and that the client closed.
    pub streams: usize,
    pub streams_closed: usize,
    /// The highest number of requests in flight at once.
    pub in_flight_max: usize,
    pub routes: usize,
    /// The number of route watches that were opened.
    pub route_watches: usize,
    pub binds: Vec<v1::BindRequest>,
    pub watches: Vec<v1::WatchRequest>,
    pub follows: Vec<v1::FollowRequest>,
    pub scans: Vec<v1::ScanRequest>,
    in_flight: usize,
}

struct State {
    script: Mutex<Script>,
    seen: Mutex<Seen>,
    route: Mutex<Option<v1::RouteResponse>>,
    watched: watch::Sender<Option<v1::RouteResponse>>,
    /// Whether the server reads its request streams.
    reads: watch::Sender<bool>,
    bind: Mutex<Responder<v1::BindRequest, u64>>,
    watch: Mutex<Streams<v1::WatchRequest, v1::WatchResponse>>,
    follow: Mutex<Streams<v1::FollowRequest, v1::FollowResponse>>,
    scan: Mutex<Responder<v1::ScanRequest, v1::ScanResponse>>,
    verify: Mutex<Responder<v1::VerifyRequest, v1::VerifyResponse>>,
    /// Whether the route's namespace is deleted.
    deleted: AtomicBool,
    watches_end: Arc<Notify>,
    stream_end: Mutex<StreamEnd>,
}

#[derive(Clone)]
pub struct Fake {
    pub address: String,
    state: Arc<State>,
}

impl Fake {
    /// Starts a server that has no route and serves nothing until it is scripted.
    pub async fn start() -> Fake {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let closed = || Status::unavailable("no script");
        let state = Arc::new(State {
            script: Mutex::new(Box::new(|_| Reply::Silence)),
            seen: Mutex::default(),
            route: Mutex::default(),
            watched: watch::Sender::new(None),
            reads: watch::Sender::new(true),
            bind: Mutex::new(Box::new(move |_| Err(closed()))),
            watch: Mutex::new(Box::new(move |_| Err(closed()))),
            follow: Mutex::new(Box::new(move |_| Err(closed()))),
            scan: Mutex::new(Box::new(move |_| Err(closed()))),
            verify: Mutex::new(Box::new(move |_| Err(closed()))),
            deleted: AtomicBool::new(false),
            watches_end: Arc::default(),
            stream_end: Mutex::new(StreamEnd::Break),
        });
        let fake = Fake { address, state };
        let server = Server::builder()
            .add_service(ObjectsServer::new(fake.clone()))
            .add_service(NamingServer::new(fake.clone()))
            .add_service(RequestLogServer::new(fake.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        fake
    }

    /// Starts a server whose route names it as the only replica of one shard.
    pub async fn start_alone() -> Fake {
        let fake = Fake::start().await;
        fake.route(route(1, &[1], &[&fake], &[]));
        fake
    }

    pub fn script(&self, script: impl FnMut(&stream_item::Kind) -> Reply + Send + 'static) {
        *self.state.script.lock().expect("script") = Box::new(script);
    }

    /// Sets the script for writes. Reads get no response.
    pub fn on_execute(
        &self,
        mut script: impl FnMut(&v1::ExecuteRequest) -> Reply + Send + 'static,
    ) {
        self.script(move |request| match request {
            stream_item::Kind::Execute(request) => script(request),
            stream_item::Kind::Read(_) => Reply::Silence,
        });
    }

    pub fn route(&self, route: v1::RouteResponse) {
        *self.state.route.lock().expect("route") = Some(route);
    }

    /// Sends a route to the route watchers. Route requests still return the old route.
    pub fn push_route(&self, route: v1::RouteResponse) {
        self.state.watched.send_replace(Some(route));
    }

    /// Deletes the namespace and ends its route watches, or with `false` recreates it.
    pub fn delete_namespace(&self, deleted: bool) {
        self.state.deleted.store(deleted, SeqCst);
        self.state.watches_end.notify_waiters();
    }

    /// Pauses or resumes reading the request streams.
    pub fn read_streams(&self, reads: bool) {
        self.state.reads.send_replace(reads);
    }

    pub fn end_streams_with(&self, end: StreamEnd) {
        *self.state.stream_end.lock().expect("stream end") = end;
    }

    fn stream_of<T: Send + 'static>(&self, messages: Vec<T>) -> ResponseStream<T> {
        let messages = tokio_stream::iter(messages.into_iter().map(Ok));
        let broken = tokio_stream::once(Err(Status::unknown("the connection broke")));
        match *self.state.stream_end.lock().expect("stream end") {
            StreamEnd::Break => Box::pin(messages.chain(broken)),
            StreamEnd::Silence => Box::pin(messages.chain(tokio_stream::pending())),
            StreamEnd::End => Box::pin(messages),
        }
    }

    pub fn on_bind(
        &self,
        bind: impl FnMut(&v1::BindRequest) -> Result<u64, Status> + Send + 'static,
    ) {
        *self.state.bind.lock().expect("bind") = Box::new(bind);
    }

    pub fn on_watch(
        &self,
        watch: impl FnMut(&v1::WatchRequest) -> Result<Vec<v1::WatchResponse>, Status> + Send + 'static,
    ) {
        *self.state.watch.lock().expect("watch") = Box::new(watch);
    }

    pub fn on_follow(
        &self,
        follow: impl FnMut(&v1::FollowRequest) -> Result<Vec<v1::FollowResponse>, Status>
        + Send
        + 'static,
    ) {
        *self.state.follow.lock().expect("follow") = Box::new(follow);
    }

    pub fn on_scan(
        &self,
        scan: impl FnMut(&v1::ScanRequest) -> Result<v1::ScanResponse, Status> + Send + 'static,
    ) {
        *self.state.scan.lock().expect("scan") = Box::new(scan);
    }

    pub fn on_verify(
        &self,
        verify: impl FnMut(&v1::VerifyRequest) -> Result<v1::VerifyResponse, Status> + Send + 'static,
    ) {
        *self.state.verify.lock().expect("verify") = Box::new(verify);
    }

    pub fn seen<T>(&self, read: impl FnOnce(&Seen) -> T) -> T {
        read(&self.state.seen.lock().expect("seen"))
    }

    fn record<T>(&self, write: impl FnOnce(&mut Seen) -> T) -> T {
        write(&mut self.state.seen.lock().expect("seen"))
    }

    fn run_script(&self, request: &stream_item::Kind) -> Reply {
        self.record(|seen| match request {
            stream_item::Kind::Execute(request) => seen.executes.push(request.clone()),
            stream_item::Kind::Read(request) => seen.reads.push(request.clone()),
        });
        (self.state.script.lock().expect("script"))(request)
    }
}

/// A route for namespace "shop" with one shard per entry of `primaries`. Every server has a replica of every shard.
pub fn route(
    epoch: u64,
    primaries: &[usize],
    servers: &[&Fake],
    managers: &[&Fake],
) -> v1::RouteResponse {
    let all: Vec<u64> = (1..=servers.len() as u64).collect();
    let shard = |(index, primary): (usize, &usize)| v1::ShardRoute {
        index: index as u32,
        shard: 100 + index as u64,
        epoch,
        primary: *primary as u64,
        secondaries: all
            .iter()
            .copied()
            .filter(|node| *node != *primary as u64)
            .collect(),
    };
    let node = |(at, fake): (usize, &&Fake)| v1::NodeAddress {
        node: at as u64 + 1,
        address: fake.address.clone(),
        ..Default::default()
    };
    v1::RouteResponse {
        namespace_id: 1,
        namespace: "shop".to_string(),
        revision: epoch,
        shard_count: primaries.len() as u32,
        shards: primaries.iter().enumerate().map(shard).collect(),
        nodes: servers.iter().enumerate().map(node).collect(),
        managers: managers
            .iter()
            .map(|manager| manager.address.clone())
            .collect(),
        transactions: false,
        earlier: Vec::new(),
    }
}

/// Opens namespace "shop" with one shard. The first server is its primary and the client's only endpoint.
pub async fn shop(servers: &[&Fake], settings: Settings) -> Namespace {
    servers[0].route(route(1, &[1], servers, &[]));
    let client = Client::connect_with([&servers[0].address], settings).await;
    client.expect("an address").namespace("shop")
}

/// A response for a request that was applied at this version of epoch 1.
pub fn applied(version: u64) -> stream_answer::Kind {
    let result = v1::OpResult {
        kind: Some(v1::op_result::Kind::Existed(false)),
    };
    stream_answer::Kind::Executed(v1::ExecuteResponse {
        outcome: Some(v1::Outcome {
            status: v1::outcome::Status::Applied.into(),
            results: vec![result],
            ..Default::default()
        }),
        pair: Some(v1::Pair { epoch: 1, version }),
        shard: 100,
        level: v1::Level::Primary.into(),
        primary_node: 1,
        ..Default::default()
    })
}

#[tonic::async_trait]
impl Objects for Fake {
    async fn execute(&self, request: Request<v1::ExecuteRequest>) -> Rpc<v1::ExecuteResponse> {
        match self.run_script(&stream_item::Kind::Execute(request.into_inner())) {
            Reply::Response(stream_answer::Kind::Executed(response)) => Ok(Response::new(response)),
            Reply::Fail(failure) => Err(failure.into()),
            Reply::Break => Err(Status::unknown("the server died")),
            _ => std::future::pending().await,
        }
    }

    type ExecuteStreamStream = ResponseStream<v1::StreamResponse>;

    async fn execute_stream(
        &self,
        request: Request<Streaming<v1::StreamRequest>>,
    ) -> Rpc<Self::ExecuteStreamStream> {
        self.record(|seen| seen.streams += 1);
        let (sender, receiver) = mpsc::channel(64);
        tokio::spawn(respond_to_stream(
            self.clone(),
            request.into_inner(),
            sender,
        ));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn read_many(&self, _: Request<v1::ReadManyRequest>) -> Rpc<v1::ReadManyResponse> {
        Err(Status::unimplemented("not here"))
    }

    /// Counts 7 keys in two calls.
    async fn count(&self, request: Request<v1::CountRequest>) -> Rpc<v1::CountResponse> {
        let (count, page_token) = match request.into_inner().page_token.is_empty() {
            true => (5, "more".into()),
            false => (2, "".into()),
        };
        Ok(Response::new(v1::CountResponse { count, page_token }))
    }

    async fn read(&self, request: Request<v1::ReadRequest>) -> Rpc<v1::ReadResponse> {
        match self.run_script(&stream_item::Kind::Read(request.into_inner())) {
            Reply::Response(stream_answer::Kind::Read(response)) => Ok(Response::new(response)),
            Reply::Fail(failure) => Err(failure.into()),
            _ => std::future::pending().await,
        }
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Rpc<v1::ScanResponse> {
        let request = request.into_inner();
        self.record(|seen| seen.scans.push(request.clone()));
        (self.state.scan.lock().expect("scan"))(&request).map(Response::new)
    }

    async fn verify(&self, request: Request<v1::VerifyRequest>) -> Rpc<v1::VerifyResponse> {
        (self.state.verify.lock().expect("verify"))(request.get_ref()).map(Response::new)
    }

    type WatchStream = ResponseStream<v1::WatchResponse>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Rpc<Self::WatchStream> {
        let request = request.into_inner();
        self.record(|seen| seen.watches.push(request.clone()));
        let messages = (self.state.watch.lock().expect("watch"))(&request)?;
        Ok(Response::new(self.stream_of(messages)))
    }
}

async fn respond_to_stream(
    fake: Fake,
    mut requests: Streaming<v1::StreamRequest>,
    responses: mpsc::Sender<Result<v1::StreamResponse, Status>>,
) {
    let mut held = Vec::new();
    let mut reads = fake.state.reads.subscribe();
    loop {
        // Cannot fail: the sender lives as long as the server.
        let _ = reads.wait_for(|reads| *reads).await;
        let Some(Ok(message)) = requests.next().await else {
            break;
        };
        fake.record(|seen| {
            seen.batches.push(message.items.len());
            seen.in_flight += message.items.len();
            seen.in_flight_max = seen.in_flight_max.max(seen.in_flight);
        });
        let mut ready = Vec::new();
        for item in message.items {
            let Some(request) = item.kind else { continue };
            let tag = item.tag;
            let answer = |kind| v1::StreamAnswer {
                tag,
                kind: Some(kind),
            };
            match fake.run_script(&request) {
                Reply::Response(kind) => ready.push(answer(kind)),
                Reply::Fail(failure) => ready.push(answer(stream_failure(failure))),
                Reply::Silence => {}
                Reply::Break => {
                    let _ = responses
                        .send(Err(Status::unknown("the server died")))
                        .await;
                    return;
                }
                Reply::End => return,
                Reply::HoldUntil(count, kind) => {
                    held.push(answer(kind));
                    if held.len() >= count {
                        ready.append(&mut held);
                    }
                }
            }
        }
        fake.record(|seen| seen.in_flight -= ready.len());
        if !ready.is_empty() {
            let message = v1::StreamResponse { answers: ready };
            let _ = responses.send(Ok(message)).await;
        }
    }
    // Like a real node, keep the response stream open until the client closes it.
    responses.closed().await;
    fake.record(|seen| seen.streams_closed += 1);
}

fn stream_failure(failure: Failure) -> stream_answer::Kind {
    let mut metadata: BTreeMap<_, _> = failure.metadata;
    metadata.insert("applied".to_string(), failure.applied.as_str().to_string());
    stream_answer::Kind::Failure(v1::StreamFailure {
        code: failure.reason.code() as u32,
        reason: failure.reason.to_string(),
        message: failure.message,
        metadata: metadata.into_iter().collect(),
    })
}

#[tonic::async_trait]
impl Naming for Fake {
    async fn route(&self, _: Request<v1::RouteRequest>) -> Rpc<v1::RouteResponse> {
        self.record(|seen| seen.routes += 1);
        if self.state.deleted.load(SeqCst) {
            return Err(Failure::no(Reason::NamespaceUnknown, "deleted").into());
        }
        let route = self.state.route.lock().expect("route").clone();
        route
            .map(Response::new)
            .ok_or_else(|| Status::unavailable("no route yet"))
    }

    type WatchRoutesStream = ResponseStream<v1::RouteResponse>;

    async fn watch_routes(&self, _: Request<v1::RouteRequest>) -> Rpc<Self::WatchRoutesStream> {
        self.record(|seen| seen.route_watches += 1);
        if self.state.deleted.load(SeqCst) {
            return Err(Failure::no(Reason::NamespaceUnknown, "deleted").into());
        }
        let routes = WatchStream::new(self.state.watched.subscribe());
        let ended = self.state.watches_end.clone().notified_owned();
        let routes = routes.filter_map(|route| route.map(Ok));
        let routes = futures::StreamExt::take_until(routes, ended);
        Ok(Response::new(Box::pin(routes)))
    }

    async fn lookup(&self, _: Request<v1::LookupRequest>) -> Rpc<v1::LookupResponse> {
        Err(Status::unimplemented("not here"))
    }

    async fn bind(&self, request: Request<v1::BindRequest>) -> Rpc<v1::BindResponse> {
        let request = request.into_inner();
        self.record(|seen| seen.binds.push(request.clone()));
        let revision = (self.state.bind.lock().expect("bind"))(&request)?;
        Ok(Response::new(v1::BindResponse { revision }))
    }

    async fn unbind(&self, _: Request<v1::UnbindRequest>) -> Rpc<v1::UnbindResponse> {
        Err(Status::unimplemented("not here"))
    }

    async fn list_bindings(
        &self,
        _: Request<v1::ListBindingsRequest>,
    ) -> Rpc<v1::ListBindingsResponse> {
        Err(Status::unimplemented("not here"))
    }

    type WatchStream = ResponseStream<v1::NamingWatchResponse>;

    async fn watch(
        &self,
        _: Request<v1::NamingWatchRequest>,
    ) -> Rpc<<Self as Naming>::WatchStream> {
        Err(Status::unimplemented("not here"))
    }
}

#[tonic::async_trait]
impl RequestLog for Fake {
    type FollowStream = ResponseStream<v1::FollowResponse>;

    async fn list_conflicts(
        &self,
        _: Request<v1::ListConflictsRequest>,
    ) -> Rpc<v1::ListConflictsResponse> {
        Err(Status::unimplemented("not here"))
    }

    async fn get_conflict(
        &self,
        _: Request<v1::GetConflictRequest>,
    ) -> Rpc<v1::GetConflictResponse> {
        Err(Status::unimplemented("not here"))
    }

    async fn follow(&self, request: Request<v1::FollowRequest>) -> Rpc<Self::FollowStream> {
        let request = request.into_inner();
        self.record(|seen| seen.follows.push(request.clone()));
        let messages = (self.state.follow.lock().expect("follow"))(&request)?;
        Ok(Response::new(self.stream_of(messages)))
    }

    async fn get_outcome(&self, _: Request<v1::GetOutcomeRequest>) -> Rpc<v1::GetOutcomeResponse> {
        Err(Status::unimplemented("not here"))
    }

    async fn list_orphans(
        &self,
        _: Request<v1::ListOrphansRequest>,
    ) -> Rpc<v1::ListOrphansResponse> {
        Err(Status::unimplemented("not here"))
    }
}
