//! The queue behind locks and elections: each who waits has a key below the name, with his lease, and the oldest key is first.
//!
//! The keys are those that etcd's clients make when they do this by themselves, so both kinds wait in one queue. Each watches only the key
//! before his own, so that a turn wakes one and not all.

use super::EtcdServer;
use super::asker::Asker;
use bytes::Bytes;
use futures::StreamExt;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd::messages::etcdserverpb::request_op::Request as Op;
use understudy_etcd::messages::etcdserverpb::response_op::Response as OpResponse;
use understudy_etcd::messages::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd::refusal;

/// Of the lease for a caller who names none, in seconds, as in etcd.
const TTL: i64 = 60;
/// Who waits looks at the queue so often though nothing happened.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// Somebody's key in a queue.
#[derive(Clone, Debug)]
pub struct Place {
    pub key: Bytes,
    pub created: i64,
    pub lease: i64,
}

/// A place that is first, and when that was seen.
pub type Turn = (Place, Option<pb::ResponseHeader>);

/// All keys of a queue, and of these the first in that order of age.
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

impl Place {
    /// A transaction that does this if the key is still the one that was made then.
    fn if_there(&self, op: Op) -> pb::TxnRequest {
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
        self.if_there(Op::RequestPut(pb::PutRequest {
            key: self.key.clone(),
            value,
            lease: self.lease,
            ..pb::PutRequest::default()
        }))
    }

    pub fn delete(&self) -> pb::TxnRequest {
        self.if_there(Op::RequestDeleteRange(pb::DeleteRangeRequest {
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

/// These services of etcd give these refusals without their codes.
pub fn as_of_queue(status: Status) -> Status {
    match [
        refusal::LEASE_NOT_FOUND.text,
        refusal::PERMISSION_DENIED.text,
    ]
    .contains(&status.message())
    {
        true => Status::unknown(status.message()),
        false => status,
    }
}

fn expired() -> Status {
    Status::unknown("mutex: session is expired")
}

impl EtcdServer {
    /// Waits until the lease is first in the queue. A caller who goes before that leaves the queue, so the waiting outlives his call.
    pub(super) async fn queue(
        &self,
        asker: Asker,
        name: Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<Turn, Status> {
        let (mut tell, told) = oneshot::channel();
        let server = self.clone();
        tokio::spawn(async move {
            let (place, is_new) = match server.enter(&asker, &name, lease, value).await {
                Ok(entered) => entered,
                Err(status) => return drop(tell.send(Err(status))),
            };
            let turn = tokio::select! {
                turn = server.until_first(&asker, &name, &place) => turn,
                () = tell.closed() => Err(Status::cancelled("the caller went")),
            };
            let leave = || async {
                if is_new {
                    // If this fails, the key goes with its lease.
                    let _ = server.transaction(&asker, place.delete()).await;
                }
            };
            if turn.is_err() {
                // Before he hears of it: if he asked again at once, he could get the turn with the key that is being deleted.
                leave().await;
            }
            if let Err(Ok(_)) = tell.send(turn) {
                leave().await;
            }
        });
        let turn = told.await;
        let turn = turn.map_err(|_| Status::unavailable(refusal::STOPPED.text))?;
        turn.map_err(as_of_queue)
    }

    /// Whoever is in the queue already keeps his place. True: he was not.
    async fn enter(
        &self,
        asker: &Asker,
        name: &[u8],
        mut lease: i64,
        value: Bytes,
    ) -> Result<(Place, bool), Status> {
        if lease == 0 {
            lease = rand::random_range(1..=i64::MAX);
            let asked = pb::LeaseGrantRequest {
                id: lease,
                ttl: TTL,
            };
            self.ask(asker, Kind::Grant(asked)).await?;
        }
        let sign = if lease < 0 { "-" } else { "" };
        let id = format!("/{sign}{:x}", lease.unsigned_abs());
        let mut place = Place {
            key: [name, id.as_bytes()].concat().into(),
            created: 0,
            lease,
        };
        let mut asked = place.put(value.clone());
        let request = Some(Op::RequestRange(place.get()));
        asked.failure.push(pb::RequestOp { request });
        let answer = self.transaction(asker, asked).await?;
        place.created = revision(&answer.header);
        let first = answer.responses.into_iter().next();
        let Some(OpResponse::ResponseRange(found)) = first.and_then(|first| first.response) else {
            return Ok((place, true));
        };
        let found = found.kvs.first().ok_or_else(expired)?;
        place.created = found.create_revision;
        if found.value != value {
            self.transaction(asker, place.put(value)).await?;
        }
        Ok((place, false))
    }

    /// The own key is looked at after the others: a lease that ended while it waited gets no turn.
    async fn until_first(&self, asker: &Asker, name: &[u8], place: &Place) -> Result<Turn, Status> {
        let before = pb::RangeRequest {
            max_create_revision: place.created - 1,
            keys_only: true,
            ..end_of_queue(name, SortOrder::Descend)
        };
        loop {
            let others = self.read_range(asker, before.clone()).await?;
            let own = self.read_range(asker, place.get()).await?;
            if own.kvs.first().map(|own| own.create_revision) != Some(place.created) {
                return Err(expired());
            }
            let Some(other) = others.kvs.first() else {
                self.check_lease(asker, place.lease).await?;
                return Ok((place.clone(), own.header));
            };
            let keys = [other.key.clone(), place.key.clone()];
            let deleted = self.until_deleted(asker, keys, revision(&others.header));
            timeout(LOOK_EVERY, deleted).await.unwrap_or(Ok(()))?;
        }
    }

    /// A lease with many keys is gone before the last of them.
    async fn check_lease(&self, asker: &Asker, id: i64) -> Result<(), Status> {
        let asked = pb::LeaseTimeToLiveRequest { id, keys: false };
        match self.ask(asker, Kind::TimeToLive(asked)).await? {
            (Answered::TimeToLive(lease), _) if lease.ttl >= 0 => Ok(()),
            _ => Err(expired()),
        }
    }

    /// Returns when one of them was deleted after that revision, or when that cannot be known any more.
    async fn until_deleted(
        &self,
        asker: &Asker,
        keys: [Bytes; 2],
        after: i64,
    ) -> Result<(), Status> {
        let watches = keys.map(|key| pb::WatchCreateRequest {
            key,
            start_revision: after + 1,
            filters: vec![FilterType::Noput.into()],
            ..pb::WatchCreateRequest::default()
        });
        let mut told = self.watch_these(asker, watches.into()).await?;
        while let Some(answer) = told.next().await.transpose()? {
            if answer.canceled || !answer.events.is_empty() {
                break;
            }
        }
        Ok(())
    }
}
