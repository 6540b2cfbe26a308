//! Tests relays in the test's own process. They follow a fake server that keeps a distribution in memory, and exchanges
//! the same messages as a node.

use bytes::Bytes;
use futures::future::{BoxFuture, pending, ready};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use understudy_client::{Subscriber, Subscription};
use understudy_devcluster::local_cluster::free_ports;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::large_file::{FileHash, LargeFile};
use understudy_proto::scope::Scope;
use understudy_proto::v1::distribution_client::DistributionClient;
use understudy_proto::v1::distribution_server::{Distribution, DistributionServer};
use understudy_proto::v1::list_subscribers_response::Subscriber as Listed;
use understudy_proto::v1::subscribe_request::{Answer, Begin, Has, Kind as RequestKind, Report};
use understudy_proto::v1::subscribe_response::{Begun, Kind as Heard, Update};
use understudy_proto::v1::{self, SubscribeRequest};
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence};
use understudy_runtime::admin::Admin;
use understudy_runtime::config::RelayConfig;
use understudy_runtime::listening::{Listener, serve, server};
use understudy_runtime::process::{RoleError, Stopper, stopper};
use understudy_server::distribution::{
    Advance, CatchUpItem, Change, Decided, Feed, FreshUpTo, Offer, Role, Source, SubscribeOut,
    SubscriberState, SubscriberStream, begin,
};
use understudy_server::relay::{self, Resources};

const LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const KEY: &str = "all/motd";

/// The fake server. It has the distribution `config`, whose changes the test makes.
#[derive(Clone)]
struct Origin {
    feed: Arc<Feed>,
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Default)]
struct State {
    at: u64,
    objects: BTreeMap<Bytes, v1::Object>,
}

struct Serving {
    port: u16,
    stopper: Stopper,
    task: JoinHandle<()>,
}

fn at(version: u64) -> LogPosition {
    LogPosition::new(1, version)
}

fn position(version: u64) -> Option<v1::Pair> {
    Some(v1::Pair { epoch: 1, version })
}

fn object(value: &str, version: Option<u64>) -> v1::Object {
    let kind = Some(v1::value::Kind::Data(value.to_string().into()));
    v1::Object {
        key: KEY.into(),
        pair: version.and_then(position),
        components: vec![v1::Component {
            value: Some(v1::Value { kind }),
            pair: version.and_then(position),
            ..v1::Component::default()
        }],
        ..v1::Object::default()
    }
}

fn request(sequence: u64) -> RequestId {
    RequestId {
        client: ClientId(7),
        sequence: Sequence(sequence),
    }
}

impl Origin {
    fn new(state: State) -> Origin {
        let origin = Origin {
            feed: Arc::default(),
            state: Arc::new(Mutex::new(state)),
        };
        origin.set_position(origin.state().at);
        origin
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn set_position(&self, version: u64) {
        self.feed.set_freshness(FreshUpTo {
            at: at(version),
            fresh: Some(Instant::now()),
        });
    }

    /// Appends a record to the log: a write, an open update or its outcome.
    fn record(&self, value: Option<&str>, opened: Option<Offer>, decided: Option<Decided>) -> u64 {
        let version = {
            let mut state = self.state();
            state.at += 1;
            let version = state.at;
            if let Some(value) = value {
                let object = object(value, Some(version));
                state.objects.insert(KEY.into(), object);
            }
            version
        };
        let change = value.map(|value| Change {
            key: KEY.into(),
            first: at(version),
            last: at(version),
            object: Some(object(value, Some(version))),
        });
        self.set_position(version);
        self.feed.advance(Advance {
            from: at(version - 1),
            to: at(version),
            epoch_starts: vec![at(1)],
            changes: Some(change.into_iter().collect()),
            opened: opened.into_iter().map(Arc::new).collect(),
            decided: decided.into_iter().collect(),
        });
        version
    }

    fn put(&self, value: &str) {
        self.record(Some(value), None, None);
    }

    /// Opens an update, and returns the version of its record.
    fn offer(&self, sequence: u64, value: &str) -> u64 {
        let opened = self.state().at + 1;
        let objects = vec![(KEY.into(), Some(object(value, None)))];
        let offer = Offer::new((request(sequence), at(opened)), LIMIT, objects);
        self.record(None, Some(offer), None)
    }

    fn decide(&self, sequence: u64, opened: u64, applied: Option<&str>) {
        let decided = Decided {
            update: request(sequence),
            opened: at(opened),
            at: at(self.state().at + 1),
            applied: applied.is_some(),
        };
        self.record(applied, None, Some(decided));
    }

    /// Waits for a subscriber's response to that update. Returns the subscriber's name, and its reason if it refuses.
    async fn answer(&self, sequence: u64) -> (String, Option<String>) {
        loop {
            let answers = self.feed.answers(100).await;
            let mut answers = answers.into_iter().map(|reply| reply.answer);
            let found = answers.find(|it| it.update == request(sequence));
            if let Some(answer) = found {
                let id = answer.subscriber.to_bytes();
                let (listed, _) = self.feed.list();
                let from = listed.iter().find(|each| each.subscriber_id[..] == id);
                return (from.unwrap().name.clone(), answer.refusal);
            }
        }
    }

    async fn until_listed(&self, predicate: impl Fn(&Listed) -> bool) -> Listed {
        loop {
            let (listed, _) = self.feed.list();
            if let Some(found) = listed.into_iter().find(&predicate) {
                return found;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn serve(&self, port: u16) -> Serving {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let routes = Routes::new(DistributionServer::new(self.clone()));
        let (stopper, stop) = stopper();
        let task = tokio::spawn(async move {
            serve(server(), routes, Listener::from(listener), 64, stop).await;
        });
        Serving {
            port,
            stopper,
            task,
        }
    }

    async fn end(&self, serving: Serving) {
        let why = "the server is stopping; ask another";
        self.feed.end(Failure::no(Reason::Stopping, why));
        serving.stopper.stop();
        // Abort the task, so that open connections do not keep the port.
        serving.task.abort();
        let _ = serving.task.await;
    }
}

impl Source for Origin {
    fn catch_up(
        &self,
        scope: &Scope,
        _has: Option<&SubscriberState>,
    ) -> mpsc::Receiver<Result<CatchUpItem, Failure>> {
        let state = self.state().clone();
        let objects = state.objects.into_values();
        let update = Update {
            through: position(state.at),
            objects: objects.filter(|object| scope.holds(&object.key)).collect(),
            whole: true,
            ..Update::default()
        };
        let offers = self.feed.offers();
        let waiting = offers.iter().map(|it| (it.update, it.opened)).collect();
        let (sender, receiver) = mpsc::channel(1);
        sender
            .try_send(Ok(CatchUpItem::Last(update, waiting)))
            .unwrap();
        receiver
    }

    fn file(
        &self,
        _key: &Bytes,
        _hash: FileHash,
    ) -> BoxFuture<'static, Result<Option<LargeFile>, Failure>> {
        Box::pin(ready(Ok(None)))
    }

    fn file_part(
        &self,
        _hash: FileHash,
        _number: u32,
    ) -> BoxFuture<'static, Result<Option<Bytes>, Failure>> {
        Box::pin(ready(Ok(None)))
    }
}

#[tonic::async_trait]
impl Distribution for Origin {
    type SubscribeStream = SubscribeOut;

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let (_, begin, requests) = begin::receive(request).await?;
        let begun = Begun {
            cluster_id: vec![3; 16].into(),
            namespace_id: 9,
            takes_moves: true,
            ..Begun::default()
        };
        let subscriber = SubscriberStream {
            source: Arc::new(self.clone()),
            role: Role::from_begin(&begin),
            scope: Scope::new(begin.scope.clone())?,
            membership: self.feed.add(begin::to_entry(begin, None))?,
            permits: Arc::new(Semaphore::new(1)),
            held: None,
        };
        Ok(Response::new(subscriber.start(begun, requests, pending())))
    }

    async fn list_subscribers(
        &self,
        _: Request<v1::ListSubscribersRequest>,
    ) -> Result<Response<v1::ListSubscribersResponse>, Status> {
        Err(Status::unimplemented("nobody asks"))
    }

    async fn tell(
        &self,
        _: Request<v1::TellRequest>,
    ) -> Result<Response<v1::TellResponse>, Status> {
        Err(Status::unimplemented("nobody asks"))
    }
}

struct Relay {
    port: u16,
    admin: Admin,
    stopper: Stopper,
    running: JoinHandle<Result<(), RoleError>>,
}

impl Relay {
    async fn start(dir: &Path, name: &str, port: u16, follow: &[u16]) -> Relay {
        Relay::start_with_scope(dir, name, port, follow, &[]).await
    }

    async fn start_with_scope(
        dir: &Path,
        name: &str,
        port: u16,
        follow: &[u16],
        scope: &[&str],
    ) -> Relay {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let bound = listener.local_addr().unwrap();
        let follow = follow.iter().map(|port| format!("127.0.0.1:{port}"));
        let config = RelayConfig {
            name: name.to_string(),
            data_dir: dir.join(name),
            namespace: "config".to_string(),
            follow: follow.collect(),
            scope: scope.iter().map(|prefix| prefix.to_string()).collect(),
            ..RelayConfig::default()
        };
        assert_eq!(config.validate(), []);
        let (stopper, stop) = stopper();
        let admin = Admin::default();
        let started = Resources {
            public: Listener::from(listener),
            tls: None,
            bound,
            stop,
            connections_max: 64,
            admin: admin.clone(),
        };
        Relay {
            port: bound.port(),
            admin,
            stopper,
            running: tokio::spawn(relay::run(config, started)),
        }
    }

    async fn end(self) {
        self.stopper.stop();
        self.running.await.unwrap().unwrap();
    }

    async fn until_at(&self, version: u64) {
        while self.admin.status()["through"]["version"] != version {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the first update for a subscriber of `prefix` that has the state at version `has`.
    async fn first_update(&self, prefix: &'static str, has: Option<u64>) -> Result<Update, Status> {
        let begin = Begin {
            namespace: "config".to_string(),
            subscriber_id: vec![5; 16].into(),
            scope: vec![prefix.into()],
            has: has.map(|version| Has {
                cluster_id: vec![3; 16].into(),
                namespace_id: 9,
                at: position(version),
                scope: vec![prefix.into()],
            }),
            ..Begin::default()
        };
        let (requests, stream) = mpsc::channel(1);
        let kind = Some(RequestKind::Begin(begin));
        requests.send(SubscribeRequest { kind }).await.unwrap();
        let address = format!("http://127.0.0.1:{}", self.port);
        let mut client = DistributionClient::connect(address).await.unwrap();
        let responses = client.subscribe(ReceiverStream::new(stream)).await?;
        let mut responses = responses.into_inner();
        loop {
            if let Some(Heard::Update(update)) = responses.message().await?.unwrap().kind {
                return Ok(update);
            }
        }
    }

    /// Waits until the relay's conditions mention `why`, the reason that it gets no updates.
    async fn until_it_reports(&self, why: &str) {
        while !self.admin.status()["conditions"].to_string().contains(why) {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns a directory for relays, and an origin that serves the value `one`.
async fn set_up() -> (tempfile::TempDir, Origin, Serving) {
    let origin = Origin::new(State::default());
    origin.put("one");
    let serving = origin.serve(0).await;
    (tempfile::tempdir().unwrap(), origin, serving)
}

/// Returns a subscription that refuses the value `bad`.
fn subscription(port: u16, name: &str) -> Subscription {
    let subscription = Subscription::to("config", [format!("127.0.0.1:{port}")]);
    subscription
        .scope(["all/"])
        .name(name)
        .check(|next| match next.parse::<String>("motd") {
            Ok(value) if value == "bad" => Err("that is bad".to_string()),
            _ => Ok(()),
        })
}

/// Starts a subscriber, and waits until it has `value`.
async fn subscribed(port: u16, name: &str, value: &str) -> Subscriber {
    let subscriber = subscription(port, name).start().await.unwrap();
    until(&subscriber, value).await;
    subscriber
}

async fn until(subscriber: &Subscriber, value: &str) {
    while subscriber.parse::<String>("motd").unwrap() != value {
        subscriber.changed().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_chain_forwards_states_and_consent_and_serves_alone() {
    let test = async {
        let (dir, origin, serving) = set_up().await;
        let near = Relay::start(dir.path(), "near", 0, &[serving.port]).await;
        let far = Relay::start(dir.path(), "far", 0, &[near.port]).await;
        let web = subscribed(far.port, "web", "one").await;
        origin.put("two");
        until(&web, "two").await;

        // The origin needs the subscriber's own consent. No relay consents in its place.
        let listed = origin.until_listed(|each| each.name == "web").await;
        let relay = origin.until_listed(|each| each.name == "far").await;
        assert_eq!(listed.relay_id, relay.subscriber_id);
        assert!(listed.keep_ms > 0 && relay.relay && relay.keep_ms == 0);
        let opened = origin.offer(1, "three");
        assert_eq!(origin.answer(1).await, ("web".to_string(), None));
        assert_eq!(web.parse::<String>("motd").unwrap(), "two", "it is open");
        origin.decide(1, opened, Some("three"));
        until(&web, "three").await;
        let opened = origin.offer(2, "bad");
        let refused = ("web".to_string(), Some("that is bad".to_string()));
        assert_eq!(origin.answer(2).await, refused);
        origin.decide(2, opened, None);

        // Only the relays are left, and then they restart.
        let (port, state) = (serving.port, origin.state().clone());
        origin.end(serving).await;
        let new = subscribed(far.port, "new", "three").await;
        let ports = (near.port, far.port);
        far.end().await;
        near.end().await;
        let near = Relay::start(dir.path(), "near", ports.0, &[port]).await;
        let far = Relay::start(dir.path(), "far", ports.1, &[ports.0]).await;
        let alone = subscribed(far.port, "alone", "three").await;

        let origin = Origin::new(state);
        let serving = origin.serve(port).await;
        origin.put("four");
        for subscriber in [&web, &new, &alone] {
            until(subscriber, "four").await;
        }
        far.end().await;
        near.end().await;
        origin.end(serving).await;
    };
    timeout(LIMIT, test).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_refuses_to_follow_in_a_cycle() {
    let test = async {
        let (dir, origin, serving) = set_up().await;
        let second = free_ports(1).unwrap()[0].public;
        let one = Relay::start(dir.path(), "one", 0, &[serving.port, second]).await;
        let other = Relay::start(dir.path(), "other", second, &[one.port]).await;
        let _web = subscribed(other.port, "web", "one").await;
        // The first relay looks for another server, and finds the second, whose state comes from the first.
        origin.end(serving).await;
        one.until_it_reports("comes through this relay itself")
            .await;
        other.end().await;
        one.end().await;
    };
    timeout(LIMIT, test).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn departure_during_a_relay_partition_is_reported_later() {
    let test = async {
        let (dir, origin, serving) = set_up().await;
        let relay = Relay::start(dir.path(), "relay", 0, &[serving.port]).await;
        let web = subscribed(relay.port, "web", "one").await;
        let id = origin.until_listed(|each| each.name == "web").await;
        let (port, state) = (serving.port, origin.state().clone());
        origin.end(serving).await;
        relay.until_it_reports("feed").await;
        web.leave().await;

        let origin = Origin::new(state);
        let serving = origin.serve(port).await;
        let left = loop {
            if let Some(left) = origin.feed.departures().pop() {
                break left;
            }
            sleep(POLL_INTERVAL).await;
        };
        assert_eq!(left.id.to_bytes()[..], id.subscriber_id);
        assert!(left.relay.is_some());
        relay.end().await;
        origin.end(serving).await;
    };
    timeout(LIMIT, test).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn acceptance_survives_a_departure_during_a_relay_partition() {
    let test = async {
        let (dir, origin, serving) = set_up().await;
        let relay = Relay::start(dir.path(), "relay", 0, &[serving.port]).await;
        let first = subscription(relay.port, "first").without_consent();
        until(&first.start().await.unwrap(), "one").await;
        let (sender, outgoing) = mpsc::channel(4);
        let send = async |kind| {
            let request = SubscribeRequest { kind: Some(kind) };
            sender.send(request).await.unwrap();
        };
        let id = Bytes::from(vec![5; 16]);
        send(RequestKind::Begin(Begin {
            namespace: "config".to_string(),
            subscriber_id: id.clone(),
            scope: vec!["all/".into()],
            keep_ms: 60_000,
            ..Begin::default()
        }))
        .await;
        let address = format!("http://127.0.0.1:{}", relay.port);
        let mut client = DistributionClient::connect(address).await.unwrap();
        let responses = client.subscribe(ReceiverStream::new(outgoing)).await;
        let mut responses = responses.unwrap().into_inner();
        let state = origin.state().clone();
        let opened = origin.offer(1, "two");
        let offer = loop {
            if let Some(Heard::Offer(offer)) = responses.message().await.unwrap().unwrap().kind {
                break offer;
            }
        };
        let port = serving.port;
        origin.end(serving).await;
        relay.until_it_reports("feed").await;
        send(RequestKind::Answer(Answer {
            update: offer.update,
            opened: offer.opened,
            accepted: true,
            ..Answer::default()
        }))
        .await;
        send(RequestKind::Report(Report {
            leaves: true,
            ..Report::default()
        }))
        .await;
        while !matches!(
            responses.message().await.unwrap().unwrap().kind,
            Some(Heard::Standing(_))
        ) {}
        drop(responses);

        // The restarted origin has the same open update.
        let origin = Origin::new(state);
        assert_eq!(origin.offer(1, "two"), opened);
        let serving = origin.serve(port).await;
        let answer = origin.feed.answers(1).await.remove(0).answer;
        assert_eq!(answer.subscriber.to_bytes()[..], id);
        assert_eq!((answer.update, answer.refusal), (request(1), None));
        while origin.feed.departures().is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        relay.end().await;
        origin.end(serving).await;
    };
    timeout(LIMIT, test).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_at_a_state_that_the_relay_missed_gets_the_full_key_list() {
    let test = async {
        let (dir, origin, serving) = set_up().await;
        let relay = Relay::start(dir.path(), "relay", 0, &[serving.port]).await;
        relay.until_at(1).await;
        relay.end().await;
        // The relay cannot know which keys the state at 2 had.
        origin.put("two");
        origin.put("three");
        let relay = Relay::start(dir.path(), "relay", 0, &[serving.port]).await;
        relay.until_at(3).await;
        for (has, is_full) in [(1, false), (2, true), (3, false)] {
            let update = relay.first_update("all/", Some(has)).await.unwrap();
            assert_eq!(
                (update.through, update.whole),
                (position(3), is_full),
                "{has}"
            );
        }
        relay.end().await;
        origin.end(serving).await;
    };
    timeout(LIMIT, test).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_with_a_wider_scope_serves_the_added_keys_only_once_it_has_them() {
    let test = async {
        let (dir, origin, serving) = set_up().await;
        let (follow, state) = ([serving.port], origin.state().clone());
        let start = |scope| Relay::start_with_scope(dir.path(), "relay", 0, &follow, scope);
        let relay = start(&["web/"]).await;
        relay.until_at(1).await;
        relay.end().await;
        origin.end(serving).await;

        let relay = start(&["web/", "all/"]).await;
        relay.until_at(1).await;
        relay.first_update("web/", None).await.unwrap();
        let refused = relay.first_update("all/", None).await.unwrap_err();
        assert!(refused.message().contains("scope was changed"), "{refused}");
        let origin = Origin::new(state);
        let serving = origin.serve(follow[0]).await;
        let _web = subscribed(relay.port, "web", "one").await;
        relay.end().await;
        origin.end(serving).await;
    };
    timeout(LIMIT, test).await.unwrap();
}
