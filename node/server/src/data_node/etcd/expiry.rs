//! Revokes expired etcd leases. Only the node that holds the primary does so.

use super::caller::EtcdCaller;
use super::execute::CommandError;
use super::{EtcdServer, NAMESPACE};
use futures::StreamExt;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Status;
use understudy_etcd::messages::Expiry;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::{all_leases, lease_of};
use understudy_proto::Epoch;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::Principal;
use understudy_runtime::clock;

/// The interval between checks for expired leases, as in etcd.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A check that is later than this shows that the node has stalled.
const STALL_THRESHOLD: CoreDuration = CoreDuration::from_millis(250);
const CONCURRENT_EXPIRIES: usize = 16;

/// Revokes expired leases for as long as the node runs.
pub async fn run(server: EtcdServer) {
    let leases = &server.node.etcd_leases;
    let mut checked_at = clock::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        let now = clock::now();
        let delay =
            now.since(checked_at + CoreDuration::from_millis(CHECK_INTERVAL.as_millis() as u64));
        if delay > STALL_THRESHOLD {
            leases.extend_after_stall(delay);
        }
        match server.primary_epoch() {
            None => leases.clear(),
            Some(epoch) if leases.is_loaded_for(epoch) => server.expire_leases(epoch, now).await,
            // The table is not cleared before loading, because it may hold a lease whose grant has not reached the
            // shard yet.
            Some(epoch) => server.load_leases(epoch).await,
        }
        // Revoking may take long, but clients can renew meanwhile, so that time does not count as a stall.
        checked_at = clock::now();
    }
}

impl EtcdServer {
    /// Returns the epoch in which this process is the namespace's primary, if it is.
    fn primary_epoch(&self) -> Option<Epoch> {
        let directory = self.node.directory.read();
        let namespace = directory.namespace(NAMESPACE)?;
        let row = directory.shard(namespace.shard(0)?)?;
        (namespace.is_distribution() && row.primary == Some(self.node.me)).then_some(row.epoch)
    }

    /// Returns the id and the full time to live, in seconds, of each lease in the shard.
    pub(super) async fn leases(&self, identity: &Principal) -> Result<Vec<(i64, i64)>, Status> {
        let stored = self.scan(identity, &all_leases()).await?;
        let leases = stored.into_iter().filter_map(|(key, lease)| {
            let ttl = std::str::from_utf8(&lease.value).ok()?.parse().ok()?;
            Some((lease_of(&key)?, ttl))
        });
        Ok(leases.collect())
    }

    /// Loads the leases from the shard. A lease that is granted meanwhile enters the table through its grant request.
    async fn load_leases(&self, epoch: Epoch) {
        if let Ok(stored) = self.leases(&self.node.access.own_principal()).await {
            let stored = stored.into_iter();
            self.node.etcd_leases.load(epoch, stored, clock::now());
        }
    }

    async fn expire_leases(&self, epoch: Epoch, now: Instant) {
        let expired = self.node.etcd_leases.take_expired(now);
        let caller = EtcdCaller::without_user(self.node.access.own_principal());
        let revocations = expired.into_iter().map(|id| {
            let expiry = Expiry {
                lease: id,
                epoch: epoch.0,
            };
            let caller = caller.clone();
            async move {
                // After a failure without a response, the next check retries.
                match self.end_lease(&caller, Kind::Expire(expiry)).await {
                    Ok(_) | Err(CommandError::Refused(_)) => self.node.etcd_leases.remove(id),
                    Err(CommandError::Failed(_)) => {}
                }
            }
        });
        futures::stream::iter(revocations)
            .buffer_unordered(CONCURRENT_EXPIRIES)
            .collect::<()>()
            .await;
    }
}
