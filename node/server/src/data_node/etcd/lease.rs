//! The service `Lease`.

use super::EtcdServer;
use super::ask::Unanswered;
use super::asker::{Asker, asker};
use super::kv::answered;
use futures::{Stream, StreamExt};
use std::pin::Pin;
use tonic::{Request, Response, Status, Streaming};
use understudy_etcd::messages::Check;
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::lease_server::Lease;
use understudy_etcd::{Keys, attached_keys, to_user_key};
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};

/// Renewals of one stream that are asked for at the same time.
const RENEWALS_AT_ONCE: usize = 64;

type Renewed = Result<pb::LeaseKeepAliveResponse, Status>;

impl EtcdServer {
    pub(super) async fn renew(&self, asker: &Asker, asked: pb::LeaseKeepAliveRequest) -> Renewed {
        match self.ask(asker, Kind::KeepAlive(asked)).await? {
            (Answered::KeepAlive(mut answer), at) => {
                answer.header = self.header(at);
                Ok(answer)
            }
            _ => Err(Status::internal("an answer of another kind")),
        }
    }

    async fn time_to_live(
        &self,
        asker: &Asker,
        asked: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Unanswered> {
        match self.ask(asker, Kind::TimeToLive(asked)).await? {
            (Answered::TimeToLive(mut response), at) => {
                response.header = self.header(at);
                Ok(response)
            }
            _ => Err(Unanswered::Refused(Status::internal(
                "an answer of another kind",
            ))),
        }
    }

    /// For a lease with more keys than one request may read. The keys come from the lease's index, without their objects.
    async fn time_to_live_in_pages(
        &self,
        asker: &Asker,
        id: i64,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let (from, to, head) = attached_keys(id);
        let attached = self.scan(&asker.who, &Keys::Range(from, to)).await?;
        let asked = pb::LeaseTimeToLiveRequest { id, keys: false };
        let mut response = self.time_to_live(asker, asked).await?;
        if response.granted_ttl > 0 {
            let keys = attached.keys().map(|key| key.slice(head..));
            response.keys = keys.filter_map(|key| to_user_key(&key)).collect();
        }
        Ok(response)
    }

    /// Revokes a lease or has it expire, in as many steps as that takes.
    pub(super) async fn end_lease(
        &self,
        asker: &Asker,
        asked: Kind,
    ) -> Result<(pb::LeaseRevokeResponse, LogPosition), Unanswered> {
        let mut ending = None;
        loop {
            match (self.ask(asker, asked.clone()).await, ending) {
                (Ok((Answered::Revoke(answer), at)), _) => return Ok((answer, at)),
                (Ok((Answered::Ending(_), at)), _) => ending = Some(at),
                // Somebody else ended the rest.
                (Err(Unanswered::Refused(_)), Some(at)) => {
                    return Ok((pb::LeaseRevokeResponse::default(), at));
                }
                (Err(unanswered), _) => return Err(unanswered),
                (Ok(_), _) => {
                    let why = "an answer of another kind";
                    let failure = Failure::unknown(Reason::Internal, why);
                    return Err(Unanswered::Failed(failure));
                }
            }
        }
    }
}

#[tonic::async_trait]
impl Lease for EtcdServer {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let mut request = request;
        let asked = request.get_mut();
        if asked.id == 0 {
            // The same for all attempts.
            asked.id = rand::random_range(1..=i64::MAX);
        }
        answered!(self, request, Grant)
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let asker = asker(&request)?;
        let asked = Kind::Revoke(request.into_inner());
        let (mut answer, at) = self.end_lease(&asker, asked).await?;
        answer.header = self.header(at);
        Ok(Response::new(answer))
    }

    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = Renewed> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let asker = asker(&request)?;
        asker.who.asks_for_each();
        let server = self.clone();
        let renewed = request.into_inner().map(move |asked| {
            let (server, asker) = (server.clone(), asker.clone());
            async move { server.renew(&asker, asked?).await }
        });
        Ok(Response::new(Box::pin(renewed.buffered(RENEWALS_AT_ONCE))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let asker = asker(&request)?;
        let asked = request.into_inner();
        let response = match self.time_to_live(&asker, asked).await {
            // The keys of a user who is not root are checked only by the primary.
            Err(Unanswered::Failed(failure))
                if failure.reason == Reason::TooLarge && self.check_root(&asker).await.is_ok() =>
            {
                self.time_to_live_in_pages(&asker, asked.id).await?
            }
            response => response?,
        };
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let asker = asker(&request)?;
        let at = self.head_for(&asker, Check::default()).await?.at;
        let leases = self.leases(&asker.who).await?.into_iter();
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: self.header(at),
            leases: leases.map(|(id, _)| pb::LeaseStatus { id }).collect(),
        }))
    }
}
