//! etcd's `Lease` service. `expiry` sends the commands that time and expire leases.

pub mod expiry;

use super::caller::{EtcdCaller, etcd_caller};
use super::shard::{CommandError, EtcdShard, answered};
use super::status::{Reply, finish, unexpected_response};
use super::{auth::AuthService, kv::KvService};
use crate::request_stats::Operation;
use futures::{Stream, StreamExt};
use std::{pin::Pin, sync::Arc};
use tonic::{Code, Request, Response, Status, Streaming};
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::lease_server::Lease;
use understudy_etcd::messages::{Check, Expiry};
use understudy_etcd::{Keys, all_leases, attached_keys, lease_of, to_user_key};
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::features::Feature;
use understudy_protocol::store::Stored;

/// The maximum number of concurrent renewals per stream.
const CONCURRENT_RENEWALS: usize = 64;

type RenewResult = Result<pb::LeaseKeepAliveResponse, Status>;

#[derive(Clone, Debug)]
pub struct LeaseService {
    shard: Arc<EtcdShard>,
    auth: Arc<AuthService>,
    kv: Arc<KvService>,
}

impl LeaseService {
    pub fn new(shard: Arc<EtcdShard>, auth: Arc<AuthService>, kv: Arc<KvService>) -> Self {
        Self { shard, auth, kv }
    }

    async fn renew(&self, caller: &EtcdCaller, req: pb::LeaseKeepAliveRequest) -> RenewResult {
        let timer = self.shard.time_request(Operation::EtcdLease);
        let serve = async {
            match self.shard.execute(caller, Kind::KeepAlive(req)).await? {
                (ResponseKind::KeepAlive(mut response), at) => {
                    response.header = self.shard.header(at);
                    Ok(response)
                }
                _ => Err(unexpected_response()),
            }
        };
        finish(timer, serve.await)
    }

    async fn time_to_live(
        &self,
        caller: &EtcdCaller,
        req: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, CommandError> {
        match self.shard.execute(caller, Kind::TimeToLive(req)).await? {
            (ResponseKind::TimeToLive(mut response), at) => {
                response.header = self.shard.header(at);
                Ok(response)
            }
            _ => Err(CommandError::Refused(unexpected_response())),
        }
    }

    /// Serves `LeaseTimeToLive` for a lease with more keys than one request may read. The keys come from the lease's
    /// index, without their objects.
    async fn time_to_live_in_pages(
        &self,
        caller: &EtcdCaller,
        id: i64,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        // The index still has the keys of a large range deletion until they are swept.
        self.kv.finish_sweeps().await?;
        let (from, to, prefix_len) = attached_keys(id);
        let range = Keys::Range(from, to);
        let attached = self.kv.scan(&caller.identity, &range).await?;
        let req = pb::LeaseTimeToLiveRequest { id, keys: false };
        let mut response = self.time_to_live(caller, req).await?;
        if response.granted_ttl > 0 {
            let keys = attached.keys().map(|key| key.slice(prefix_len..));
            response.keys = keys.filter_map(|key| to_user_key(&key)).collect();
        }
        Ok(response)
    }

    /// Returns the leases, without those whose revocation has begun.
    async fn list_leases(&self, caller: &EtcdCaller) -> Result<Vec<pb::LeaseStatus>, Status> {
        let stored = self.kv.scan(&caller.identity, &all_leases()).await?;
        let leases = stored.into_iter().filter_map(|(key, lease)| {
            let ttl: i64 = std::str::from_utf8(&lease.value).ok()?.parse().ok()?;
            lease_of(&key).filter(|_| ttl > 0)
        });
        Ok(leases.map(|id| pb::LeaseStatus { id }).collect())
    }

    /// Revokes a lease, in as many steps as its keys need. If the caller disconnects, the primary completes the rest.
    async fn revoke(
        &self,
        caller: &EtcdCaller,
        id: i64,
    ) -> Result<(pb::LeaseRevokeResponse, LogPosition), CommandError> {
        let mut has_begun = false;
        loop {
            // The primary may complete the revocation between two steps, and a client may grant the id again. An expiry
            // spares that new lease, unless the primary has an older version.
            let command = match has_begun && self.shard.node.database.may_use(Feature::EtcdAtScale)
            {
                true => Kind::Expire(Expiry {
                    lease: id,
                    epoch: 0,
                }),
                false => Kind::Revoke(pb::LeaseRevokeRequest { id }),
            };
            match (self.shard.execute(caller, command).await, has_begun) {
                (Ok((ResponseKind::Revoke(response), at)), _) => return Ok((response, at)),
                // The lease has more keys to delete.
                (Ok((ResponseKind::Ending(_), _)), _) => has_begun = true,
                // Another caller completed the revocation.
                (Err(CommandError::Refused(status)), true) if status.code() == Code::NotFound => {
                    // The response's revision has to cover the last deletion.
                    let query = Kind::TimeToLive(pb::LeaseTimeToLiveRequest { id, keys: false });
                    let (_, at) = self.shard.execute(caller, query).await?;
                    return Ok((pb::LeaseRevokeResponse::default(), at));
                }
                (Err(error), _) => return Err(error),
                (Ok(_), _) => {
                    let why = "unexpected response type from the primary";
                    let failure = Failure::unknown(Reason::Internal, why);
                    return Err(CommandError::Failed(failure));
                }
            }
        }
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Reply<pb::LeaseGrantResponse> {
        let timer = self.shard.time_request(Operation::EtcdLease);
        let serve = async {
            let mut request = request;
            let req = request.get_mut();
            if req.id == 0 {
                // Choose the id here, so that all attempts use the same one.
                req.id = rand::random_range(1..=i64::MAX);
            }
            answered!(self.shard, request, Grant)
        };
        finish(timer, serve.await)
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Reply<pb::LeaseRevokeResponse> {
        let timer = self.shard.time_request(Operation::EtcdLease);
        let serve = async {
            let caller = etcd_caller(&request)?;
            let (mut response, at) = self.revoke(&caller, request.get_ref().id).await?;
            response.header = self.shard.header(at);
            Ok(Response::new(response))
        };
        finish(timer, serve.await)
    }

    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = RenewResult> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Reply<Self::LeaseKeepAliveStream> {
        let caller = etcd_caller(&request)?;
        caller.identity.mark_checked();
        let service = self.clone();
        let renewals = request.into_inner().map(move |req| {
            let (service, caller) = (service.clone(), caller.clone());
            async move { service.renew(&caller, req?).await }
        });
        Ok(Response::new(Box::pin(
            renewals.buffered(CONCURRENT_RENEWALS),
        )))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Reply<pb::LeaseTimeToLiveResponse> {
        let timer = self.shard.time_request(Operation::EtcdLease);
        let serve = async {
            let caller = etcd_caller(&request)?;
            let req = request.into_inner();
            let response = match self.time_to_live(&caller, req).await {
                // Only the primary can check the keys of a user who is not root.
                Err(CommandError::Failed(failure))
                    if failure.reason == Reason::TooLarge
                        && self.auth.check_root(&caller).await.is_ok() =>
                {
                    self.time_to_live_in_pages(&caller, req.id).await?
                }
                response => response?,
            };
            Ok(Response::new(response))
        };
        finish(timer, serve.await)
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Reply<pb::LeaseLeasesResponse> {
        let timer = self.shard.time_request(Operation::EtcdLease);
        let serve = async {
            let caller = etcd_caller(&request)?;
            let head = self.auth.head_for(&caller, Check::default()).await?;
            let leases = self.list_leases(&caller).await?;
            Ok(Response::new(pb::LeaseLeasesResponse {
                header: self.shard.header(head.position),
                leases,
            }))
        };
        finish(timer, serve.await)
    }
}
