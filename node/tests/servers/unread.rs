//! Tests calls that share a connection, as behind a proxy. A stalled or cancelled call must not affect the others.

use futures::{Stream, StreamExt, stream};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use understudy_proto::v1::replication_client::ReplicationClient;
use understudy_proto::v1::replication_server::{Replication, ReplicationServer};
use understudy_proto::v1::{DeliverEnd, PeerBatch};
use understudy_runtime::listening::{self, server};
use understudy_runtime::stop::stopper;

/// A service that reads its stream only after `begin` is notified.
#[derive(Clone, Default)]
struct LateReader {
    begin: Arc<Notify>,
    read: Arc<AtomicUsize>,
}

#[tonic::async_trait]
impl Replication for LateReader {
    async fn deliver(
        &self,
        request: Request<Streaming<PeerBatch>>,
    ) -> Result<Response<DeliverEnd>, Status> {
        let mut messages = request.into_inner();
        self.begin.notified().await;
        while messages.message().await?.is_some() {
            self.read.fetch_add(1, SeqCst);
        }
        Ok(Response::new(DeliverEnd {}))
    }
}

/// Starts a server on its own thread, which the test can block.
async fn serve(reader: LateReader) -> (Channel, tokio::runtime::Handle) {
    let (started, start) = oneshot::channel();
    thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let handle = tokio::runtime::Handle::current();
            started.send((address, handle)).unwrap();
            let (_reporter, health) = tonic_health::server::health_reporter();
            let routes = Routes::new(health).add_service(ReplicationServer::new(reader));
            let (_stopper, stop) = stopper();
            listening::serve(server(), routes, listener.into(), 16, stop).await;
        });
    });
    let (address, handle) = start.await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    (endpoint.connect().await.unwrap(), handle)
}

async fn check_health(channel: &Channel) -> Result<(), Status> {
    let mut health = HealthClient::new(channel.clone());
    let response = health.check(HealthCheckRequest::default());
    let response = tokio::time::timeout(Duration::from_secs(20), response).await;
    response.expect("it answers").map(|_| ())
}

/// Sends each message in its own frame.
struct OneByOne<S>(S, bool);

impl<S: Stream + Unpin> Stream for OneByOne<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        self.1 = !self.1;
        if self.1 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.0).poll_next(context)
    }
}

#[tokio::test]
async fn unread_small_messages_block_only_their_own_stream() {
    const MESSAGES: usize = 100_000;
    let reader = LateReader::default();
    let (channel, _) = serve(reader.clone()).await;
    let sent = Arc::new(AtomicUsize::new(0));
    let counts = sent.clone();
    let message = PeerBatch {
        cluster_id: vec![7; 53].into(),
        ..PeerBatch::default()
    };
    let messages = stream::repeat(message).take_while(move |_| {
        let more = counts.fetch_add(1, SeqCst) < MESSAGES;
        std::future::ready(more)
    });
    let mut sender = ReplicationClient::new(channel.clone());
    let messages = OneByOne(Box::pin(messages), false);
    let sending = tokio::spawn(async move { sender.deliver(messages).await.map(|_| ()) });
    // Wait until the sender is blocked.
    let mut before = 0;
    while sent.load(SeqCst) != before || before == 0 {
        before = sent.load(SeqCst);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert!((10_000..MESSAGES).contains(&before), "{before}");
    check_health(&channel)
        .await
        .expect("the connection is open");
    reader.begin.notify_one();
    sending.await.unwrap().expect("all is read in the end");
    assert_eq!(reader.read.load(SeqCst), MESSAGES);
}

#[tokio::test]
async fn mass_cancellation_ends_no_other_call() {
    let (channel, server) = serve(LateReader::default()).await;
    let mut health = HealthClient::new(channel.clone());
    let watch = health.watch(HealthCheckRequest::default()).await;
    let mut watch = watch.unwrap().into_inner();
    watch.message().await.unwrap().expect("what is so now");
    server.spawn(async { thread::sleep(Duration::from_millis(500)) });
    tokio::time::sleep(Duration::from_millis(50)).await;
    let callers = (0..150).map(|_| {
        let channel = channel.clone();
        tokio::spawn(async move { check_health(&channel).await })
    });
    let callers: Vec<_> = callers.collect();
    tokio::time::sleep(Duration::from_millis(100)).await;
    callers.iter().for_each(tokio::task::JoinHandle::abort);
    check_health(&channel)
        .await
        .expect("the next one is answered");
    let more = tokio::time::timeout(Duration::from_millis(100), watch.message()).await;
    assert!(more.is_err(), "the watch goes on: {more:?}");
}
