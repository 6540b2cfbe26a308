//! The inputs, states and actions of the subscriber's state machine. An *open update* is a write that waits for the
//! subscribers' consent. A state is `shown` if the application has accepted it and uses it.

use crate::subscriber::contents::Contents;
use bytes::Bytes;
use std::fmt;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, RequestId};

/// The objects of the scope as of the log position `at`.
#[derive(Debug, PartialEq)]
pub struct State<V> {
    pub at: LogPosition,
    pub objects: Contents<V>,
}

impl<V> Clone for State<V> {
    fn clone(&self) -> State<V> {
        State {
            at: self.at,
            objects: self.objects.clone(),
        }
    }
}

impl<V> Default for State<V> {
    fn default() -> State<V> {
        State {
            at: LogPosition::ZERO,
            objects: Contents::default(),
        }
    }
}

/// The part of the machine's state that survives a restart.
#[derive(Clone, Debug, PartialEq)]
pub struct Saved<V> {
    /// The scope for which `newest` is complete. `None` if no state was ever received.
    pub scope: Option<Scope>,
    /// The newest committed state that was received.
    pub newest: State<V>,
    /// The state that the application uses, which is never newer than `newest`. `None` if it has none yet.
    pub shown: Option<State<V>>,
}

impl<V> Saved<V> {
    /// Whether the application uses the newest state. Two states at one position can differ in their scope.
    pub fn shows_newest(&self) -> bool {
        let shown = self.shown.as_ref();
        shown.is_some_and(|shown| {
            shown.at == self.newest.at && shown.objects.is_copy_of(&self.newest.objects)
        })
    }
}

impl<V> Default for Saved<V> {
    fn default() -> Saved<V> {
        Saved {
            scope: None,
            newest: State::default(),
            shown: None,
        }
    }
}

/// A part of a newer state.
#[derive(Clone, Debug)]
pub struct Part<V> {
    /// The log position of the state that this part belongs to.
    pub through: LogPosition,
    pub objects: Vec<(Bytes, V)>,
    pub deleted: Vec<Bytes>,
    /// In a full state, the keys whose objects the subscriber already has.
    pub unchanged: Vec<Bytes>,
    /// Whether this is a full state, which removes every key that none of its parts lists.
    pub whole: bool,
    /// Whether further parts of this state follow.
    pub more: bool,
}

/// An update that waits for consent.
#[derive(Clone, Debug)]
pub struct Offer<V> {
    pub update: RequestId,
    /// The position of the record that opened the update.
    pub opened: LogPosition,
    /// The changes that the update would make. `None` deletes the object.
    pub changes: Vec<(Bytes, Option<V>)>,
}

/// The driver's next action.
#[derive(Clone, Debug, PartialEq)]
pub enum Action<V> {
    /// Run the application's check on this state, and pass the result to `Machine::checked`.
    Check(State<V>),
    /// Make this mark and all objects since the last mark durable. Then call `Machine::kept` or `Machine::not_kept`.
    Keep(Mark),
    /// Hand this state to the application.
    Show(State<V>),
    /// Vote on an open update. `declined` is the reason for declining, or `None` to accept.
    Answer {
        update: RequestId,
        opened: LogPosition,
        declined: Option<String>,
    },
}

/// A cache entry that commits the objects before it. `put` is the number of objects since the last mark.
#[derive(Clone, Debug, PartialEq)]
pub enum Mark {
    /// The state at `at`: the previous state plus the new objects, minus `removed`.
    State {
        at: LogPosition,
        scope: Scope,
        put: usize,
        removed: Vec<Bytes>,
        shown: bool,
    },
    /// An open update, which may never take effect.
    Offer {
        update: RequestId,
        put: usize,
        /// The keys that the update would delete.
        deleted: Vec<Bytes>,
    },
    /// The update took effect.
    Taken {
        update: RequestId,
        at: LogPosition,
        shown: bool,
    },
}

/// A protocol violation by a server. The subscriber has to switch to another server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breach(pub String);

impl fmt::Display for Breach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
