//! A subscriber that is stopped before it has a valid state must deregister, and must not refuse an update that it has
//! not checked. An *open update* is a write that waits for the subscribers' consent. To *leave* is to deregister.
#![cfg(feature = "subscriber")]

use std::pin::Pin;
use std::sync::Mutex;
// `plain` is the blocking channel, for the synchronous check callback.
use std::sync::mpsc as plain;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use understudy_client::Subscription;
use understudy_client::v1::distribution_server::{Distribution, DistributionServer};
use understudy_client::v1::subscribe_request::{Answer, Kind as RequestKind};
use understudy_client::v1::subscribe_response::{Begun, Kind, Offer, Standing, Update};
use understudy_client::v1::{self, SubscribeRequest, SubscribeResponse};

const LIMIT: Duration = Duration::from_secs(60);

/// A server that sends a state and an open update, and collects one subscriber's answers until it leaves.
struct FakeDistribution(Mutex<Option<oneshot::Sender<Vec<Answer>>>>);

type Messages = Pin<Box<dyn Stream<Item = Result<SubscribeResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Distribution for FakeDistribution {
    type SubscribeStream = Messages;

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeRequest>>,
    ) -> Result<Response<Messages>, Status> {
        let (out, messages) = mpsc::channel(9);
        let at = |version| Some(v1::Pair { epoch: 1, version });
        let object = |version| v1::Object {
            key: "a".into(),
            pair: at(version),
            ..Default::default()
        };
        // `Begun` accepts the stream. `Update` is a full (`whole`) state at the log position `through`. `Offer` is an
        // open update, with `left_ms` remaining until its deadline.
        let begun = Begun {
            cluster_id: vec![3; 16].into(),
            namespace_id: 9,
            ..Begun::default()
        };
        let update = Update {
            through: at(1),
            objects: vec![object(1)],
            whole: true,
            ..Update::default()
        };
        let offer = Offer {
            update: Some(v1::RequestId {
                client_id: vec![7; 16].into(),
                sequence: 1,
            }),
            opened: at(2),
            left_ms: 600_000,
            objects: vec![object(2)],
            ..Offer::default()
        };
        let message = |kind| SubscribeResponse { kind: Some(kind) };
        for kind in [Kind::Begun(begun), Kind::Update(update), Kind::Offer(offer)] {
            out.try_send(Ok(message(kind))).expect("there is room");
        }
        // `left` passes the collected answers to the test when the subscriber leaves.
        let left = self.0.lock().unwrap().take();
        tokio::spawn(async move {
            let (mut requests, mut answers) = (request.into_inner(), Vec::new());
            while let Some(Ok(SubscribeRequest { kind: Some(kind) })) = requests.next().await {
                let report = match kind {
                    RequestKind::Report(report) => report,
                    RequestKind::Answer(answer) => {
                        answers.push(answer);
                        continue;
                    }
                    _ => continue,
                };
                // `Standing` is the response to a report: all changes up to `through` have been sent.
                let standing = Standing {
                    tag: report.tag,
                    through: at(1),
                    age_ms: Some(0),
                };
                let _ = out.send(Ok(message(Kind::Standing(standing)))).await;
                if report.leaves {
                    // The subscriber opens only one stream, and the test still holds the receiver.
                    let left = left.expect("it comes once");
                    left.send(answers).expect("somebody waits");
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(messages))))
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

#[tokio::test]
async fn subscriber_stopped_before_its_first_state_leaves_without_refusing() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // The server sends on `leave` when the subscriber deregisters, and the test receives on `left`.
    let (leave, left) = oneshot::channel();
    let server = DistributionServer::new(FakeDistribution(Mutex::new(Some(leave))));
    let server = Server::builder().add_service(server);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    // The subscriber rejects the state, and is stopped while it checks the update: the check sends on `check_started`,
    // whose receiver is the stop signal, and then blocks until `release` is dropped.
    let (check_started, stop) = oneshot::channel();
    let (release, released) = plain::channel::<()>();
    let check_started = Mutex::new(Some(check_started));
    let subscription = Subscription::to("config", [address]).check(move |next| {
        if next.is_open() {
            if let Some(check_started) = check_started.lock().unwrap().take() {
                let _ = check_started.send(());
            }
            let _ = released.recv();
        }
        Err("it is not what this application wants")
    });
    let started = subscription.start_until(|_| {}, stop);
    // The start must return without a state, and the subscriber must deregister without having voted on the update.
    let started = timeout(LIMIT, started).await.expect("it ends").unwrap();
    assert!(started.is_none());
    let responses = timeout(LIMIT, left).await.expect("it says so").unwrap();
    assert_eq!(responses, [], "it said nothing of the update yet");
    drop(release);
}
