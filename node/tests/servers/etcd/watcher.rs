//! The client's end of a watch stream.

use super::TIMEOUT;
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
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watcher {
    /// Opens the stream with its first watch, and returns that watch's response. etcd sends nothing before it.
    pub async fn begin(
        server: Channel,
        first: pb::WatchCreateRequest,
    ) -> (Watcher, pb::WatchResponse) {
        let (requests, outgoing) = mpsc::channel(128);
        let request_union = Some(RequestUnion::CreateRequest(first));
        requests
            .send(pb::WatchRequest { request_union })
            .await
            .unwrap();
        let responses = WatchClient::new(server)
            .max_decoding_message_size(usize::MAX)
            .watch(ReceiverStream::new(outgoing))
            .await;
        let mut watcher = Watcher {
            requests,
            responses: responses.unwrap().into_inner(),
        };
        let created = watcher.next().await;
        assert!(created.created, "{created:?}");
        (watcher, created)
    }

    pub async fn send(&self, request: RequestUnion) {
        let request_union = Some(request);
        self.requests
            .send(pb::WatchRequest { request_union })
            .await
            .unwrap();
    }

    pub async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send(RequestUnion::CreateRequest(request)).await;
        let created = self.next().await;
        assert!(created.created, "{created:?}");
        created
    }

    /// Returns all events, each with its watch id, up to a progress response with at least `revision`.
    pub async fn until_progress(&mut self, revision: i64) -> Vec<(i64, Event)> {
        let mut events = Vec::new();
        loop {
            self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
                .await;
            let progress = loop {
                let response = self.next().await;
                assert!(!response.canceled, "{response:?}");
                if response.watch_id == -1 {
                    break response;
                }
                events.extend(
                    response
                        .events
                        .into_iter()
                        .map(|event| (response.watch_id, event)),
                );
            };
            if progress.header.unwrap().revision >= revision {
                return events;
            }
        }
    }

    pub async fn next(&mut self) -> pb::WatchResponse {
        let next = timeout(TIMEOUT, self.responses.message()).await;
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
