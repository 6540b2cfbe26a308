//! Begins streams, for clients and for the node's other services, and ends them with their readers or the node.

use super::stream::{Incoming, WatchStream};
use crate::data_node::etcd::asker::{Asker, asker};
use crate::data_node::etcd::status::{failed, status};
use crate::data_node::etcd::{EtcdServer, NAMESPACE};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::watch_server::Watch;
use understudy_etcd::messages::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use understudy_etcd::refusal;
use understudy_proto::v1;

/// Answers of one stream that wait to be read.
const ANSWERS_WAITING: usize = 16;

type WatchOut = BoxStream<'static, Result<WatchResponse, Status>>;

#[tonic::async_trait]
impl Watch for EtcdServer {
    type WatchStream = WatchOut;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<WatchOut>, Status> {
        let asker = asker(&request)?;
        let wants_leader = request.metadata().contains_key("hasleader");
        let incoming = Box::pin(request.into_inner());
        Ok(Response::new(
            self.watch_for(asker, incoming, wants_leader).await?,
        ))
    }
}

impl EtcdServer {
    /// For a service that waits for something. A watch that is refused is an error.
    pub async fn watch_these(
        &self,
        asker: &Asker,
        watches: Vec<WatchCreateRequest>,
    ) -> Result<WatchOut, Status> {
        let asked = watches.into_iter().map(|watch| {
            let request_union = Some(RequestUnion::CreateRequest(watch));
            Ok(WatchRequest { request_union })
        });
        let incoming = Box::pin(futures::stream::iter(asked));
        let told = self.watch_for(asker.clone(), incoming, false).await?;
        Ok(Box::pin(told.map(|answer| match answer {
            Ok(answer) if answer.created && answer.canceled => {
                Err(Status::unknown(answer.cancel_reason))
            }
            answer => answer,
        })))
    }

    /// What is told to whoever asks for these watches.
    pub async fn watch_for(
        &self,
        asker: Asker,
        incoming: Incoming,
        wants_leader: bool,
    ) -> Result<WatchOut, Status> {
        // The follower reads as the node, so the caller's right to the log is asked for here.
        let log = v1::FollowRequest {
            namespace: NAMESPACE.to_string(),
            ..v1::FollowRequest::default()
        };
        asker
            .who
            .check_while_open(log)
            .map_err(|failure| failed(&failure))?;
        self.check_namespace()
            .await
            .map_err(|failure| failed(&failure))?;
        let (out, answers) = mpsc::channel(ANSWERS_WAITING);
        let stream = WatchStream::new(self.clone(), asker, out.clone(), wants_leader);
        let stop = self.node.stop.clone();
        tokio::spawn(async move {
            let ended = tokio::select! {
                ended = stream.run(incoming) => ended,
                () = stop.wait() => Err(status(refusal::STOPPED)),
                () = out.closed() => Ok(()),
            };
            if let Err(why) = ended {
                let _ = out.send(Err(why)).await;
            }
        });
        Ok(Box::pin(ReceiverStream::new(answers)))
    }
}
