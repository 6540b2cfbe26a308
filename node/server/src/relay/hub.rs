//! The state of a relay. The hub receives two things from the upstream server, and passes them to the relay's
//! subscribers: newer states of the namespace, and *offers*, which are updates that wait for the subscribers' consent.
//! An offer is *open* until it is decided. The *feed* broadcasts both to the subscribers' streams.
//!
//! The subscription's thread calls the hub in log order. The hub also serves the catch-ups of new subscribers. It makes
//! no decisions.

use crate::distribution::{
    Advance, CatchUpItem, Decided, Feed, FreshUpTo, Offer, PART_BYTES, Source, SubscriberState,
    UpdateId,
};
use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use understudy_client::subscriber::machine::Part;
use understudy_client::subscriber::relay::RelayState;
use understudy_client::subscriber::relaying::{Files, Kept, Own, Relaying, Saved};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::large_file::{FileHash, LargeFile};
use understudy_proto::limits::{RELAYS_MAX, SHARED_UPDATE_BYTES_MAX};
use understudy_proto::scope::Scope;
use understudy_proto::v1::Object;
use understudy_proto::v1::subscribe_request::Kind;
use understudy_proto::v1::subscribe_response::{self as response, Begun};
use understudy_proto::{LogPosition, SubscriberId};
use understudy_protocol::feed::Difference;
use understudy_runtime::clock;
use understudy_wire as wire;

/// The time after a stream's first state within which the upstream server repeats all open offers. Offers not repeated
/// by then count as decided.
const REOFFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of catch-up parts queued per subscriber, besides the one being built.
const PARTS_MAX: usize = 1;

/// The cached state and the feed of a relay.
#[derive(Debug, Default)]
pub struct Hub {
    pub feed: Arc<Feed>,
    state: Mutex<RelayState<Kept>>,
    upstream: Mutex<Upstream>,
    /// The ids of the relays that the state passed through: this relay, then those upstream. Downstream relays need
    /// them to detect cycles.
    chain: watch::Sender<Vec<Bytes>>,
    /// The current stream to the upstream server.
    stream: watch::Sender<Option<UpstreamSender>>,
}

/// The sending side of a stream that the upstream server has accepted.
#[derive(Clone, Debug)]
pub struct UpstreamSender {
    pub sender: mpsc::Sender<Kind>,
    /// Whether the server accepts compressed reports of subscribers that advanced together.
    pub takes_moves: bool,
}

#[derive(Debug, Default)]
struct Upstream {
    id: SubscriberId,
    /// The ids of the cluster and of the namespace. `None` until they are known.
    origin: Option<(Bytes, u64)>,
    files: Files,
    /// The sender of a new stream that no server has accepted yet.
    sender: Option<mpsc::Sender<Kind>>,
    /// The latest time at which the cached state is known to have been current.
    fresh_at: Option<Instant>,
    /// The accepted offer whose update produces the next state.
    applied: Option<Decided>,
    /// The time at which the current stream delivered its first state.
    synced_at: Option<Instant>,
    /// The offers that were open on the previous stream and were not repeated yet.
    unconfirmed: BTreeSet<UpdateId>,
}

/// Methods for the relay's service.
impl Hub {
    pub fn id(&self) -> SubscriberId {
        self.upstream.lock().id
    }

    /// Returns the ids of the cluster and of the namespace, once there is a cached state.
    pub fn origin(&self) -> Option<(Bytes, u64)> {
        let has_state = self.state.lock().at().is_some();
        self.upstream.lock().origin.clone().filter(|_| has_state)
    }

    /// Whether the cached state has all objects of a scope.
    pub fn covers(&self, scope: &Scope) -> bool {
        self.state.lock().covers(scope)
    }

    /// Returns the state's log position and its maximum staleness.
    pub fn position_and_age(&self) -> (Option<LogPosition>, Option<Duration>) {
        let at = self.state.lock().at();
        let fresh = self.upstream.lock().fresh_at;
        (at, fresh.map(|fresh| fresh.elapsed()))
    }

    pub fn chain(&self) -> watch::Receiver<Vec<Bytes>> {
        self.chain.subscribe()
    }

    pub fn stream(&self) -> watch::Receiver<Option<UpstreamSender>> {
        self.stream.subscribe()
    }

    fn set_chain(&self, id: SubscriberId, relays: &[Bytes]) {
        let own = Bytes::copy_from_slice(&id.to_bytes());
        let chain: Vec<Bytes> = [own].into_iter().chain(relays.iter().cloned()).collect();
        self.chain.send_if_modified(|known| {
            let changed = *known != chain;
            *known = chain;
            changed
        });
    }

    /// Publishes opened and decided offers in a step that changes no object.
    fn publish_offers(&self, opened: Vec<Arc<Offer>>, decided: Vec<Decided>) {
        let state = self.state.lock();
        let at = state.at().unwrap_or_default();
        self.feed.advance(Advance {
            opened,
            decided,
            ..Advance::between_states(at, at, Some(Vec::new()))
        });
    }
}

impl Relaying for Hub {
    fn begins_with(&self, own: &Own) {
        let mut upstream = self.upstream.lock();
        upstream.id = own.id;
        upstream.origin.clone_from(&own.of);
        upstream.files = own.files.clone();
        let fresh_ms = Some(own.fresh_ms).filter(|fresh| *fresh > 0);
        let age =
            fresh_ms.map(|fresh| Duration::from_millis(clock::unix_ms().saturating_sub(fresh)));
        upstream.fresh_at = age.and_then(|age| Instant::now().checked_sub(age));
        drop(upstream);
        self.set_chain(own.id, &[]);
    }

    fn begins(&self, sender: mpsc::Sender<Kind>) {
        let offers = self.feed.offers();
        let mut upstream = self.upstream.lock();
        upstream.applied = None;
        upstream.synced_at = None;
        upstream.unconfirmed = offers.iter().map(|it| (it.update, it.opened)).collect();
        upstream.sender = Some(sender);
    }

    fn begun(&self, begun: &Begun) -> Result<(), String> {
        let id = self.id();
        if begun.relays.iter().any(|relay| relay[..] == id.to_bytes()) {
            return Err(
                "its state comes through this relay itself, and relays in a ring get no updates: change the setting follow"
                    .to_string(),
            );
        }
        if begun.relays.len() >= RELAYS_MAX {
            return Err(format!(
                "its state comes through {} relays, and at most {RELAYS_MAX} follow one another: name a node or an earlier relay in the setting follow",
                begun.relays.len()
            ));
        }
        let sender = {
            let mut upstream = self.upstream.lock();
            upstream.origin = Some((begun.cluster_id.clone(), begun.namespace_id));
            upstream.sender.take()
        };
        self.set_chain(id, &begun.relays);
        if let Some(sender) = sender {
            let takes_moves = begun.takes_moves;
            let upstream_sender = UpstreamSender {
                sender,
                takes_moves,
            };
            self.stream.send_replace(Some(upstream_sender));
        }
        Ok(())
    }

    fn offered(&self, offer: &response::Offer) {
        let Ok(update) = wire::to_request_id(offer.update.clone()) else {
            return;
        };
        let opened = wire::to_log_position(offer.opened);
        self.upstream.lock().unconfirmed.remove(&(update, opened));
        // A repeated offer replaces the known one, because a new primary grants more time. Subscribers that have the
        // offer are not asked again, and their answers are resent on this stream.
        let put = offer.objects.iter().cloned();
        let put = put.map(|object| (object.key.clone(), Some(object)));
        let deleted = offer.deleted.iter().map(|key| (key.clone(), None));
        let mut objects: Vec<_> = put.chain(deleted).collect();
        objects.sort_by(|(one, _), (other, _)| one.cmp(other));
        let left = Duration::from_millis(offer.left_ms.into());
        let offer = Offer {
            is_open: true,
            ..Offer::new((update, opened), left, objects)
        };
        self.publish_offers(vec![Arc::new(offer)], Vec::new());
        self.feed.resend_for(update);
    }

    fn settled(&self, settled: &response::Settled) {
        let Ok(update) = wire::to_request_id(settled.update.clone()) else {
            return;
        };
        let opened = wire::to_log_position(settled.opened);
        let decided = Decided {
            update,
            opened,
            at: wire::to_log_position(settled.through),
            applied: settled.taken,
        };
        self.upstream.lock().unconfirmed.remove(&(update, opened));
        match settled.taken {
            true => self.upstream.lock().applied = Some(decided),
            false => self.publish_offers(Vec::new(), vec![decided]),
        }
    }

    fn has(&self, saved: &Saved<Kept>, cut_off: bool) {
        let step = self.state.lock().update(saved, cut_off);
        let (fresh, decided, expired) = {
            let mut upstream = self.upstream.lock();
            let synced_at = *upstream.synced_at.get_or_insert_with(Instant::now);
            let expired = match synced_at.elapsed() >= REOFFER_TIMEOUT {
                true => std::mem::take(&mut upstream.unconfirmed),
                false => BTreeSet::new(),
            };
            let decided = upstream.applied.take_if(|_| step.is_some());
            (upstream.fresh_at, decided, expired)
        };
        let at = saved.newest.at;
        self.feed.set_freshness(FreshUpTo { at, fresh });
        if let Some(step) = step {
            let differences = step.changes.and_then(differences);
            self.feed.advance(Advance {
                decided: decided.into_iter().collect(),
                ..Advance::between_states(step.from, step.to, differences)
            });
        }
        let expired = expired.into_iter().map(|(update, opened)| Decided {
            update,
            opened,
            at,
            applied: false,
        });
        let expired: Vec<Decided> = expired.collect();
        if !expired.is_empty() {
            self.publish_offers(Vec::new(), expired);
        }
    }

    fn fresh(&self, at: Instant) {
        let mut upstream = self.upstream.lock();
        upstream.fresh_at = upstream.fresh_at.max(Some(at));
    }
}

/// Converts the changes for the feed. Returns `None` if they are too large to keep in memory for all subscribers, or
/// cannot be read.
fn differences(changes: Vec<(Bytes, Option<Kept>)>) -> Option<Vec<Difference<Object>>> {
    let size = |(key, object): &(Bytes, Option<Kept>)| {
        key.len() as u64 + object.as_ref().map_or(0, Kept::bytes)
    };
    if changes.iter().map(size).sum::<u64>() > SHARED_UPDATE_BYTES_MAX as u64 {
        return None;
    }
    let difference = |(key, object): (Bytes, Option<Kept>)| match object {
        Some(object) => Some((key, Some((object.pair(), object.wire().ok()?)))),
        None => Some((key, None)),
    };
    changes.into_iter().map(difference).collect()
}

/// Converts a part of a catch-up to its message. May read large objects from the disk.
fn to_update(part: Part<Kept>, cut_off: bool) -> io::Result<response::Update> {
    let objects = part.objects.iter().map(|(_, object)| object.wire());
    Ok(response::Update {
        through: Some(wire::log_position(part.through)),
        objects: objects.collect::<io::Result<_>>()?,
        deleted: part.deleted,
        unchanged: part.unchanged,
        whole: part.whole,
        cut_off,
        more: part.more,
    })
}

impl Source for Hub {
    fn catch_up(
        &self,
        scope: &Scope,
        has: Option<&SubscriberState>,
    ) -> mpsc::Receiver<Result<CatchUpItem, Failure>> {
        let (sender, receiver) = mpsc::channel(PARTS_MAX);
        let offers = self.feed.offers();
        let open_offers = offers.iter().map(|it| (it.update, it.opened)).collect();
        let has = has.map(|has| (has.at, &has.scope));
        let Some(catch_up) = self.state.lock().catch_up(scope, has) else {
            // The channel is empty, so the send succeeds.
            drop(sender.try_send(Ok(CatchUpItem::Behind)));
            return receiver;
        };
        // Sending may read large objects from the disk, and waits for the subscriber.
        tokio::task::spawn_blocking(move || {
            let (cut_off, mut open_offers) = (catch_up.cut_off, Some(open_offers));
            catch_up.send(PART_BYTES as u64, |part| {
                let item = match to_update(part, cut_off) {
                    Ok(update) if update.more => Ok(CatchUpItem::Part(update)),
                    Ok(update) => Ok(CatchUpItem::Last(
                        update,
                        open_offers.take().unwrap_or_default(),
                    )),
                    Err(error) => Err(unreadable(&error)),
                };
                let is_readable = item.is_ok();
                sender.blocking_send(item).is_ok() && is_readable
            });
        });
        receiver
    }

    fn file(
        &self,
        key: &Bytes,
        hash: FileHash,
    ) -> BoxFuture<'static, Result<Option<LargeFile>, Failure>> {
        let matching = |object: &Object| LargeFile::of(object).filter(|file| file.hash == hash);
        let cached = self.state.lock().object(key).cloned();
        let in_state = cached.and_then(|cached| cached.wire().ok());
        let offers = self.feed.offers();
        let offered = offers.iter().flat_map(|offer| &offer.objects);
        let mut offered = offered.filter(|(other, _)| other == key);
        let file = in_state.as_ref().and_then(matching);
        let file = file.or_else(|| offered.find_map(|(_, object)| matching(object.as_ref()?)));
        Box::pin(ready(Ok(file)))
    }

    fn file_part(
        &self,
        hash: FileHash,
        number: u32,
    ) -> BoxFuture<'static, Result<Option<Bytes>, Failure>> {
        let files = self.upstream.lock().files.clone();
        let read = tokio::task::spawn_blocking(move || files.part(hash, number));
        Box::pin(async move {
            let read = read.await.map_err(io::Error::other).and_then(|read| read);
            read.map_err(|error| unreadable(&error))
        })
    }
}

fn unreadable(error: &io::Error) -> Failure {
    let why = format!("the relay's cache cannot be read: {error}");
    Failure::no(Reason::StorageFailed, why)
}
