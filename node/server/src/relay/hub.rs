//! What comes from the server that a relay follows, and goes on to all its subscribers: newer states, and updates that wait for consent.
//!
//! The subscription's thread tells it in the order of the log. It has the state for those who come, and decides nothing.

use crate::distribution::{
    Advance, Decided, Feed, FreshUpTo, Offer, PART_BYTES, Piece, Source, SubscriberState, Waiting,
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
use understudy_ports::clock;
use understudy_ports::wire;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::large_file::{FileHash, LargeFile};
use understudy_proto::limits::{RELAYS_MAX, SHARED_UPDATE_BYTES_MAX};
use understudy_proto::scope::Scope;
use understudy_proto::v1::Object;
use understudy_proto::v1::subscribe_request::Kind;
use understudy_proto::v1::subscribe_response::{self as told, Begun};
use understudy_proto::{LogPosition, SubscriberId};
use understudy_protocol::feed::Difference;

/// What is still open was offered again so long after the first state of a stream, behind which it comes.
const OFFERED_WITHIN: Duration = Duration::from_secs(5);
/// Parts of a state that wait for one subscriber, beside the next one.
const PARTS_MAX: usize = 1;

/// What a relay has for its subscribers.
#[derive(Debug, Default)]
pub struct Hub {
    pub feed: Arc<Feed>,
    held: Mutex<RelayState<Kept>>,
    upstream: Mutex<Upstream>,
    /// The way of its state: this relay, then those before it. Whoever follows it has to know that.
    way: watch::Sender<Vec<Bytes>>,
    /// To the server that is followed.
    stream: watch::Sender<Option<Upwards>>,
}

/// What is said there goes to a server that has answered.
#[derive(Clone, Debug)]
pub struct Upwards {
    pub say: mpsc::Sender<Kind>,
    pub takes_moves: bool,
}

#[derive(Debug, Default)]
struct Upstream {
    id: SubscriberId,
    /// The ids of the cluster and of the namespace. `None`: nobody has told them yet.
    of: Option<(Bytes, u64)>,
    files: Files,
    /// Of a stream that no server has answered yet.
    say: Option<mpsc::Sender<Kind>>,
    fresh: Option<Instant>,
    /// The update that makes the next state.
    taken: Option<Decided>,
    /// When the stream told its first state.
    in_step: Option<Instant>,
    /// What was open on the stream before, and was not offered again.
    unheard: BTreeSet<Waiting>,
}

/// For the relay's service.
impl Hub {
    pub fn id(&self) -> SubscriberId {
        self.upstream.lock().id
    }

    /// The ids of the cluster and of the namespace, once there is a state of it.
    pub fn of(&self) -> Option<(Bytes, u64)> {
        let has_state = self.held.lock().at().is_some();
        self.upstream.lock().of.clone().filter(|_| has_state)
    }

    /// Whether the cached state has all objects of a scope.
    pub fn covers(&self, scope: &Scope) -> bool {
        self.held.lock().covers(scope)
    }

    /// Up to where the state is, and how old it is at most.
    pub fn stands(&self) -> (Option<LogPosition>, Option<Duration>) {
        let at = self.held.lock().at();
        let fresh = self.upstream.lock().fresh;
        (at, fresh.map(|fresh| fresh.elapsed()))
    }

    pub fn way(&self) -> watch::Receiver<Vec<Bytes>> {
        self.way.subscribe()
    }

    pub fn stream(&self) -> watch::Receiver<Option<Upwards>> {
        self.stream.subscribe()
    }

    fn passes(&self, id: SubscriberId, relays: &[Bytes]) {
        let own = Bytes::copy_from_slice(&id.to_bytes());
        let way: Vec<Bytes> = [own].into_iter().chain(relays.iter().cloned()).collect();
        self.way.send_if_modified(|known| {
            let other = *known != way;
            *known = way;
            other
        });
    }

    /// It changes no object.
    fn tell(&self, opened: Vec<Arc<Offer>>, decided: Vec<Decided>) {
        let held = self.held.lock();
        let at = held.at().unwrap_or_default();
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
        upstream.of.clone_from(&own.of);
        upstream.files = own.files.clone();
        let known = Some(own.fresh_ms).filter(|fresh| *fresh > 0);
        let age = known.map(|fresh| Duration::from_millis(clock::unix_ms().saturating_sub(fresh)));
        upstream.fresh = age.and_then(|age| Instant::now().checked_sub(age));
        drop(upstream);
        self.passes(own.id, &[]);
    }

    fn begins(&self, say: mpsc::Sender<Kind>) {
        let offers = self.feed.offers();
        let mut upstream = self.upstream.lock();
        upstream.taken = None;
        upstream.in_step = None;
        upstream.unheard = offers.iter().map(|it| (it.update, it.opened)).collect();
        upstream.say = Some(say);
    }

    fn begun(&self, begun: &Begun) -> Result<(), String> {
        let id = self.id();
        if begun.relays.iter().any(|relay| relay[..] == id.to_bytes()) {
            return Err(
                "its state comes through this relay itself, and relays in a ring have nothing new: change the setting follow"
                    .to_string(),
            );
        }
        if begun.relays.len() >= RELAYS_MAX {
            return Err(format!(
                "its state comes through {} relays, and at most {RELAYS_MAX} follow one another: name a node or an earlier relay in the setting follow",
                begun.relays.len()
            ));
        }
        let say = {
            let mut upstream = self.upstream.lock();
            upstream.of = Some((begun.cluster_id.clone(), begun.namespace_id));
            upstream.say.take()
        };
        self.passes(id, &begun.relays);
        if let Some(say) = say {
            let takes_moves = begun.takes_moves;
            let upwards = Upwards { say, takes_moves };
            self.stream.send_replace(Some(upwards));
        }
        Ok(())
    }

    fn offered(&self, offer: &told::Offer) {
        let Ok(update) = wire::to_request_id(offer.update.clone()) else {
            return;
        };
        let opened = wire::to_log_position(offer.opened);
        self.upstream.lock().unheard.remove(&(update, opened));
        // Offered again, it takes the place of the one that is known: a new primary gives more time. Who has it is not asked anew, and
        // what was said to it is said on this stream.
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
        self.tell(vec![Arc::new(offer)], Vec::new());
        self.feed.say_again_to(update);
    }

    fn settled(&self, settled: &told::Settled) {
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
        self.upstream.lock().unheard.remove(&(update, opened));
        match settled.taken {
            true => self.upstream.lock().taken = Some(decided),
            false => self.tell(Vec::new(), vec![decided]),
        }
    }

    fn has(&self, saved: &Saved<Kept>, cut_off: bool) {
        let step = self.held.lock().update(saved, cut_off);
        let (fresh, decided, settled) = {
            let mut upstream = self.upstream.lock();
            let in_step = *upstream.in_step.get_or_insert_with(Instant::now);
            let settled = match in_step.elapsed() >= OFFERED_WITHIN {
                true => std::mem::take(&mut upstream.unheard),
                false => BTreeSet::new(),
            };
            let decided = upstream.taken.take_if(|_| step.is_some());
            (upstream.fresh, decided, settled)
        };
        let at = saved.newest.at;
        self.feed.stands(FreshUpTo { at, fresh });
        if let Some(step) = step {
            let differences = step.changes.and_then(differences);
            self.feed.advance(Advance {
                decided: decided.into_iter().collect(),
                ..Advance::between_states(step.from, step.to, differences)
            });
        }
        let settled = settled.into_iter().map(|(update, opened)| Decided {
            update,
            opened,
            at,
            applied: false,
        });
        let settled: Vec<Decided> = settled.collect();
        if !settled.is_empty() {
            self.tell(Vec::new(), settled);
        }
    }

    fn fresh(&self, at: Instant) {
        let mut upstream = self.upstream.lock();
        upstream.fresh = upstream.fresh.max(Some(at));
    }
}

/// `None`: the changes are too large to keep in memory for all subscribers, or cannot be read.
fn differences(changes: Vec<(Bytes, Option<Kept>)>) -> Option<Vec<Difference<Object>>> {
    let size = |(key, kept): &(Bytes, Option<Kept>)| {
        key.len() as u64 + kept.as_ref().map_or(0, Kept::bytes)
    };
    if changes.iter().map(size).sum::<u64>() > SHARED_UPDATE_BYTES_MAX as u64 {
        return None;
    }
    let difference = |(key, kept): (Bytes, Option<Kept>)| match kept {
        Some(kept) => Some((key, Some((kept.pair(), kept.wire().ok()?)))),
        None => Some((key, None)),
    };
    changes.into_iter().map(difference).collect()
}

/// May read large objects from the disk.
fn to_update(part: Part<Kept>, cut_off: bool) -> io::Result<told::Update> {
    let objects = part.objects.iter().map(|(_, kept)| kept.wire());
    Ok(told::Update {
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
    fn lacking(
        &self,
        scope: &Scope,
        has: Option<&SubscriberState>,
    ) -> mpsc::Receiver<Result<Piece, Failure>> {
        let (tell, told) = mpsc::channel(PARTS_MAX);
        let offers = self.feed.offers();
        let waiting = offers.iter().map(|it| (it.update, it.opened)).collect();
        let has = has.map(|has| (has.at, &has.scope));
        let Some(catch_up) = self.held.lock().catch_up(scope, has) else {
            // The channel is empty, so the send succeeds.
            drop(tell.try_send(Ok(Piece::Behind)));
            return told;
        };
        // Sending may read large objects from the disk, and waits for the subscriber.
        tokio::task::spawn_blocking(move || {
            let (cut_off, mut waiting) = (catch_up.cut_off, Some(waiting));
            catch_up.send(PART_BYTES as u64, |part| {
                let piece = match to_update(part, cut_off) {
                    Ok(update) if update.more => Ok(Piece::Part(update)),
                    Ok(update) => Ok(Piece::Last(update, waiting.take().unwrap_or_default())),
                    Err(error) => Err(unreadable(&error)),
                };
                let is_readable = piece.is_ok();
                tell.blocking_send(piece).is_ok() && is_readable
            });
        });
        told
    }

    fn file(
        &self,
        key: &Bytes,
        hash: FileHash,
    ) -> BoxFuture<'static, Result<Option<LargeFile>, Failure>> {
        let named = |object: &Object| LargeFile::of(object).filter(|file| file.hash == hash);
        let kept = self.held.lock().object(key).cloned();
        let in_state = kept.and_then(|kept| kept.wire().ok());
        let offers = self.feed.offers();
        let offered = offers.iter().flat_map(|offer| &offer.objects);
        let mut offered = offered.filter(|(other, _)| other == key);
        let file = in_state.as_ref().and_then(named);
        let file = file.or_else(|| offered.find_map(|(_, object)| named(object.as_ref()?)));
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
