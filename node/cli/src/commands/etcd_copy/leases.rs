//! The leases of copied keys: each is granted here under its id and with its whole time, and lives as long as the source has it.
//!
//! Their holders renew them at the source only, so the copy renews them here: also while the source does not answer, for keys that ended
//! here by mistake would not come back by a watch. If one ends all the same, that is noted, and all keys are compared again.

use super::servers::{ANSWER_BYTES_MAX, Servers};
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

/// Well below a third of the shortest lease.
const RENEW_EVERY: Duration = Duration::from_millis(200);
/// How often the source is asked for its leases. Their keys do not wait for that: the watch tells of them.
const LIST_EVERY: Duration = Duration::from_secs(2);
const ASKED_AT_ONCE: usize = 32;
/// In one call.
const RENEWED_AT_ONCE: usize = 1_000;

pub struct Leases<'a> {
    source: &'a Servers,
    here: &'a Servers,
    /// When each is to be renewed. The source had all of them, and they were granted here.
    due: Mutex<BTreeMap<i64, Instant>>,
    is_lost: AtomicBool,
}

impl<'a> Leases<'a> {
    pub fn new(source: &'a Servers, here: &'a Servers) -> Leases<'a> {
        Leases {
            source,
            here,
            due: Mutex::default(),
            is_lost: AtomicBool::new(false),
        }
    }

    /// For as long as nothing is refused.
    pub async fn keep(&self) -> CommandError {
        tokio::select! {
            error = self.keep_renewing() => error,
            error = self.keep_revoking() => error,
        }
    }

    /// Afterwards `has` those that the source still has. 0 stands for no lease.
    pub async fn bring_over(&self, ids: impl Iterator<Item = i64>) -> Result<(), CommandError> {
        let new: BTreeSet<i64> = ids.filter(|id| !self.has(*id)).collect();
        let granted = stream::iter(new).map(|id| self.grant(id));
        granted.buffer_unordered(ASKED_AT_ONCE).try_collect().await
    }

    /// Whether a key can be written with it.
    pub fn has(&self, id: i64) -> bool {
        id == 0 || self.due.lock().contains_key(&id)
    }

    pub fn count(&self) -> usize {
        self.due.lock().len()
    }

    /// Whether one ended here by itself since this was last asked.
    pub fn take_lost(&self) -> bool {
        self.is_lost.swap(false, Ordering::Relaxed)
    }

    pub async fn renew_all(&self) -> Result<(), CommandError> {
        self.renew(&self.ids()).await
    }

    /// Those that turn out to have ended here are forgotten.
    pub async fn renew(&self, ids: &[i64]) -> Result<(), CommandError> {
        for ids in ids.chunks(RENEWED_AT_ONCE) {
            let asked = Instant::now();
            let renewed = self.here.ask(|connection| async move {
                let requests: Vec<_> = ids.iter().map(|&id| LeaseKeepAliveRequest { id }).collect();
                let mut client = LeaseClient::new(connection);
                let answers = client.lease_keep_alive(stream::iter(requests)).await?;
                let answers: Vec<_> = answers.into_inner().take(ids.len()).try_collect().await?;
                match answers.len() == ids.len() {
                    true => Ok(Response::new(answers)),
                    false => Err(Status::unavailable("it ended the renewals")),
                }
            });
            let renewed = renewed.await;
            for answer in renewed.map_err(|status| self.here.refused("a renewal", &status))? {
                self.on_renewed(answer.id, answer.ttl, asked);
            }
        }
        Ok(())
    }

    fn on_renewed(&self, id: i64, ttl: i64, asked: Instant) {
        let mut due = self.due.lock();
        if ttl > 0 {
            due.entry(id).and_modify(|due| *due = asked + third(ttl));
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
        let asked = Instant::now();
        let granted = self.here.ask(|connection| async move {
            let mut client = LeaseClient::new(connection);
            client.lease_grant(LeaseGrantRequest { id, ttl }).await
        });
        let due = match granted.await {
            Ok(_) => asked + third(ttl),
            // By an earlier run, and nobody knows how much of its time is left.
            Err(status) if status.message() == refusal::LEASE_EXISTS.text => asked,
            Err(status) => return Err(self.here.refused(&format!("lease {id:x}"), &status)),
        };
        self.due.lock().insert(id, due);
        Ok(())
    }

    /// Its whole time in seconds. `None`: it has ended.
    async fn granted_at_source(&self, id: i64) -> Result<Option<i64>, CommandError> {
        let answer = self.source.ask(|connection| async move {
            let asked = LeaseTimeToLiveRequest { id, keys: false };
            LeaseClient::new(connection).lease_time_to_live(asked).await
        });
        let refused = |status| self.source.refused("the time of a lease", &status);
        let granted = answer.await.map_err(refused)?.granted_ttl;
        Ok((granted > 0).then_some(granted))
    }

    async fn keep_renewing(&self) -> CommandError {
        loop {
            sleep(RENEW_EVERY).await;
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
            sleep(LIST_EVERY).await;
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
        let listed = self.source.ask(|connection| async move {
            let client = LeaseClient::new(connection);
            let mut client = client.max_decoding_message_size(ANSWER_BYTES_MAX);
            client.lease_leases(LeaseLeasesRequest {}).await
        });
        // The list only saves questions: whoever may not have it asks for each lease.
        for lease in listed.await.unwrap_or_default().leases {
            unlisted.remove(&lease.id);
        }
        let revoked = stream::iter(unlisted).map(|id| self.revoke_if_ended(id));
        revoked.buffer_unordered(ASKED_AT_ONCE).try_collect().await
    }

    /// A member that lags lists too few, so the leader is asked.
    async fn revoke_if_ended(&self, id: i64) -> Result<(), CommandError> {
        if self.granted_at_source(id).await?.is_some() {
            return Ok(());
        }
        self.due.lock().remove(&id);
        let revoked = self.here.ask(|connection| async move {
            let mut client = LeaseClient::new(connection);
            client.lease_revoke(LeaseRevokeRequest { id }).await
        });
        match revoked.await {
            Err(status) if status.message() != refusal::LEASE_NOT_FOUND.text => {
                Err(self.here.refused("the end of a lease", &status))
            }
            _ => Ok(()),
        }
    }
}

fn third(ttl: i64) -> Duration {
    Duration::from_secs(ttl.unsigned_abs()) / 3
}
