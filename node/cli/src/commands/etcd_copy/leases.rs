//! The leases of copied keys. Each is granted on the target with the same id and its full TTL, and is kept alive as
//! long as the source has it.
//!
//! Lease holders renew only at the source, so the copy renews on the target. It does so even while the source is
//! unreachable, because the watch would not bring back keys that expired by mistake. If a lease expires anyway, all
//! keys are compared again.

use super::servers::{RESPONSE_BYTES_MAX, Servers};
use crate::commands::exit::CommandError;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
};
use understudy_etcd::refusal;

/// The interval between checks for due renewals. It is well below a third of the shortest TTL.
const RENEW_INTERVAL: Duration = Duration::from_millis(200);
/// How often the source's leases are listed. Deleting their keys does not wait for this, because the watch reports
/// those deletions.
const LIST_INTERVAL: Duration = Duration::from_secs(2);
const CONCURRENT_CALLS: usize = 32;
/// The maximum number of leases renewed in one call.
const RENEW_BATCH_MAX: usize = 1_000;

pub struct Leases<'a> {
    source: &'a Servers,
    target: &'a Servers,
    /// The next renewal time of each lease that was found on the source and granted on the target.
    due: Mutex<BTreeMap<i64, Instant>>,
    /// True if a lease has expired on the target although the source still has it.
    is_lost: AtomicBool,
}

impl<'a> Leases<'a> {
    pub fn new(source: &'a Servers, target: &'a Servers) -> Leases<'a> {
        Leases {
            source,
            target,
            due: Mutex::default(),
            is_lost: AtomicBool::new(false),
        }
    }

    /// Renews and revokes leases until a call is refused.
    pub async fn maintain(&self) -> CommandError {
        tokio::select! {
            error = self.keep_renewing() => error,
            error = self.keep_revoking() => error,
        }
    }

    /// Grants on the target those of the leases that the source still has. Id 0 means no lease.
    pub async fn mirror(&self, ids: impl Iterator<Item = i64>) -> Result<(), CommandError> {
        let new: BTreeSet<i64> = ids.filter(|id| !self.is_usable(*id)).collect();
        let granted = stream::iter(new).map(|id| self.grant(id));
        granted
            .buffer_unordered(CONCURRENT_CALLS)
            .try_collect()
            .await
    }

    /// Returns whether a key can be written with this lease.
    pub fn is_usable(&self, id: i64) -> bool {
        id == 0 || self.due.lock().contains_key(&id)
    }

    pub fn count(&self) -> usize {
        self.due.lock().len()
    }

    /// Returns whether a lease has expired on the target since the last call.
    pub fn take_lost(&self) -> bool {
        self.is_lost.swap(false, Ordering::Relaxed)
    }

    pub async fn renew_all(&self) -> Result<(), CommandError> {
        self.renew(&self.ids()).await
    }

    /// Renews the leases on the target, and forgets those that have expired there.
    pub async fn renew(&self, ids: &[i64]) -> Result<(), CommandError> {
        for ids in ids.chunks(RENEW_BATCH_MAX) {
            let sent_at = Instant::now();
            let renewed = self.target.call_with_retry(|connection| async move {
                let requests: Vec<_> = ids.iter().map(|&id| LeaseKeepAliveRequest { id }).collect();
                let mut client = LeaseClient::new(connection);
                let responses = client.lease_keep_alive(stream::iter(requests)).await?;
                let responses: Vec<_> =
                    responses.into_inner().take(ids.len()).try_collect().await?;
                match responses.len() == ids.len() {
                    true => Ok(Response::new(responses)),
                    false => Err(Status::unavailable("it ended the renewals")),
                }
            });
            let renewed = renewed.await;
            for response in renewed.map_err(|status| self.target.to_error("a renewal", &status))? {
                self.on_renewed(response.id, response.ttl, sent_at);
            }
        }
        Ok(())
    }

    fn on_renewed(&self, id: i64, ttl: i64, sent_at: Instant) {
        let mut due = self.due.lock();
        if ttl > 0 {
            due.entry(id)
                .and_modify(|due| *due = sent_at + renew_delay(ttl));
        } else if due.remove(&id).is_some() {
            self.is_lost.store(true, Ordering::Relaxed);
        }
    }

    fn ids(&self) -> Vec<i64> {
        self.due.lock().keys().copied().collect()
    }

    async fn grant(&self, id: i64) -> Result<(), CommandError> {
        let Some(ttl) = self.granted_at_source(id).await? else {
            return Ok(());
        };
        let sent_at = Instant::now();
        let granted = self.target.call_with_retry(|connection| async move {
            let mut client = LeaseClient::new(connection);
            client.lease_grant(LeaseGrantRequest { id, ttl }).await
        });
        let due = match granted.await {
            Ok(_) => sent_at + renew_delay(ttl),
            // An earlier run granted the lease. Its remaining time is unknown, so renew it at once.
            Err(status) if status.message() == refusal::LEASE_EXISTS.text => sent_at,
            Err(status) => return Err(self.target.to_error(&format!("lease {id:x}"), &status)),
        };
        self.due.lock().insert(id, due);
        Ok(())
    }

    /// Returns the lease's full TTL in seconds, or `None` if the lease has ended on the source.
    async fn granted_at_source(&self, id: i64) -> Result<Option<i64>, CommandError> {
        let response = self.source.call_with_retry(|connection| async move {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            LeaseClient::new(connection)
                .lease_time_to_live(request)
                .await
        });
        let refused = |status| self.source.to_error("the time of a lease", &status);
        let granted = response.await.map_err(refused)?.granted_ttl;
        Ok((granted > 0).then_some(granted))
    }

    async fn keep_renewing(&self) -> CommandError {
        loop {
            sleep(RENEW_INTERVAL).await;
            let now = Instant::now();
            let is_due = |(id, due): (&i64, &Instant)| (*due <= now).then_some(*id);
            let ids: Vec<i64> = self.due.lock().iter().filter_map(is_due).collect();
            if let Err(error) = self.renew(&ids).await {
                return error;
            }
        }
    }

    async fn keep_revoking(&self) -> CommandError {
        loop {
            sleep(LIST_INTERVAL).await;
            if let Err(error) = self.revoke_ended().await {
                return error;
            }
        }
    }

    async fn revoke_ended(&self) -> Result<(), CommandError> {
        let mut unlisted: BTreeSet<i64> = self.ids().into_iter().collect();
        if unlisted.is_empty() {
            return Ok(());
        }
        let listed = self.source.call_with_retry(|connection| async move {
            let client = LeaseClient::new(connection);
            let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
            client.lease_leases(LeaseLeasesRequest {}).await
        });
        // The list only saves calls. If listing is not permitted, each lease is checked separately.
        for lease in listed.await.unwrap_or_default().leases {
            unlisted.remove(&lease.id);
        }
        let revoked = stream::iter(unlisted).map(|id| self.revoke_if_ended(id));
        revoked
            .buffer_unordered(CONCURRENT_CALLS)
            .try_collect()
            .await
    }

    /// Revokes the lease if it has ended on the source. A lagging member lists too few leases, so this call checks with
    /// the leader.
    async fn revoke_if_ended(&self, id: i64) -> Result<(), CommandError> {
        if self.granted_at_source(id).await?.is_some() {
            return Ok(());
        }
        self.due.lock().remove(&id);
        let revoked = self.target.call_with_retry(|connection| async move {
            let mut client = LeaseClient::new(connection);
            client.lease_revoke(LeaseRevokeRequest { id }).await
        });
        match revoked.await {
            Err(status) if status.message() != refusal::LEASE_NOT_FOUND.text => {
                Err(self.target.to_error("the end of a lease", &status))
            }
            _ => Ok(()),
        }
    }
}

fn renew_delay(ttl: i64) -> Duration {
    Duration::from_secs(ttl.unsigned_abs()) / 3
}
