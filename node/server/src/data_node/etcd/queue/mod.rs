//! The queue behind locks and elections. Each waiter has a key under the queue's name, attached to its lease, and the
//! oldest key is first.
//!
//! The keys are the same as those that etcd's client libraries create for their own locks, so both kinds of waiters
//! share one queue. A waiter watches only the key before its own, so that a release wakes one waiter and not all.

mod election;
mod lock;

use super::{caller::EtcdCaller, kv::KvService, shard::EtcdShard, watch::WatchService};
use bytes::Bytes;
use futures::StreamExt;
use std::{sync::Arc, time::Duration};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd::messages::etcdserverpb::request_op::Request as Op;
use understudy_etcd::messages::etcdserverpb::response_op::Response as OpResponse;
use understudy_etcd::messages::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd::refusal;

/// The time to live, in seconds, of the lease for a caller that names none, as in etcd.
const DEFAULT_TTL: i64 = 60;
/// The interval at which a waiter rechecks the queue even without an event.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A waiter's key in a queue.
#[derive(Clone, Debug)]
pub struct QueueEntry {
    pub key: Bytes,
    /// The key's create revision, which determines its place in the queue.
    pub created: i64,
    pub lease: i64,
}

/// An entry that is first in its queue, and the header of the read that showed it.
pub type Acquired = (QueueEntry, Option<pb::ResponseHeader>);

/// Builds the request for the queue's oldest key (`Ascend`) or newest key (`Descend`).
pub fn end_of_queue(name: &[u8], order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest {
        key: [name, b"/"].concat().into(),
        // The byte after the slash.
        range_end: [name, b"0"].concat().into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..pb::RangeRequest::default()
    }
}

pub fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl QueueEntry {
    /// Builds a transaction that runs `op` if the key still has this entry's create revision.
    fn if_unchanged(&self, op: Op) -> pb::TxnRequest {
        let compare = pb::Compare {
            target: CompareTarget::Create.into(),
            key: self.key.clone(),
            target_union: Some(TargetUnion::CreateRevision(self.created)),
            ..pb::Compare::default()
        };
        pb::TxnRequest {
            compare: vec![compare],
            success: vec![pb::RequestOp { request: Some(op) }],
            failure: Vec::new(),
        }
    }

    pub fn put(&self, value: Bytes) -> pb::TxnRequest {
        self.if_unchanged(Op::RequestPut(pb::PutRequest {
            key: self.key.clone(),
            value,
            lease: self.lease,
            ..pb::PutRequest::default()
        }))
    }

    pub fn delete(&self) -> pb::TxnRequest {
        self.if_unchanged(Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key: self.key.clone(),
            ..pb::DeleteRangeRequest::default()
        }))
    }

    fn get(&self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.key.clone(),
            ..pb::RangeRequest::default()
        }
    }
}

fn expired() -> Status {
    Status::unknown("mutex: session is expired")
}

/// Implements the `Lock` and `Election` services.
#[derive(Clone, Debug)]
pub struct QueueService {
    shard: Arc<EtcdShard>,
    kv: Arc<KvService>,
    watch: Arc<WatchService>,
}

impl QueueService {
    pub fn new(shard: Arc<EtcdShard>, kv: Arc<KvService>, watch: Arc<WatchService>) -> Self {
        Self { shard, kv, watch }
    }

    /// Waits until the lease is first in the queue. The wait runs in its own task, so that a caller that disconnects is
    /// removed from the queue.
    async fn wait_in_queue(
        &self,
        caller: EtcdCaller,
        name: Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<Acquired, Status> {
        let (mut sender, receiver) = oneshot::channel();
        let service = self.clone();
        tokio::spawn(async move {
            let (entry, is_new) = match service.enqueue(&caller, &name, lease, value).await {
                Ok(entered) => entered,
                Err(status) => return drop(sender.send(Err(status))),
            };
            let acquired = tokio::select! {
                acquired = service.wait_until_first(&caller, &name, &entry) => acquired,
                () = sender.closed() => Err(Status::cancelled("the caller disconnected")),
            };
            let leave = || async {
                if is_new {
                    // If this fails, the key is deleted when its lease expires.
                    let _ = service.kv.transaction(&caller, entry.delete()).await;
                }
            };
            if acquired.is_err() {
                // Leave before responding. Otherwise an immediate retry could acquire the lock with the key that is
                // being deleted.
                leave().await;
            }
            if let Err(Ok(_)) = sender.send(acquired) {
                leave().await;
            }
        });
        let acquired = receiver.await;
        acquired.map_err(|_| Status::unavailable(refusal::STOPPED.text))?
    }

    /// Adds the lease to the queue. A lease that is already queued keeps its position. The flag in the result says
    /// whether the entry is new.
    async fn enqueue(
        &self,
        caller: &EtcdCaller,
        name: &[u8],
        mut lease: i64,
        value: Bytes,
    ) -> Result<(QueueEntry, bool), Status> {
        if lease == 0 {
            lease = rand::random_range(1..=i64::MAX);
            let req = pb::LeaseGrantRequest {
                id: lease,
                ttl: DEFAULT_TTL,
            };
            self.shard.execute(caller, Kind::Grant(req)).await?;
        }
        let sign = if lease < 0 { "-" } else { "" };
        let id = format!("/{sign}{:x}", lease.unsigned_abs());
        let mut entry = QueueEntry {
            key: [name, id.as_bytes()].concat().into(),
            created: 0,
            lease,
        };
        let mut req = entry.put(value.clone());
        let request = Some(Op::RequestRange(entry.get()));
        req.failure.push(pb::RequestOp { request });
        self.kv.check_txn_size(&req, 0)?;
        let response = self.kv.transaction(caller, req).await?;
        entry.created = revision(&response.header);
        let first = response.responses.into_iter().next();
        let Some(OpResponse::ResponseRange(existing)) = first.and_then(|first| first.response)
        else {
            return Ok((entry, true));
        };
        let existing = existing.kvs.first().ok_or_else(expired)?;
        entry.created = existing.create_revision;
        if existing.value != value {
            self.kv.transaction(caller, entry.put(value)).await?;
        }
        Ok((entry, false))
    }

    /// Waits until the entry is first. Its own key is read after the others, so that a lease that expired during the
    /// wait acquires nothing.
    async fn wait_until_first(
        &self,
        caller: &EtcdCaller,
        name: &[u8],
        entry: &QueueEntry,
    ) -> Result<Acquired, Status> {
        let predecessor = pb::RangeRequest {
            max_create_revision: entry.created - 1,
            keys_only: true,
            ..end_of_queue(name, SortOrder::Descend)
        };
        loop {
            let others = self.kv.read_range(caller, predecessor.clone()).await?;
            let own = self.kv.read_range(caller, entry.get()).await?;
            if own.kvs.first().map(|own| own.create_revision) != Some(entry.created) {
                return Err(expired());
            }
            let Some(other) = others.kvs.first() else {
                self.check_lease(caller, entry.lease).await?;
                return Ok((entry.clone(), own.header));
            };
            let keys = [other.key.clone(), entry.key.clone()];
            let deleted = self.wait_for_deletion(caller, keys, revision(&others.header));
            timeout(RECHECK_INTERVAL, deleted).await.unwrap_or(Ok(()))?;
        }
    }

    /// Checks that the lease exists. The waiter's key alone does not prove that, because a lease with many keys is
    /// removed before its last keys are.
    async fn check_lease(&self, caller: &EtcdCaller, id: i64) -> Result<(), Status> {
        let req = pb::LeaseTimeToLiveRequest { id, keys: false };
        match self.shard.execute(caller, Kind::TimeToLive(req)).await? {
            (ResponseKind::TimeToLive(lease), _) if lease.ttl >= 0 => Ok(()),
            _ => Err(expired()),
        }
    }

    /// Waits until one of the keys is deleted after the revision `after`, or until the watch is cancelled.
    async fn wait_for_deletion(
        &self,
        caller: &EtcdCaller,
        keys: [Bytes; 2],
        after: i64,
    ) -> Result<(), Status> {
        let watches = keys.map(|key| pb::WatchCreateRequest {
            key,
            start_revision: after + 1,
            filters: vec![FilterType::Noput.into()],
            ..pb::WatchCreateRequest::default()
        });
        let mut responses = self.watch.start_watches(caller, watches.into()).await?;
        while let Some(response) = responses.next().await.transpose()? {
            if response.canceled || !response.events.is_empty() {
                break;
            }
        }
        Ok(())
    }
}
