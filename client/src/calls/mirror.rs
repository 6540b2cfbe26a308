//! Yields the objects with a prefix and then their changes, so that an application can keep an exact copy.
//!
//! The invariant: after any event, the copy of each shard equals the shard's state at the cursor's position, for the keys
//! that are loaded so far.
//!
//! The shards are loaded one after another. A page of one shard is that shard's exact state at one log position. Before
//! the mirror yields a page, it reads the log up to that position, and yields the changes to the keys of the earlier
//! pages. All later reads start after that position, so the servers notice if a failover has cut it off. When all shards
//! are loaded, a watch delivers the changes.
//!
//! When the namespace has grown, the mirror resets all former shards, and begins again.

mod cursor;
mod event;

pub use cursor::MirrorCursor;
pub use event::{MirrorEvent, MirrorEventKind};

use super::shard_changes::{ShardChanges, ShardEvent};
use super::watch::{Change, Event, Watch};
use crate::check;
use crate::error::{AttemptError, Error};
use crate::namespace::Namespace;
use crate::object::pair;
use bytes::Bytes;
use cursor::{NextPage, ShardCursor};
use futures::{Stream, stream};
use std::ops::Range;
use tokio::time::{Instant, sleep, timeout_at};
use understudy_proto::failure::Failure;
use understudy_proto::shard_of_key::shard_of_prefix;
use understudy_proto::{LogPosition, v1};

/// A mirror; see [`Namespace::mirror`].
#[derive(Debug)]
#[must_use = "a mirror does nothing until its next event is requested"]
pub struct Mirror {
    source: Source,
    /// The cursor that the caller gave.
    after: Option<MirrorCursor>,
    /// `None` until the namespace was looked up.
    state: Option<State>,
}

/// The objects that a mirror reads.
#[derive(Clone, Debug)]
struct Source {
    namespace: Namespace,
    prefix: Bytes,
    page_size: u32,
}

#[derive(Debug)]
struct State {
    source: Source,
    shard_count: u32,
    /// The shards that can have keys with the prefix.
    shards: Range<u32>,
    cursor: MirrorCursor,
    step: Step,
    is_log_denied: bool,
}

/// The mirror's next action. The step changes only between awaits, so a caller may drop the future of `next`.
#[derive(Debug)]
enum Step {
    /// Read the next page of the first incomplete shard from this one on.
    Load(u32),
    /// Yield the changes up to the page's position, and then the page.
    CatchUp(ScannedPage, Box<ShardChanges>),
    /// Discard this shard, because its position is no longer in the log.
    Reset(u32),
    Watch(Box<Watch>),
    /// Discard all shards, because the namespace has grown.
    ResetAll,
}

#[derive(Debug)]
struct ScannedPage {
    shard: u32,
    position: LogPosition,
    objects: Vec<v1::Object>,
    token: Bytes,
}

impl Namespace {
    /// Yields the objects with this prefix, and then their changes. An application that applies every event has an exact
    /// copy, also after failovers. [`MirrorEvent::apply_to`] does that for a map.
    pub fn mirror(&self, prefix: impl Into<Bytes>) -> Mirror {
        let source = Source {
            namespace: self.clone(),
            prefix: prefix.into(),
            page_size: 0,
        };
        Mirror {
            source,
            after: None,
            state: None,
        }
    }
}

impl Mirror {
    /// Resumes after the event that had this cursor. The copy must be as that event left it.
    pub fn after(mut self, cursor: MirrorCursor) -> Mirror {
        (self.after, self.state) = (Some(cursor), None);
        self
    }

    /// Sets the number of objects per page: at most 10,000, and 0 means 1,000. Call this before the first event.
    pub fn page_size(mut self, objects: u32) -> Mirror {
        self.source.page_size = objects;
        self
    }

    /// Waits for the next event, and reconnects automatically. Fails with `Unavailable` if no server responds within the
    /// deadline; the next call then continues. Fails with `NotFound` if the namespace was deleted, even if another one
    /// has its name now. Dropping the future loses no event.
    pub async fn next(&mut self) -> Result<MirrorEvent, Error> {
        let state = match &mut self.state {
            Some(state) => state,
            empty => empty.insert(State::start(&self.source, self.after.as_ref()).await?),
        };
        loop {
            let mut error = match state.next().await {
                Ok(kind) => {
                    return Ok(MirrorEvent {
                        kind,
                        cursor: state.cursor.clone(),
                        shard_count: state.shard_count,
                    });
                }
                Err(error) => error,
            };
            // A server's error during a load may come from another namespace of the same name, such as one with fewer shards.
            if error.failure().is_some()
                && matches!(state.step, Step::Load(_) | Step::CatchUp(..))
                && let Err(replaced @ Error::NotFound(_)) = state.check_namespace().await
            {
                error = replaced;
            }
            let route = self.source.namespace.cache().current();
            let has_grown = route.and_then(|it| it.earlier_shard_count(state.cursor.namespace));
            if has_grown.is_none() || matches!(state.step, Step::ResetAll) {
                return Err(error);
            }
            state.step = Step::ResetAll;
        }
    }

    /// Converts the mirror into a stream, which ends at the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<MirrorEvent, Error>> + Send {
        stream::try_unfold(self, |mut mirror| async move {
            Ok(Some((mirror.next().await?, mirror)))
        })
    }
}

impl State {
    async fn start(source: &Source, after: Option<&MirrorCursor>) -> Result<State, Error> {
        let invalid = |why| Error::Invalid(Failure::field("cursor", why));
        check::name("namespace", source.namespace.name()).map_err(Error::Invalid)?;
        if after.is_some_and(|cursor| !cursor.is_for(&source.prefix)) {
            return Err(invalid("the cursor belongs to a mirror of another prefix"));
        }
        let cache = source.namespace.cache();
        let route = cache.look_up(None).await?;
        let earlier = after.and_then(|it| route.earlier_shard_count(it.namespace));
        if earlier.is_none() {
            cache.check_id(&route, after.map(|it| it.namespace))?;
        }
        let shard_count = earlier.unwrap_or(route.shard_count());
        let only = shard_of_prefix(&source.prefix, shard_count);
        let shards = only.map_or(0..shard_count, |shard| shard..shard + 1);
        let empty = || MirrorCursor::new(route.namespace, &source.prefix);
        let cursor = after.cloned().unwrap_or_else(empty);
        if cursor.shards().any(|(shard, _)| !shards.contains(&shard)) {
            return Err(invalid(
                "the cursor has a shard that the prefix cannot have",
            ));
        }
        Ok(State {
            source: source.clone(),
            step: earlier.map_or(Step::Load(shards.start), |_| Step::ResetAll),
            shard_count,
            shards,
            cursor,
            is_log_denied: false,
        })
    }

    async fn next(&mut self) -> Result<MirrorEventKind, Error> {
        let shared = self.source.namespace.shared().clone();
        // The number of rescans in a row, and the time at which they are given up.
        let (mut rescans, mut deadline) = (0, None);
        loop {
            let event = match self.step {
                Step::Load(from) => self.load(from).await?,
                Step::CatchUp(..) => {
                    let event = self.catch_up().await?;
                    if event.is_none() && matches!(self.step, Step::Load(_)) {
                        sleep(shared.settings.backoff.after(rescans, rand::random())).await;
                        rescans += 1;
                        if Instant::now() >= *deadline.get_or_insert(shared.deadline(None)) {
                            self.check_namespace().await?;
                            let why = "the shard's log does not reach the position of its scan";
                            return Err(Error::Unavailable(AttemptError::Lost(why.to_string())));
                        }
                    }
                    event
                }
                Step::Reset(shard) => {
                    self.check_namespace().await?;
                    self.cursor.remove(shard);
                    self.step = Step::Load(self.shards.start);
                    Some(MirrorEventKind::Reset { shard })
                }
                Step::Watch(_) => self.watch().await?,
                Step::ResetAll => {
                    let first = self.cursor.shards().next().map(|(shard, _)| shard);
                    match first {
                        Some(shard) => self.cursor.remove(shard),
                        None => *self = State::start(&self.source, None).await?,
                    }
                    first.map(|shard| MirrorEventKind::Reset { shard })
                }
            };
            if let Some(event) = event {
                return Ok(event);
            }
        }
    }

    async fn check_namespace(&self) -> Result<(), Error> {
        let cache = self.source.namespace.cache();
        cache.look_up(Some(self.cursor.namespace)).await.map(drop)
    }

    async fn load(&mut self, from: u32) -> Result<Option<MirrorEventKind>, Error> {
        let is_complete = |shard: &u32| self.cursor.get(*shard).is_some_and(|it| it.next.is_none());
        let Some(shard) = (from..self.shards.end).find(|shard| !is_complete(shard)) else {
            self.check_namespace().await?;
            self.step = Step::Watch(Box::new(self.new_watch()));
            return Ok(Some(MirrorEventKind::Loaded));
        };
        let page = self.scan(shard).await?;
        self.step = match self.cursor.get(shard).map(|it| it.position) {
            Some(loaded) if page.position < loaded => Step::Reset(shard),
            Some(loaded) if page.position > loaded => {
                let log =
                    ShardChanges::new(&self.source.namespace, shard, &self.source.prefix, loaded);
                Step::CatchUp(page, Box::new(log))
            }
            _ => return Ok(self.accept(page)),
        };
        Ok(None)
    }

    async fn scan(&self, shard: u32) -> Result<ScannedPage, Error> {
        let source = &self.source;
        let next = self.cursor.get(shard).and_then(|it| it.next.as_ref());
        let scan = source.namespace.scan().prefix(source.prefix.clone());
        let scan = scan.shard(shard).page_size(source.page_size);
        let scan = scan.page_token(next.map(|it| it.token.clone()).unwrap_or_default());
        let response = scan.fetch().await?;
        Ok(ScannedPage {
            shard,
            position: pair(response.tokens.get(&shard).copied()),
            objects: response.objects,
            token: response.page_token,
        })
    }

    /// Moves the cursor past a page. The copy must have reached the page's position.
    fn accept(&mut self, page: ScannedPage) -> Option<MirrorEventKind> {
        let (shard, position, token) = (page.shard, page.position, page.token);
        // Only the last page can be empty. The key is copied, so that a cursor does not keep the whole page in memory.
        let last = page.objects.last().filter(|_| !token.is_empty());
        let next = last.map(|object| NextPage {
            last_key: Bytes::copy_from_slice(&object.key),
            token: Bytes::copy_from_slice(&token),
        });
        self.cursor.set(shard, ShardCursor { position, next });
        self.step = Step::Load(shard);
        let objects = Vec::from_iter(page.objects.into_iter().map(Into::into));
        (!objects.is_empty()).then_some(MirrorEventKind::Page { shard, objects })
    }

    /// Reads the log up to the next change of a loaded key, or up to the page's position. Returns no event only if
    /// the page cannot be used.
    async fn catch_up(&mut self) -> Result<Option<MirrorEventKind>, Error> {
        let Step::CatchUp(page, log) = &mut self.step else {
            return Ok(None);
        };
        let shard = page.shard;
        while log.position() < page.position {
            let deadline = self.source.namespace.shared().deadline(None);
            let event = timeout_at(deadline, log.next(&mut self.is_log_denied)).await;
            match event.unwrap_or(Ok(ShardEvent::End))? {
                ShardEvent::Change(change) if change.pair <= page.position => {
                    let change = loaded_part(change, &self.source.prefix, &self.cursor);
                    self.cursor.advance(shard, change.pair);
                    if !change.changes.is_empty() {
                        return Ok(Some(MirrorEventKind::Change(change)));
                    }
                }
                ShardEvent::Change(_) | ShardEvent::Progress => {}
                ShardEvent::Gap => {
                    self.step = Step::Reset(shard);
                    return Ok(None);
                }
                ShardEvent::End => break,
            }
        }
        // A log that passes the page's position in a later epoch may lack records before it. A second failover could
        // bring those back, and no later read would then report a fork.
        if log.position() < page.position || log.position().epoch > page.position.epoch {
            self.step = Step::Load(shard);
            return Ok(None);
        }
        let Step::CatchUp(page, _) = std::mem::replace(&mut self.step, Step::Load(shard)) else {
            return Ok(None);
        };
        Ok(self.accept(page).or(Some(MirrorEventKind::Progress)))
    }

    fn new_watch(&self) -> Watch {
        let watch = self.source.namespace.watch(self.source.prefix.clone());
        let watch = watch.expect_namespace(self.cursor.namespace);
        let shards = self.cursor.shards();
        shards.fold(watch, |watch, (shard, at)| watch.after(shard, at.position))
    }

    async fn watch(&mut self) -> Result<Option<MirrorEventKind>, Error> {
        let Step::Watch(watch) = &mut self.step else {
            return Ok(None);
        };
        Ok(match watch.next().await? {
            Event::Change(change) => {
                let is_new = self.cursor.advance(change.shard, change.pair);
                is_new.then_some(MirrorEventKind::Change(change))
            }
            Event::Progress(positions) => {
                if positions.keys().any(|shard| *shard >= self.shard_count) {
                    self.check_namespace().await?;
                }
                let mut has_advanced = false;
                for (shard, position) in positions {
                    has_advanced |= self.cursor.advance(shard, position);
                }
                has_advanced.then_some(MirrorEventKind::Progress)
            }
            Event::Gap { shard, .. } => {
                if self.shards.contains(&shard) {
                    self.step = Step::Reset(shard);
                }
                None
            }
        })
    }
}

/// Returns a record's changes to the keys that are loaded already. Later pages contain the effect of its other changes.
fn loaded_part(mut change: Change, prefix: &[u8], cursor: &MirrorCursor) -> Change {
    let next = cursor.get(change.shard).and_then(|it| it.next.as_ref());
    let is_loaded =
        |key: &Bytes| key.starts_with(prefix) && next.is_none_or(|it| *key <= it.last_key);
    change.changes.retain(|it| is_loaded(&it.key));
    change
}
