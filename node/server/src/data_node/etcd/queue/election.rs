//! etcd's `Election` service. Candidates wait in a queue of keys (see `queue`). The first one is the election's leader,
//! and the value of its key is the proclaimed value.

use super::{QueueEntry, QueueService, end_of_queue, revision};
use crate::data_node::etcd::caller::{EtcdCaller, etcd_caller};
use crate::data_node::etcd::status::Reply;
use futures::{Stream, StreamExt};
use std::pin::Pin;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use understudy_etcd::messages::etcdserverpb::range_request::SortOrder;
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_etcd::messages::v3electionpb as pb;
use understudy_etcd::messages::v3electionpb::election_server::Election;

type LeaderResult = Result<pb::LeaderResponse, Status>;

fn to_queue_entry(leader: Option<pb::LeaderKey>) -> Result<QueueEntry, Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    Ok(QueueEntry {
        key: leader.key,
        created: leader.rev,
        lease: leader.lease,
    })
}

#[tonic::async_trait]
impl Election for QueueService {
    async fn campaign(&self, request: Request<pb::CampaignRequest>) -> Reply<pb::CampaignResponse> {
        let caller = etcd_caller(&request)?;
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let (entry, header) = self
            .wait_in_queue(caller, name.clone(), lease, value)
            .await?;
        let leader = Some(pb::LeaderKey {
            name,
            key: entry.key,
            rev: entry.created,
            lease: entry.lease,
        });
        Ok(Response::new(pb::CampaignResponse { header, leader }))
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> Reply<pb::ProclaimResponse> {
        let caller = etcd_caller(&request)?;
        let req = request.into_inner();
        let req = to_queue_entry(req.leader)?.put(req.value);
        self.kv.check_txn_size(&req, 0)?;
        let response = self.kv.transaction(&caller, req).await?;
        let header = response.header;
        match response.succeeded {
            true => Ok(Response::new(pb::ProclaimResponse { header })),
            false => Err(Status::unknown("election: not leader")),
        }
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> Reply<pb::LeaderResponse> {
        let caller = etcd_caller(&request)?;
        let first_query = end_of_queue(&request.get_ref().name, SortOrder::Ascend);
        let result = self.kv.read_range(&caller, first_query).await;
        let RangeResponse {
            header, mut kvs, ..
        } = result?;
        match kvs.pop() {
            None => Err(Status::unknown("election: no leader")),
            kv => Ok(Response::new(pb::LeaderResponse { header, kv })),
        }
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = LeaderResult> + Send>>;

    async fn observe(&self, request: Request<pb::LeaderRequest>) -> Reply<Self::ObserveStream> {
        let caller = etcd_caller(&request)?;
        caller.identity.mark_checked();
        let first_query = end_of_queue(&request.get_ref().name, SortOrder::Ascend);
        let (out, receiver) = mpsc::channel(1);
        let service = self.clone();
        tokio::spawn(async move {
            let leaders = async {
                loop {
                    if let Err(status) = service.observe_one(&caller, &first_query, &out).await {
                        return status;
                    }
                }
            };
            tokio::select! {
                status = leaders => drop(out.send(Err(status)).await),
                () = out.closed() => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> Reply<pb::ResignResponse> {
        let caller = etcd_caller(&request)?;
        let req = to_queue_entry(request.into_inner().leader)?.delete();
        let header = self.kv.transaction(&caller, req).await?.header;
        Ok(Response::new(pb::ResignResponse { header }))
    }
}

impl QueueService {
    /// Sends the current leader, or the next one if there is none, and every value that this leader proclaims. Returns
    /// when the leader is gone.
    async fn observe_one(
        &self,
        caller: &EtcdCaller,
        first_query: &RangeRequest,
        out: &mpsc::Sender<LeaderResult>,
    ) -> Result<(), Status> {
        let send = |header, kv| out.send(Ok(pb::LeaderResponse { header, kv }));
        let RangeResponse {
            header, mut kvs, ..
        } = self.kv.read_range(caller, first_query.clone()).await?;
        let mut leader = kvs.first().map(|kv| kv.key.clone());
        if leader.is_some() {
            // The caller detects a closed stream.
            let _ = send(header, kvs.pop()).await;
        }
        let queue = WatchCreateRequest {
            key: first_query.key.clone(),
            range_end: first_query.range_end.clone(),
            start_revision: revision(&header) + 1,
            ..WatchCreateRequest::default()
        };
        let mut responses = self.watch.start_watches(caller, vec![queue]).await?;
        while let Some(response) = responses.next().await.transpose()? {
            if response.canceled {
                break;
            }
            for event in response.events {
                let key = &event.kv.as_ref().expect("each event has its key").key;
                if leader.get_or_insert_with(|| key.clone()) != key {
                    continue;
                }
                if event.r#type() == EventType::Delete {
                    return Ok(());
                }
                let _ = send(response.header, event.kv).await;
            }
        }
        Ok(())
    }
}
