//! The `RequestLog` service of a data node: a shard's log from a given version (`follow`), outcomes by request id
//! (`outcome`), `orphans` and `conflicts`.
//!
//! `Follow` runs at the shard's primary, and other nodes forward it. It returns only durable records.

mod conflicts;
mod follow;
mod growth;
mod orphan_reader;
mod orphans;
mod outcome;
mod part_fates;
mod records;

pub(super) use outcome::is_logged;
pub(super) use records::{LogCursor, with_acked_end};

use crate::data_node::node::{
    Node, check_shard_count, no_such_shard, not_applied, primary_replaced, request_log_client,
    stream_not_opened, without_redirect,
};
use follow::{Filter, follow};
use futures::{FutureExt, StreamExt, TryFutureExt};
use records::RecordReader;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tonic::{Request, Response, Status};
use understudy_proto::failure::Reason;
use understudy_proto::v1::request_log_server::RequestLog;
use understudy_proto::{NodeId, ShardId};
use understudy_proto::{Version, v1};
use understudy_runtime::access::principal_of;
use understudy_runtime::listening::Reply;
use understudy_wire as wire;

/// The header that counts how often a `Follow` call has been forwarded.
const HOPS: &str = "understudy-hops";
/// During a hand-over, two nodes can each take the other for the primary. This limit ends the resulting loop.
const HOPS_MAX: u32 = 3;

fn hops_of<T>(request: &Request<T>) -> Option<u32> {
    request.metadata().get(HOPS)?.to_str().ok()?.parse().ok()
}

/// The time in which a former primary that still runs sends the exact reason for the end of a stream.
const FORMER_PRIMARY_WAIT: Duration = Duration::from_secs(1);

/// The service on a node's public port.
#[derive(Clone, Debug)]
pub struct RequestLogServer {
    node: Arc<Node>,
}

type FollowOut = Pin<Box<dyn futures::Stream<Item = Result<v1::FollowResponse, Status>> + Send>>;

impl RequestLogServer {
    pub fn new(node: Arc<Node>) -> RequestLogServer {
        RequestLogServer { node }
    }
}

#[tonic::async_trait]
impl RequestLog for RequestLogServer {
    type FollowStream = FollowOut;

    async fn follow(&self, request: Request<v1::FollowRequest>) -> Reply<FollowOut> {
        let caller = principal_of(&request)?;
        let hops = hops_of(&request).unwrap_or(0);
        let request = request.into_inner();
        caller.check_while_open(request.clone())?;
        let namespace = self.node.resolve_namespace(&request.namespace).await?;
        check_shard_count(&namespace, request.shard_count)?;
        let shard = namespace
            .shard(request.shard)
            .ok_or_else(|| no_such_shard(&namespace, "shard", request.shard))?;
        let after = request
            .after
            .map(|position| wire::to_log_position(Some(position)));
        let filter = Filter::new(&request)?;
        let followed = (shard, growth::epoch_of(&self.node, shard));
        match RecordReader::open(
            self.node.clone(),
            shard,
            after,
            Version(request.from_version),
        )
        .await
        {
            Ok(reader) => {
                let (out, stream) = crate::client_queue::ClientQueue::open(caller.memory());
                let node = self.node.clone();
                tokio::spawn(async move {
                    let following = async {
                        let failure = follow(reader, filter, &request, &out).await.err()?;
                        Some(growth::explain_end(&node, &namespace, followed, failure).await)
                    };
                    let failure = tokio::select! {
                        failure = following => failure,
                        failure = growth::until_reconnect(&node, &namespace, &request) => Some(failure),
                    };
                    if let Some(failure) = failure {
                        let _ = out.send(Err(without_redirect(failure).into())).await;
                    }
                });
                Ok(Response::new(stream))
            }
            Err(failure) if failure.reason == Reason::NotPrimary => {
                let Some(primary) = self.node.other_primary(shard).filter(|_| hops < HOPS_MAX)
                else {
                    return Err(without_redirect(self.node.with_primary(shard, failure)).into());
                };
                let mut request = caller.forwarded(request);
                request.metadata_mut().insert(HOPS, (hops + 1).into());
                let dedicated = self.node.channels.dedicated();
                let channel = self.node.own_channel(&dedicated, primary)?;
                let (node, mut client) = (self.node.clone(), request_log_client(channel));
                let opening = client.follow(request).map_err(stream_not_opened);
                let opened = node.while_primary(primary, &[shard], opening).await;
                let stream = opened.map_err(not_applied)?.into_inner();
                // The closure owns `dedicated`, so that the connection counts as in use for as long as the stream
                // lives.
                let stream = stream.inspect(move |_| {
                    let _keep_alive = &dedicated;
                });
                Ok(Response::new(end_when_replaced(
                    node, primary, shard, stream,
                )))
            }
            Err(failure) => Err(growth::explain_start(&namespace, after, failure).into()),
        }
    }

    async fn get_outcome(
        &self,
        request: Request<v1::GetOutcomeRequest>,
    ) -> Reply<v1::GetOutcomeResponse> {
        Ok(Response::new(outcome::get(&self.node, request).await?))
    }

    async fn list_orphans(
        &self,
        request: Request<v1::ListOrphansRequest>,
    ) -> Reply<v1::ListOrphansResponse> {
        principal_of(&request)?.check(request.get_ref())?;
        Ok(Response::new(
            orphans::list(&self.node, request.into_inner()).await?,
        ))
    }

    async fn list_conflicts(
        &self,
        request: Request<v1::ListConflictsRequest>,
    ) -> Reply<v1::ListConflictsResponse> {
        principal_of(&request)?.check(request.get_ref())?;
        Ok(Response::new(
            conflicts::list(&self.node, request.into_inner()).await?,
        ))
    }

    async fn get_conflict(
        &self,
        request: Request<v1::GetConflictRequest>,
    ) -> Reply<v1::GetConflictResponse> {
        let caller = principal_of(&request)?;
        caller.check(request.get_ref())?;
        Ok(Response::new(
            conflicts::get(&self.node, &caller, request.into_inner()).await?,
        ))
    }
}

/// Ends a forwarded stream with an error if its primary was replaced, and has not ended the stream itself soon after.
fn end_when_replaced(
    node: Arc<Node>,
    primary: NodeId,
    shard: ShardId,
    stream: impl futures::Stream<Item = Result<v1::FollowResponse, Status>> + Send + 'static,
) -> FollowOut {
    let replaced = async move {
        node.until_replaced(primary, &[shard]).await;
        tokio::time::sleep(FORMER_PRIMARY_WAIT).await;
    };
    let (mut stream, mut replaced) = (stream.boxed(), replaced.boxed().fuse());
    Box::pin(futures::stream::poll_fn(move |context| {
        match stream.poll_next_unpin(context) {
            Poll::Pending => (replaced.poll_unpin(context))
                .map(|()| Some(Err(not_applied(primary_replaced()).into()))),
            ready => ready,
        }
    }))
}

pub(crate) fn size_of_records(records: &[understudy_protocol::record::EncodedRecord]) -> usize {
    records.iter().map(|record| record.bytes.len()).sum()
}
