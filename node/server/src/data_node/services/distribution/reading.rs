//! Reads the store for subscribers: new changes once for all of them, and a catch-up for each subscriber that connects.
//!
//! An *open update* waits for the subscribers' consent, and is sent to them as an *offer*. A *feed* broadcasts each
//! step (`Advance`) from one state to the next to all local subscribers.

use crate::data_node::node::{Node, store_failure};
use crate::distribution::{
    Advance, CatchUpItem, Change, Decided, Feed, Offer, PART_BYTES, Source, SubscriberState,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use understudy_proto::failure::Failure;
use understudy_proto::large_file::{FileHash, LargeFile};
use understudy_proto::limits::SHARED_UPDATE_BYTES_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_response::Update;
use understudy_proto::{LogPosition, RequestId, ShardId, SubscriberId};
use understudy_protocol::consent::{ConsentEvent, OpenUpdate};
use understudy_protocol::record::conflict::is_reserved;
use understudy_protocol::store::StoreError;
use understudy_store::storage::{self, CatchUp, Database, HeldState};
use understudy_wire as wire;

/// This node's replica of a distribution.
#[derive(Clone)]
pub(super) struct StoredReplica {
    pub node: Arc<Node>,
    pub shard: ShardId,
}

/// The replica as a `Source` for subscriber streams. `feed` knows how stale the replica is.
pub(super) struct ServedReplica {
    pub stored: StoredReplica,
    pub feed: Arc<Feed>,
}

impl Source for ServedReplica {
    fn catch_up(
        &self,
        scope: &Scope,
        subscriber: Option<&SubscriberState>,
    ) -> mpsc::Receiver<Result<CatchUpItem, Failure>> {
        if subscriber.is_none() && !self.feed.is_fresh() {
            // A new subscriber would mistake a stale, empty replica for an empty namespace.
            let (sender, items) = mpsc::channel(1);
            let _ = sender.try_send(Ok(CatchUpItem::Behind));
            return items;
        }
        let (StoredReplica { node, shard }, scope) = (self.stored.clone(), scope.clone());
        let since = subscriber.map(|state| HeldState {
            at: state.at,
            scope: state.scope.clone(),
        });
        node.stream_store(Some(shard), move |database, emit| {
            let mut header = Update::default();
            let mut send = |read| to_item(&mut header, read).is_none_or(&mut *emit);
            database.catch_up(shard, &scope, since.as_ref(), PART_BYTES, &mut send)
        })
    }

    fn file(
        &self,
        key: &Bytes,
        hash: FileHash,
    ) -> BoxFuture<'static, Result<Option<LargeFile>, Failure>> {
        let (replica, key) = (self.stored.clone(), key.clone());
        let shard = replica.shard;
        Box::pin(async move {
            replica
                .read(move |database| database.referenced_file(shard, &key, hash))
                .await
        })
    }

    fn file_part(
        &self,
        hash: FileHash,
        number: u32,
    ) -> BoxFuture<'static, Result<Option<Bytes>, Failure>> {
        let replica = self.stored.clone();
        let shard = replica.shard;
        Box::pin(async move {
            replica
                .read(move |database| database.file_part(shard, hash, number))
                .await
        })
    }
}

/// Converts the store's next result to an item. The first result only fills `header`, the fields that all parts share.
fn to_item(header: &mut Update, read: CatchUp) -> Option<CatchUpItem> {
    let mut part = header.clone();
    match read {
        CatchUp::Behind => return Some(CatchUpItem::Behind),
        CatchUp::Begins {
            through,
            is_full: whole,
            cut_off,
        } => {
            *header = Update {
                through: Some(wire::log_position(through)),
                whole,
                cut_off,
                more: true,
                ..Update::default()
            };
            return None;
        }
        CatchUp::Objects(objects) => {
            let objects = objects.into_iter();
            part.objects = objects.map(|(key, it)| wire::object(&key, it)).collect();
        }
        CatchUp::Deleted(keys) => part.deleted = keys,
        CatchUp::Unchanged(keys) => part.unchanged = keys,
        CatchUp::End(open_updates) => {
            part.more = false;
            return Some(CatchUpItem::Last(part, open_updates));
        }
    }
    Some(CatchUpItem::Part(part))
}

impl StoredReplica {
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Database) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Failure> {
        let read = self.node.read_replica(self.shard, read).await?;
        read.map_err(|error| store_failure(&error))
    }

    /// Returns the feed's first step, which holds only the open updates. The `offered` updates that are no longer open are
    /// reported as not applied, because their outcome is not read from the log.
    pub async fn begin(&self, offered: &[Arc<Offer>]) -> Result<Advance, Failure> {
        let shard = self.shard;
        let positions: Vec<LogPosition> = offered.iter().map(|offer| offer.opened).collect();
        let read = self.read(move |database| database.open_updates(shard, &positions));
        let read = read.await?;
        let is_open = |offer: &Offer| read.updates.iter().any(|open| open.opened == offer.opened);
        let decided = offered.iter().filter(|offer| !is_open(offer));
        let decided = decided.map(|offer| Decided {
            update: offer.update,
            opened: offer.opened,
            at: read.upto,
            applied: false,
        });
        let decided = decided.collect();
        let opened = read.updates.into_iter();
        let opened = opened.filter_map(|it| Some(to_offer((it.update, it.opened), it.contents?)));
        Ok(Advance {
            from: read.upto,
            to: read.upto,
            epoch_starts: read.epoch_starts,
            changes: Some(Vec::new()),
            opened: opened.collect(),
            decided,
        })
    }

    /// Returns the step from `from` to the newest state.
    pub async fn advance(
        &self,
        from: LogPosition,
        offered: &[Arc<Offer>],
    ) -> Result<Advance, Failure> {
        let (shard, bytes_max) = (self.shard, SHARED_UPDATE_BYTES_MAX);
        let read = self.read(move |database| database.changed_after(shard, from, bytes_max));
        let read = read.await?;
        let Some((changes, consent)) = read.changes else {
            let open = self.begin(offered).await?;
            return Ok(Advance {
                from,
                changes: None,
                ..open
            });
        };
        let mut advance = Advance {
            from,
            to: read.upto,
            epoch_starts: read.epoch_starts,
            changes: Some(changes.into_iter().map(to_change).collect()),
            ..Advance::default()
        };
        for (at, event) in consent {
            match event {
                ConsentEvent::Opened(update, open) => {
                    advance.opened.push(to_offer((update, at), *open));
                }
                ConsentEvent::Decided {
                    update,
                    opened,
                    applied,
                } => {
                    // An update that is already decided is not offered.
                    advance.opened.retain(|offer| offer.opened != opened);
                    advance.decided.push(Decided {
                        update,
                        opened,
                        at,
                        applied,
                    });
                }
            }
        }
        Ok(advance)
    }

    /// Returns the scopes that the log has recorded for these consenting subscribers.
    pub async fn scopes_of(
        &self,
        ids: Vec<SubscriberId>,
    ) -> Result<HashMap<SubscriberId, Scope>, Failure> {
        let shard = self.shard;
        let read = self.read(move |database| database.subscribers(shard, &ids));
        let recorded = read.await?.into_iter();
        Ok(recorded.map(|(id, it)| (id, it.scope)).collect())
    }
}

fn to_change(change: storage::Change) -> Change {
    Change {
        object: change
            .object
            .map(|object| wire::object(&change.key, object)),
        key: change.key,
        first: change.first,
        last: change.last,
    }
}

fn to_offer(id: (RequestId, LogPosition), open: OpenUpdate) -> Arc<Offer> {
    // An update may resolve a conflict, whose reserved key subscribers never hold.
    let objects = open
        .objects
        .into_iter()
        .filter(|(key, _)| !is_reserved(key));
    let objects = objects.map(|(key, state)| {
        let object = wire::offer_object(&key, state);
        (key, object)
    });
    let time = Duration::from_millis(open.consent.time.as_millis());
    Arc::new(Offer::new(id, time, objects.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};
    use understudy_protocol::consent::Consent;
    use understudy_protocol::record::conflict::conflict_key;

    #[test]
    fn an_offer_omits_conflict_keys_even_for_the_full_scope() {
        let id = RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        };
        let at = LogPosition::new(1, 4);
        let open = OpenUpdate {
            fingerprint: 0,
            ops: Vec::new(),
            preconditions: Vec::new(),
            consent: Consent {
                time: understudy_protocol::time::Duration::from_millis(5_000),
                willing: false,
            },
            objects: vec![("x".into(), None), (conflict_key(id, at), None)],
        };
        let all = Scope::new([Bytes::new()]).unwrap();
        let offered = to_offer((id, at), open).within(&all).unwrap();
        assert_eq!(offered.deleted, [Bytes::from("x")]);
    }
}
