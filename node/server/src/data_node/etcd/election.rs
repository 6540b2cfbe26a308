//! The service `Election`: whoever is first in a `queue` leads, and the value of his key is what he proclaims.

use super::EtcdServer;
use super::asker::{Asker, asker};
use super::queue::{Place, as_of_queue, end_of_queue, revision};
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

type Observed = Result<pb::LeaderResponse, Status>;

fn place_of(leader: Option<pb::LeaderKey>) -> Result<Place, Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    Ok(Place {
        key: leader.key,
        created: leader.rev,
        lease: leader.lease,
    })
}

#[tonic::async_trait]
impl Election for EtcdServer {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let asker = asker(&request)?;
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let (place, header) = self.queue(asker, name.clone(), lease, value).await?;
        let leader = Some(pb::LeaderKey {
            name,
            key: place.key,
            rev: place.created,
            lease: place.lease,
        });
        Ok(Response::new(pb::CampaignResponse { header, leader }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let asker = asker(&request)?;
        let asked = request.into_inner();
        let asked = place_of(asked.leader)?.put(asked.value);
        let answer = self.transaction(&asker, asked).await.map_err(as_of_queue)?;
        let header = answer.header;
        match answer.succeeded {
            true => Ok(Response::new(pb::ProclaimResponse { header })),
            false => Err(Status::unknown("election: not leader")),
        }
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let asker = asker(&request)?;
        let first = end_of_queue(&request.get_ref().name, SortOrder::Ascend);
        let found = self.read_range(&asker, first).await;
        let RangeResponse {
            header, mut kvs, ..
        } = found.map_err(as_of_queue)?;
        match kvs.pop() {
            None => Err(Status::unknown("election: no leader")),
            kv => Ok(Response::new(pb::LeaderResponse { header, kv })),
        }
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Observed> + Send>>;

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let asker = asker(&request)?;
        asker.who.asks_for_each();
        let first = end_of_queue(&request.get_ref().name, SortOrder::Ascend);
        let (out, observed) = mpsc::channel(1);
        let server = self.clone();
        tokio::spawn(async move {
            let leaders = async {
                loop {
                    if let Err(status) = server.observe_one(&asker, &first, &out).await {
                        return status;
                    }
                }
            };
            tokio::select! {
                status = leaders => drop(out.send(Err(status)).await),
                () = out.closed() => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(observed))))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let asker = asker(&request)?;
        let asked = place_of(request.into_inner().leader)?.delete();
        let header = self.transaction(&asker, asked).await?.header;
        Ok(Response::new(pb::ResignResponse { header }))
    }
}

impl EtcdServer {
    /// Tells of the leader, or of the next one if there is none, and of all that he proclaims. Returns when he is gone.
    async fn observe_one(
        &self,
        asker: &Asker,
        first: &RangeRequest,
        out: &mpsc::Sender<Observed>,
    ) -> Result<(), Status> {
        let tell = |header, kv| out.send(Ok(pb::LeaderResponse { header, kv }));
        let RangeResponse {
            header, mut kvs, ..
        } = self.read_range(asker, first.clone()).await?;
        let mut leader = kvs.first().map(|kv| kv.key.clone());
        if leader.is_some() {
            // That the reader went is noticed by the caller.
            let _ = tell(header, kvs.pop()).await;
        }
        let queue = WatchCreateRequest {
            key: first.key.clone(),
            range_end: first.range_end.clone(),
            start_revision: revision(&header) + 1,
            ..WatchCreateRequest::default()
        };
        let mut told = self.watch_these(asker, vec![queue]).await?;
        while let Some(answer) = told.next().await.transpose()? {
            if answer.canceled {
                break;
            }
            for event in answer.events {
                let key = &event.kv.as_ref().expect("each event has its key").key;
                if leader.get_or_insert_with(|| key.clone()) != key {
                    continue;
                }
                if event.r#type() == EventType::Delete {
                    return Ok(());
                }
                let _ = tell(answer.header, event.kv).await;
            }
        }
        Ok(())
    }
}
