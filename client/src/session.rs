//! A session: one client id, its request ids, and how far its reads have seen each shard.
//!
//! The client id is made here, a UUIDv7; nobody is asked for it. When the cluster ends it, the session goes on under a
//! new one, after the caller was told of every request whose outcome that leaves unknown.

use crate::error::Error;
use crate::request_ids::RequestIds;
use crate::routing::route_cache::{RouteCaches, UNUSED_MAX};
use crate::shared::Shared;
use crate::tokens::ShardTokens;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use understudy_proto::{ClientId, LogPosition, RequestId};

/// One client id and its requests. Clones share them.
#[derive(Clone, Debug)]
pub struct Session {
    routes: Arc<RouteCaches>,
    state: Arc<State>,
}

#[derive(Debug)]
struct State {
    ids: Mutex<RequestIds>,
    tokens: Mutex<HashMap<String, Arc<Tokens>>>,
}

/// How far a session has seen each shard of one namespace.
#[derive(Debug, Default)]
pub(crate) struct Tokens(Mutex<HashMap<u32, ShardTokens>>);

impl Tokens {
    pub fn get(&self, shard: u32) -> LogPosition {
        let tokens = lock(&self.0);
        tokens
            .get(&shard)
            .map_or(LogPosition::ZERO, ShardTokens::newest)
    }

    /// What a session read asks for, oldest first.
    pub fn pairs(&self, shard: u32) -> Vec<LogPosition> {
        let tokens = lock(&self.0);
        tokens.get(&shard).map_or_else(Vec::new, ShardTokens::pairs)
    }

    pub fn raise(&self, shard: u32, token: LogPosition) {
        lock(&self.0).entry(shard).or_default().raise(token);
    }

    /// A session read that asked for these was answered with this one.
    pub fn settle(&self, shard: u32, asked: &[LogPosition], answer: LogPosition) {
        let mut tokens = lock(&self.0);
        tokens.entry(shard).or_default().settle(asked, answer);
    }

    pub fn forget(&self) {
        lock(&self.0).clear();
    }

    fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }
}

impl Session {
    pub(crate) fn new(routes: Arc<RouteCaches>) -> Session {
        let ids = RequestIds::new(make_client_id(routes.shared.time_ms()));
        Session::from_ids(routes, ids)
    }

    pub(crate) fn resume(routes: Arc<RouteCaches>, client: ClientId, next: u64) -> Session {
        Session::from_ids(routes, RequestIds::resume(client, next))
    }

    fn from_ids(routes: Arc<RouteCaches>, ids: RequestIds) -> Session {
        let state = State {
            ids: Mutex::new(ids),
            tokens: Mutex::default(),
        };
        Session {
            routes,
            state: Arc::new(state),
        }
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.routes.shared
    }

    pub(crate) fn routes(&self) -> &Arc<RouteCaches> {
        &self.routes
    }

    /// How far this session has seen a namespace.
    pub(crate) fn tokens(&self, namespace: &str) -> Arc<Tokens> {
        let mut tokens = lock(&self.state.tokens);
        if let Some(tokens) = tokens.get(namespace) {
            return tokens.clone();
        }
        if tokens.len() >= UNUSED_MAX && tokens.len().is_power_of_two() {
            // What was seen of a namespace that is gone is seen by nobody again.
            let counts = |name: &str, it: &Tokens| !it.is_empty() && !self.routes.knows_gone(name);
            tokens.retain(|name, it| Arc::strong_count(it) > 1 || counts(name, it));
        }
        tokens.entry(namespace.to_string()).or_default().clone()
    }

    /// The client id in use now.
    pub fn client_id(&self) -> ClientId {
        self.ids().client()
    }

    /// The number that the next request gets: with the client id, what to keep to resume the session later.
    pub fn next_sequence(&self) -> u64 {
        self.ids().upcoming()
    }

    /// A request id to send a write under, and again after *outcome unknown*. It stays open, and the servers keep its
    /// outcome, until a write under it is answered or [`Session::forget`] is called.
    ///
    /// The session assumes that only its own writes use the id. Until one of them may have run, errors are certain.
    pub fn next_request_id(&self) -> RequestId {
        self.ids().reserve()
    }

    /// A request id that the caller does not know before the write is sent.
    pub(crate) fn take_request_id(&self) -> RequestId {
        self.ids().take()
    }

    /// A write begins under an id that the caller chose. Returns true if no earlier write under it can have run.
    pub(crate) fn begin_write(&self, id: RequestId) -> bool {
        self.ids().begin_write(id)
    }

    /// That write ended, and certainly did not run.
    pub(crate) fn on_not_run(&self, id: RequestId) {
        self.ids().on_not_run(id);
    }

    /// The caller will never ask for this request again: the servers may forget its outcome.
    pub fn forget(&self, id: RequestId) {
        self.ids().answer(id);
    }

    /// Everything numbered up to this is answered; the servers are told with each request.
    pub fn answered_upto(&self) -> u64 {
        self.ids().answered_upto()
    }

    /// A number that the caller chose.
    pub(crate) fn note_used(&self, id: RequestId) {
        let mut ids = self.ids();
        if ids.client() == id.client {
            ids.note_used(id.sequence);
        }
    }

    /// What to tell the servers with a request of this id: nothing about other clients' requests.
    pub(crate) fn answered_before(&self, id: RequestId) -> u64 {
        let ids = self.ids();
        if ids.client() != id.client {
            return 0;
        }
        ids.answered_upto().min(id.sequence.0.saturating_sub(1))
    }

    /// Whether a request that ran nowhere may be given another client id.
    pub(crate) fn replaceable(&self) -> bool {
        !self.ids().resumed()
    }

    /// An id under another client id than this one: of the session's present one when that was replaced already.
    pub(crate) fn replace_id(&self, refused: ClientId, table_time_ms: Option<u64>) -> RequestId {
        let mut ids = self.ids();
        if ids.client() == refused {
            if let Some(time_ms) = table_time_ms {
                self.shared().learn_time(time_ms);
            }
            let time_ms = table_time_ms.unwrap_or_else(|| self.shared().time_ms());
            *ids = RequestIds::new(make_client_id(time_ms));
        }
        ids.take()
    }

    /// The cluster ended this client id: later requests go under a new one.
    pub(crate) fn expire(&self, ended: ClientId) {
        let mut ids = self.ids();
        if ids.client() == ended {
            *ids = RequestIds::new(make_client_id(self.shared().time_ms()));
        }
    }

    /// A command that was answered needs no memory of its id; one whose outcome is unknown stays open.
    pub(crate) fn settle<T>(&self, id: RequestId, answer: &Result<T, Error>) {
        match answer {
            Err(Error::OutcomeUnknown { .. }) => {}
            Err(Error::Expired { .. }) => self.expire(id.client),
            _ => self.forget(id),
        }
    }

    fn ids(&self) -> MutexGuard<'_, RequestIds> {
        lock(&self.state.ids)
    }
}

fn make_client_id(time_ms: u64) -> ClientId {
    ClientId::from_parts(time_ms, rand::random())
}

/// Each guarded value is whole between any two calls, so a panic elsewhere does not spoil it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
