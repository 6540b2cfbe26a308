//! The state that a relay serves, and what each subscriber is sent to reach it. The code is pure, so the simulator runs it too.
//!
//! A relay has no log. It sees a sequence of states, with gaps where it was down, disconnected or slow. A subscriber's
//! *scope* is the set of key prefixes that it mirrors. The log *forks* when a forced promotion discards its newest
//! records, and the discarded branch is *cut off*.
//!
//! # Why a subscriber gets the state of the log (I10)
//!
//! A position identifies a state, on whichever branch of the log it lies. The relay's cache has that state for the scope that is saved with
//! it, which may differ from the configured scope after a restart. The relay serves only scopes that the saved one covers.
//!
//! - **Deletions** are known only by comparing the relay's own states. A key that was created and deleted in a gap was never seen. So a
//!   delta starts only at one of the relay's own states. Every other subscriber gets the full key list.
//! - **Objects** are left out of a delta, or listed as unchanged, if they were last written at or before the subscriber's position. That is
//!   right if no such object has arrived since the relay's first state at or after that position. A fork or a wider scope brings such
//!   objects, and an upstream relay does not always know of a fork. So the relay checks each step itself, and drops its history unless the
//!   step only continues the same log in the same scope.

mod history;

use super::machine::{Part, Saved, State};
use bytes::Bytes;
use history::History;
use std::collections::BTreeSet;
use understudy_proto::LogPosition;
use understudy_proto::scope::Scope;

/// An object as the relay sees it.
pub trait Versioned: Clone {
    /// Returns the log position of the object's last write.
    fn written_at(&self) -> LogPosition;

    /// The approximate size in a message.
    fn size_bytes(&self) -> u64;
}

#[derive(Debug)]
pub struct RelayState<V> {
    /// `None`: the relay has not received a state yet.
    cached: Option<Cached<V>>,
    /// The relay's last position on a branch that a forced promotion has cut off.
    last_forked: LogPosition,
}

#[derive(Debug)]
struct Cached<V> {
    /// `state` has all objects of this scope.
    scope: Scope,
    state: State<V>,
    /// Ends at `state`. All its states have this scope.
    history: History,
}

/// The step between two consecutive states of the relay.
#[derive(Debug)]
pub struct Step<V> {
    pub from: LogPosition,
    pub to: LogPosition,
    /// The objects that differ, with `None` for a deleted one. The whole field is `None` if the log has forked or the
    /// scope has changed, and each subscriber then has to catch up.
    pub changes: Option<Vec<(Bytes, Option<V>)>>,
}

/// The changes that one subscriber needs to reach the relay's state.
#[derive(Debug)]
pub struct CatchUp<V> {
    state: State<V>,
    scope: Scope,
    /// The subscriber's position and scope, if that position is known to be in the relay's log.
    base: Option<(LogPosition, Scope)>,
    /// The keys that were deleted since then. `None`: the subscriber gets the full key list.
    deleted: Option<BTreeSet<Bytes>>,
    /// A forced promotion may have cut off the subscriber's state.
    pub cut_off: bool,
}

impl<V> Default for RelayState<V> {
    fn default() -> RelayState<V> {
        RelayState {
            cached: None,
            last_forked: LogPosition::ZERO,
        }
    }
}

impl<V: Versioned> RelayState<V> {
    pub fn at(&self) -> Option<LogPosition> {
        self.cached.as_ref().map(|cached| cached.state.at)
    }

    /// Whether the relay's state has all objects of a scope.
    pub fn covers(&self, scope: &Scope) -> bool {
        let cached = self.cached.as_ref();
        cached.is_some_and(|cached| cached.scope.covers(scope))
    }

    pub fn object(&self, key: &[u8]) -> Option<&V> {
        self.cached.as_ref()?.state.objects.get(key)
    }

    /// Adopts the newest state of the relay's cache. `cut_off`: the upstream server reported that the previous state is not in its log.
    /// Returns `None` for the first state, and if nothing has changed.
    pub fn update(&mut self, saved: &Saved<V>, cut_off: bool) -> Option<Step<V>> {
        let (scope, state) = (saved.scope.as_ref()?, &saved.newest);
        let Some(cached) = &mut self.cached else {
            self.cached = Some(Cached::new(scope, state));
            return None;
        };
        // Replaced even if equal: the cache may have moved its objects to another file.
        let previous = std::mem::replace(&mut cached.state, state.clone());
        let (from, to) = (previous.at, state.at);
        let same = |one: &V, other: &V| one.written_at() == other.written_at();
        let changes = state.objects.changes_from(&previous.objects, same);
        let is_same_scope = cached.scope == *scope;
        if is_same_scope && from == to && changes.is_empty() {
            return None;
        }
        let is_forked = cut_off || (is_same_scope && !can_follow(from, to, &changes));
        if is_forked {
            self.last_forked = from;
        }
        if is_forked || !is_same_scope {
            *cached = Cached::new(scope, state);
            let changes = None;
            return Some(Step { from, to, changes });
        }
        let deleted = changes.iter().filter(|(_, object)| object.is_none());
        cached.history.push(to, deleted.map(|(key, _)| key.clone()));
        let changes = Some(changes);
        Some(Step { from, to, changes })
    }

    /// Computes the changes that a subscriber needs. `position` is the subscriber's log position, with the scope of its
    /// state. Returns `None` if the relay cannot serve the subscriber yet: its state lacks a part of the scope, or is
    /// older than the subscriber's.
    pub fn catch_up(
        &self,
        scope: &Scope,
        position: Option<(LogPosition, &Scope)>,
    ) -> Option<CatchUp<V>> {
        let Cached { state, history, .. } = self.cached.as_ref()?;
        if !self.covers(scope) || position.is_some_and(|(at, _)| at > state.at) {
            return None;
        }
        let base = position.filter(|(at, _)| history.is_in_log(*at));
        let is_deleted = |key: &&Bytes| scope.holds(key) && state.objects.get(key).is_none();
        let deleted = base
            .filter(|(_, old_scope)| *old_scope == scope)
            .and_then(|(at, _)| history.deleted_since(at))
            .map(|keys| keys.filter(is_deleted).cloned().collect());
        Some(CatchUp {
            state: state.clone(),
            scope: scope.clone(),
            base: base.map(|(at, old_scope)| (at, old_scope.clone())),
            deleted,
            cut_off: base.is_none() && position.is_some_and(|(at, _)| at <= self.last_forked),
        })
    }
}

/// Whether records appended to the log at `from` can have made these changes and reached `to`.
fn can_follow<V: Versioned>(
    from: LogPosition,
    to: LogPosition,
    changes: &[(Bytes, Option<V>)],
) -> bool {
    let mut written = changes.iter().filter_map(|(_, object)| object.as_ref());
    to.version > from.version && written.all(|object| object.written_at() > from)
}

impl<V> Cached<V> {
    fn new(scope: &Scope, state: &State<V>) -> Cached<V> {
        Cached {
            scope: scope.clone(),
            state: state.clone(),
            history: History::starting_at(state.at),
        }
    }
}

impl<V: Versioned> CatchUp<V> {
    /// Passes the state to `send` in parts of about `part_bytes`, at least one. Stops when `send` returns false.
    pub fn send(mut self, part_bytes: u64, mut send: impl FnMut(Part<V>) -> bool) {
        let empty = Part {
            through: self.state.at,
            objects: Vec::new(),
            deleted: Vec::new(),
            unchanged: Vec::new(),
            whole: self.deleted.is_none(),
            more: true,
        };
        let (mut part, mut bytes) = (empty.clone(), 0);
        part.deleted.extend(self.deleted.take().unwrap_or_default());
        for prefix in self.scope.apart() {
            for (key, object) in self.state.objects.starting_with(&prefix) {
                let is_unchanged = self.subscriber_has(key, object);
                let size = match (is_unchanged, empty.whole) {
                    (true, false) => continue,
                    (true, true) => key.len() as u64 + 4,
                    (false, _) => object.size_bytes(),
                };
                if bytes > 0 && bytes + size > part_bytes {
                    if !send(std::mem::replace(&mut part, empty.clone())) {
                        return;
                    }
                    bytes = 0;
                }
                bytes += size;
                match is_unchanged {
                    true => part.unchanged.push(key.clone()),
                    false => part.objects.push((key.clone(), object.clone())),
                }
            }
        }
        part.more = false;
        send(part);
    }

    fn subscriber_has(&self, key: &[u8], object: &V) -> bool {
        let base = self.base.as_ref();
        base.is_some_and(|(at, old_scope)| object.written_at() <= *at && old_scope.holds(key))
    }
}

#[cfg(test)]
mod tests;
