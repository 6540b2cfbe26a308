//! The client's end of a stream of watches.

use super::PATIENCE;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::watch_client::WatchClient;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::mvccpb::Event;

pub struct Watcher {
    say: mpsc::Sender<pb::WatchRequest>,
    heard: Streaming<pb::WatchResponse>,
}

impl Watcher {
    /// With its first watch, and the answer to that: etcd says nothing before.
    pub async fn begin(
        server: Channel,
        first: pb::WatchCreateRequest,
    ) -> (Watcher, pb::WatchResponse) {
        let (say, said) = mpsc::channel(128);
        let request_union = Some(RequestUnion::CreateRequest(first));
        say.send(pb::WatchRequest { request_union }).await.unwrap();
        let heard = WatchClient::new(server)
            .watch(ReceiverStream::new(said))
            .await;
        let mut watcher = Watcher {
            say,
            heard: heard.unwrap().into_inner(),
        };
        let created = watcher.next().await;
        assert!(created.created, "{created:?}");
        (watcher, created)
    }

    pub async fn ask(&self, asked: RequestUnion) {
        let request_union = Some(asked);
        self.say
            .send(pb::WatchRequest { request_union })
            .await
            .unwrap();
    }

    pub async fn create(&mut self, asked: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.ask(RequestUnion::CreateRequest(asked)).await;
        let created = self.next().await;
        assert!(created.created, "{created:?}");
        created
    }

    /// All events that are told before the answer to a request for progress, each with its watch.
    pub async fn until_progress(&mut self, revision: i64) -> Vec<(i64, Event)> {
        let mut events = Vec::new();
        loop {
            self.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
                .await;
            let progress = loop {
                let told = self.next().await;
                assert!(!told.canceled, "{told:?}");
                if told.watch_id == -1 {
                    break told;
                }
                events.extend(told.events.into_iter().map(|event| (told.watch_id, event)));
            };
            if progress.header.unwrap().revision >= revision {
                return events;
            }
        }
    }

    pub async fn next(&mut self) -> pb::WatchResponse {
        let next = timeout(PATIENCE, self.heard.message()).await;
        next.expect("something is told")
            .unwrap()
            .expect("the stream goes on")
    }
}

pub fn everything() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        prev_kv: true,
        ..pb::WatchCreateRequest::default()
    }
}
