//! Starts watch streams, for clients and for the node's other services, and ends them when the reader disconnects or
//! the node stops.

use super::WatchService;
use super::outbox::{Outbox, WatchOut};
use super::stream::{Incoming, WatchStream};
use crate::data_node::etcd::NAMESPACE;
use crate::data_node::etcd::caller::{EtcdCaller, etcd_caller};
use crate::data_node::etcd::status::{failed, status};
use futures::StreamExt;
use tonic::{Request, Response, Status, Streaming};
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::watch_server::Watch;
use understudy_etcd::messages::etcdserverpb::{WatchCreateRequest, WatchRequest};
use understudy_etcd::refusal;
use understudy_proto::v1;

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = WatchOut;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<WatchOut>, Status> {
        let caller = etcd_caller(&request)?;
        let incoming = Box::pin(request.into_inner());
        Ok(Response::new(self.watch_for(caller, incoming).await?))
    }
}

impl WatchService {
    /// Starts watches for another service of this node. A refused watch becomes an error of the stream.
    pub async fn start_watches(
        &self,
        caller: &EtcdCaller,
        watches: Vec<WatchCreateRequest>,
    ) -> Result<WatchOut, Status> {
        let requests = watches.into_iter().map(|watch| {
            let request_union = Some(RequestUnion::CreateRequest(watch));
            Ok(WatchRequest { request_union })
        });
        let incoming = Box::pin(futures::stream::iter(requests));
        let responses = self.watch_for(caller.clone(), incoming).await?;
        Ok(Box::pin(responses.map(|response| match response {
            Ok(response) if response.created && response.canceled => {
                Err(Status::unknown(response.cancel_reason))
            }
            response => response,
        })))
    }

    /// Starts a stream that serves the watch requests in `incoming`, and returns its responses.
    async fn watch_for(&self, caller: EtcdCaller, incoming: Incoming) -> Result<WatchOut, Status> {
        // The node's shared log reader runs under the node's own identity, so the caller's right to read the log is
        // checked here.
        let log = v1::FollowRequest {
            namespace: NAMESPACE.to_string(),
            ..v1::FollowRequest::default()
        };
        caller.identity.check_while_open(log).map_err(failed)?;
        self.shard.check_namespace().await.map_err(failed)?;
        let (out, responses) = Outbox::open(caller.identity.memory());
        let stream = WatchStream::new(self.clone(), caller, out.clone());
        let stop = self.shard.node.stop.clone();
        tokio::spawn(async move {
            let result = tokio::select! {
                result = stream.run(incoming) => result,
                () = stop.wait() => Err(status(refusal::STOPPED)),
                () = out.closed() => Ok(()),
            };
            if let Err(why) = result {
                out.fail(why).await;
            }
        });
        Ok(responses)
    }
}
