//! Tests updates that need the consent of subscribers, with a manager and three nodes in this process. The subscribers
//! use plain gRPC, as a program in any language would, and respond as the test directs.

use crate::nodes::{client, create, policy, run};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use understudy_client::{Client, DeclineCause, Declined, Namespace, v1};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::distribution_client::DistributionClient;
use understudy_proto::v1::list_subscribers_response::Subscriber as Listed;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::subscribe_request::{Answer, Begin, Kind as RequestKind, Others, Report};
use understudy_proto::v1::subscribe_response::{Kind, Offer, Settled};
use understudy_proto::v1::{SubscribeRequest, SubscribeResponse};
use understudy_runtime::process::Stopper;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const NAMESPACE: &str = "config";
const HOUR: Duration = Duration::from_secs(3_600);

/// A subscriber that stores nothing, and responds when the test says so.
struct Subscriber {
    id: u8,
    requests: mpsc::Sender<SubscribeRequest>,
    responses: Streaming<SubscribeResponse>,
}

impl Subscriber {
    async fn begin(address: &str, id: u8, scope: &'static str) -> Subscriber {
        let begin = Begin {
            scope: vec![scope.into(), "all/".into()],
            keep_ms: 60_000,
            ..Begin::default()
        };
        Subscriber::begin_as(address, id, begin).await
    }

    async fn begin_as(address: &str, id: u8, begin: Begin) -> Subscriber {
        let (requests, outgoing) = mpsc::channel(4);
        let begin = Begin {
            namespace: NAMESPACE.to_string(),
            subscriber_id: vec![id; 16].into(),
            name: format!("s{id}"),
            ..begin
        };
        let kind = Some(RequestKind::Begin(begin));
        requests.send(SubscribeRequest { kind }).await.unwrap();
        let client = DistributionClient::connect(format!("http://{address}")).await;
        let responses = client
            .unwrap()
            .subscribe(ReceiverStream::new(outgoing))
            .await;
        // The server disconnects a subscriber that is silent for too long.
        let reports = requests.clone();
        tokio::spawn(async move {
            let report = || SubscribeRequest {
                kind: Some(RequestKind::Report(Report::default())),
            };
            while reports.send(report()).await.is_ok() {
                sleep(Duration::from_secs(3)).await;
            }
        });
        let responses = responses.unwrap().into_inner();
        Subscriber {
            id,
            requests,
            responses,
        }
    }

    /// Returns the next message that `select` accepts.
    async fn next<T>(&mut self, what: &str, select: impl Fn(Kind) -> Option<T>) -> T {
        loop {
            let next = timeout(TIMEOUT, self.responses.message()).await;
            let next = next.unwrap_or_else(|_| panic!("s{} hears no {what}", self.id));
            let next = next.unwrap().expect("the stream goes on");
            if let Some(found) = next.kind.and_then(&select) {
                return found;
            }
        }
    }

    async fn offer(&mut self) -> Offer {
        let offer = |kind| match kind {
            Kind::Offer(offer) => Some(offer),
            _ => None,
        };
        self.next("offer", offer).await
    }

    async fn settled(&mut self) -> Settled {
        let settled = |kind| match kind {
            Kind::Settled(settled) => Some(settled),
            _ => None,
        };
        self.next("outcome", settled).await
    }

    async fn answer(&self, offer: &Offer, refusal: Option<&str>) {
        self.answer_for(self.id, offer, refusal).await;
    }

    async fn answer_for(&self, id: u8, offer: &Offer, refusal: Option<&str>) {
        let answer = Answer {
            subscriber_id: vec![id; 16].into(),
            update: offer.update.clone(),
            opened: offer.opened,
            accepted: refusal.is_none(),
            reason: refusal.unwrap_or_default().to_string(),
        };
        self.send(RequestKind::Answer(answer)).await;
    }

    async fn send(&self, message: RequestKind) {
        let kind = Some(message);
        self.requests.send(SubscribeRequest { kind }).await.unwrap();
    }
}

async fn distribution(client: &Client) -> Namespace {
    let policy = v1::NamespacePolicy {
        mode: v1::namespace_policy::Mode::InSync.into(),
        ..policy(1, 3)
    };
    let objects = create(client, NAMESPACE, policy, true).await;
    // This write waits until the primary of the new cluster has the current feature level.
    objects.persist("absent").await.unwrap();
    objects
}

/// Waits until the subscriber list satisfies `holds`.
async fn until(
    objects: &Namespace,
    what: &str,
    holds: impl Fn(&v1::ListSubscribersResponse) -> bool,
) -> v1::ListSubscribersResponse {
    let waiting = async {
        loop {
            // A node may be stopping.
            match objects.subscribers().await {
                Ok(listed) if listed.primary_answered && holds(&listed) => return listed,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let found = timeout(TIMEOUT, waiting).await;
    found.unwrap_or_else(|_| panic!("{what}"))
}

/// Waits until the primary has registered `count` connected subscribers.
async fn wait_registered(objects: &Namespace, count: usize) -> v1::ListSubscribersResponse {
    let known = |one: &&Listed| one.since.is_some() && one.node != 0;
    until(objects, "the primary hears of its subscribers", |listed| {
        listed.subscribers.iter().filter(known).count() == count
    })
    .await
}

fn names(declined: Option<&Declined>) -> (DeclineCause, Vec<(String, String)>) {
    let declined = declined.expect("it was declined");
    let subscribers = declined.subscribers.iter();
    let names = subscribers.map(|one| (one.name.clone(), one.reason.clone()));
    (declined.cause, names.collect())
}

/// Sends a put to a node that forwards it, and returns the reason if it is refused.
async fn refused(address: &str, client: &Client, key: &'static str) -> Option<Reason> {
    let put = v1::op::Put {
        key: key.into(),
        value: "v".into(),
    };
    let id = client.session().next_request_id();
    let request = v1::ExecuteRequest {
        request_id: Some(understudy_wire::request_id(id)),
        namespace: NAMESPACE.to_string(),
        ops: vec![v1::Op {
            kind: Some(v1::op::Kind::Put(put)),
        }],
        ..v1::ExecuteRequest::default()
    };
    let node = ObjectsClient::connect(format!("http://{address}")).await;
    let answer = node.unwrap().execute(request).await;
    let status = answer.err()?;
    Some(Failure::from_status(&status).expect("it is ours").reason)
}

#[tokio::test(flavor = "multi_thread")]
async fn update_takes_effect_when_all_affected_subscribers_accept() {
    run(async |servers, _| check_consent_outcomes(servers).await).await;
}

async fn check_consent_outcomes(servers: &[String; 4]) {
    let client = client(servers).await;
    let objects = distribution(&client).await;
    objects.put("all/x", "old").await.unwrap();
    let mut first = Subscriber::begin(&servers[1], 1, "a/").await;
    let mut second = Subscriber::begin(&servers[2], 2, "b/").await;
    wait_registered(&objects, 2).await;

    // All accept. A retry waits with the first attempt.
    let id = client.session().next_request_id();
    let put = || {
        let put = objects.put("all/x", "new").put("all/y", "too");
        put.consent(HOUR).request_id(id)
    };
    let (once, again) = (tokio::spawn(put().send()), tokio::spawn(put().send()));
    let offers = [first.offer().await, second.offer().await];
    assert_eq!(offers[0].objects.len(), 2);
    assert_eq!(offers[0].objects[0].pair, None, "it was not written yet");
    let read = objects.get("all/x").await.unwrap().unwrap();
    assert_eq!(read.value().unwrap(), "old");
    let open = wait_registered(&objects, 2).await.open;
    assert_eq!((open.len(), open[0].asked, open[0].accepted), (1, 2, 0));
    let explained = objects.outcome(id).look_only().explain().await.unwrap();
    let waits = explained.open.expect("it is told as open");
    assert_eq!(waits.missing.len(), 2);

    // Writes in the scope of a subscriber whose consent is pending wait, and other writes do not.
    assert_eq!(
        refused(&servers[3], &client, "a/1").await,
        Some(Reason::AwaitsConsent)
    );
    assert_eq!(refused(&servers[3], &client, "c/1").await, None);
    let waiting = tokio::spawn(objects.put("a/1", "v").send());
    first.answer(&offers[0], None).await;
    second.answer(&offers[1], None).await;
    let written = once.await.unwrap().unwrap();
    assert!(written.applied());
    assert_eq!(written.results().len(), 2, "one for each operation");
    let repeated = again.await.unwrap().unwrap();
    assert_eq!(
        (repeated.pair, repeated.results()),
        (written.pair, written.results())
    );
    assert_ne!(repeated.duplicate, written.duplicate);
    for subscriber in [&mut first, &mut second] {
        let settled = subscriber.settled().await;
        assert!(settled.taken, "it has it already");
        let through = settled.through.unwrap();
        assert_eq!(through.version, written.pair.version.0);
    }
    assert!(waiting.await.unwrap().unwrap().applied());

    // One subscriber declines, and the publisher gets the reason.
    let put = tokio::spawn(objects.put("all/x", "newer").consent(HOUR).send());
    let (accepts, refuses) = (first.offer().await, second.offer().await);
    first.answer(&accepts, None).await;
    second.answer(&refuses, Some("no such port")).await;
    let written = put.await.unwrap().unwrap();
    let no_such_port = ("s2".to_string(), "no such port".to_string());
    let expected = (DeclineCause::Refused, vec![no_such_port]);
    assert_eq!(names(written.declined.as_ref()), expected);
    assert!(!first.settled().await.taken && !second.settled().await.taken);

    // No subscriber responds in time.
    let put = objects.put("a/1", "w").consent(Duration::from_millis(300));
    let written = put.await.unwrap();
    let silent = vec![("s1".to_string(), String::new())];
    assert_eq!(
        names(written.declined.as_ref()),
        (DeclineCause::TimeOver, silent)
    );
    first.offer().await;

    // The update is cancelled. After that, one acceptance is enough if the publisher requests `consent_willing`.
    let id = client.session().next_request_id();
    let put = objects.put("b/1", "w").consent(HOUR).request_id(id);
    let put = tokio::spawn(put.send());
    second.offer().await;
    objects.cancel(id).await.unwrap();
    let written = put.await.unwrap().unwrap();
    assert_eq!(
        names(written.declined.as_ref()),
        (DeclineCause::Cancelled, vec![])
    );
    let put = objects
        .put("all/x", "newest")
        .consent(HOUR)
        .consent_willing();
    let put = tokio::spawn(put.send());
    let offers = [first.offer().await, second.offer().await];
    first.answer(&offers[0], Some("not here")).await;
    second.answer(&offers[1], None).await;
    let written = put.await.unwrap().unwrap();
    assert!(written.applied() && written.declined.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_cannot_consent_for_a_subscriber_with_a_wider_scope() {
    run(async |servers, _| {
        check_partial_relay(servers).await;
    })
    .await;
}

async fn check_partial_relay(servers: &[String; 4]) {
    let client = client(servers).await;
    let objects = distribution(&client).await;
    objects.put("all/x", "old").await.unwrap();
    let mut first = Subscriber::begin(&servers[1], 1, "a/").await;
    wait_registered(&objects, 1).await;
    let relay = Begin {
        scope: vec!["all/".into()],
        relay: true,
        ..Begin::default()
    };
    let mut relay = Subscriber::begin_as(&servers[2], 9, relay).await;
    let behind = |id: u8| Listed {
        subscriber_id: vec![id; 16].into(),
        name: format!("behind {id}"),
        scope: vec!["all/".into()],
        keep_ms: 60_000,
        ..Listed::default()
    };
    // The first subscriber's scope is wider than the relay's.
    let others = Others {
        changed: vec![behind(1), behind(2)],
        ..Others::default()
    };
    relay.send(RequestKind::Others(others)).await;
    wait_registered(&objects, 3).await;
    let put = tokio::spawn(objects.put("all/x", "new").consent(HOUR).send());
    let (own, relayed) = (first.offer().await, relay.offer().await);
    relay.answer_for(1, &relayed, None).await;
    relay.answer_for(2, &relayed, None).await;
    let others = Others {
        left: vec![vec![1; 16].into()],
        ..Others::default()
    };
    relay.send(RequestKind::Others(others)).await;
    let has_acceptance =
        |listed: &v1::ListSubscribersResponse| listed.open.iter().any(|open| open.accepted == 1);
    let listed = until(&objects, "the primary hears the answer", has_acceptance).await;
    assert_eq!((listed.open[0].asked, listed.open[0].missing.len()), (2, 1));
    assert_eq!(listed.open[0].missing[0].name, "s1");
    first.answer(&own, Some("no such port")).await;
    let written = put.await.unwrap().unwrap();
    let no_such_port = ("s1".to_string(), "no such port".to_string());
    let expected = (DeclineCause::Refused, vec![no_such_port]);
    assert_eq!(names(written.declined.as_ref()), expected);

    // The subscriber's consent is still required.
    let put = tokio::spawn(objects.put("a/1", "new").consent(HOUR).send());
    let offer = first.offer().await;
    first.answer(&offer, None).await;
    assert!(put.await.unwrap().unwrap().applied());
}

#[tokio::test(flavor = "multi_thread")]
async fn new_primary_continues_an_open_update() {
    run(async |servers, stoppers| {
        the_primary_stops(servers, stoppers).await;
    })
    .await;
}

async fn the_primary_stops(servers: &[String; 4], stoppers: &[Stopper; 4]) {
    let client = client(servers).await;
    let objects = distribution(&client).await;
    let before = objects.put("all/x", "old").await.unwrap();
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let primary = nodes.iter().find(|node| node.node == before.primary.0);
    let address = &primary.expect("it is listed").inside_address;
    let at = servers.iter().position(|server| server == address);
    let at = at.expect("it is one of them");
    let others: Vec<&String> = (1..4).filter(|n| *n != at).map(|n| &servers[n]).collect();
    let mut first = Subscriber::begin(others[0], 1, "a/").await;
    let mut second = Subscriber::begin(others[1], 2, "b/").await;
    wait_registered(&objects, 2).await;

    let put = objects.put("all/x", "new").consent(HOUR);
    let put = tokio::spawn(put.send());
    let offers = [first.offer().await, second.offer().await];
    first.answer(&offers[0], None).await;
    let has_acceptance =
        |listed: &v1::ListSubscribersResponse| listed.open.iter().any(|open| open.accepted == 1);
    until(&objects, "the primary hears the answer", has_acceptance).await;
    stoppers[at].stop();
    // The first acceptance reaches the next primary without being sent again by the subscriber.
    let elsewhere = |listed: &v1::ListSubscribersResponse| {
        has_acceptance(listed)
            && listed
                .newest
                .is_some_and(|newest| newest.epoch > before.pair.epoch.0)
    };
    until(&objects, "another primary goes on", elsewhere).await;
    second.answer(&offers[1], None).await;
    let written = put.await.unwrap().unwrap();
    assert!(written.applied() && written.pair.epoch > before.pair.epoch);
    assert!(first.settled().await.taken && second.settled().await.taken);
}
