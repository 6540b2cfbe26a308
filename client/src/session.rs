//! A session: one client id, its request ids, and its read tokens (the log positions that it has seen in each shard).
//!
//! The client generates its id, a UUIDv7, without contacting a server. If the cluster expires the id, the session
//! continues under a new one, and each request whose outcome is thereby unknown fails with an error. The session
//! also takes a new id before later writes could displace an unknown outcome at the servers.

use crate::error::Error;
use crate::request_ids::RequestIds;
use crate::routing::route_cache::{RouteCaches, UNUSED_MAX};
use crate::shared::Shared;
use crate::tokens::ShardTokens;
use std::collections::{BTreeMap, HashMap};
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

/// A session's read tokens for each shard of one namespace.
#[derive(Debug, Default)]
pub(crate) struct Tokens(Mutex<BTreeMap<u32, ShardTokens>>);

impl Tokens {
    pub fn get(&self, shard: u32) -> LogPosition {
        let tokens = lock(&self.0);
        tokens
            .get(&shard)
            .map_or(LogPosition::ZERO, ShardTokens::newest)
    }

    /// Returns the log positions that a session read requires, oldest first.
    pub fn positions(&self, shard: u32) -> Vec<LogPosition> {
        let tokens = lock(&self.0);
        tokens.get(&shard).map_or_else(Vec::new, ShardTokens::pairs)
    }

    pub fn raise(&self, shard: u32, token: LogPosition) {
        lock(&self.0).entry(shard).or_default().raise(token);
    }

    /// Records that a session read which required `required` was served at the position `response`.
    pub fn settle(&self, shard: u32, required: &[LogPosition], response: LogPosition) {
        let mut tokens = lock(&self.0);
        tokens.entry(shard).or_default().settle(required, response);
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

    /// Returns this session's tokens for a namespace.
    pub(crate) fn tokens(&self, namespace: &str) -> Arc<Tokens> {
        let mut tokens = lock(&self.state.tokens);
        if let Some(tokens) = tokens.get(namespace) {
            return tokens.clone();
        }
        if tokens.len() >= UNUSED_MAX && tokens.len().is_power_of_two() {
            // The tokens of a deleted namespace are never needed again.
            let is_needed =
                |name: &str, it: &Tokens| !it.is_empty() && !self.routes.is_deleted(name);
            tokens.retain(|name, it| Arc::strong_count(it) > 1 || is_needed(name, it));
        }
        tokens.entry(namespace.to_string()).or_default().clone()
    }

    /// Returns the current client id.
    pub fn client_id(&self) -> ClientId {
        self.ids().client()
    }

    /// Returns the next request's sequence number. Store it with the client id to resume the session later.
    pub fn next_sequence(&self) -> u64 {
        self.ids().upcoming()
    }

    /// Reserves a request id for a write and its retries after *outcome unknown*. The servers keep the outcome until a
    /// write under this id gets a response or [`Session::forget`] is called.
    ///
    /// The session assumes that only its own writes use the id. Errors are definite until one of those writes may have
    /// run.
    pub fn next_request_id(&self) -> RequestId {
        self.ids_with_room().reserve()
    }

    /// Allocates a request id that the caller does not see before the write is sent.
    pub(crate) fn take_request_id(&self) -> RequestId {
        self.ids_with_room().take()
    }

    /// Starts a write under an id that the caller chose. Returns true if no earlier write under that id can have run.
    pub(crate) fn begin_write(&self, id: RequestId) -> bool {
        self.ids().begin_write(id)
    }

    /// Records that a write for which `begin_write` returned true ended without running.
    pub(crate) fn on_not_run(&self, id: RequestId) {
        self.ids().on_not_run(id);
    }

    /// Records that a write has ended with an unknown outcome.
    pub(crate) fn on_unknown(&self, id: RequestId) {
        self.ids().on_unknown(id);
    }

    /// Declares that this request will never be retried or looked up, so that the servers may forget its outcome.
    pub fn forget(&self, id: RequestId) {
        self.ids().answer(id);
    }

    /// Returns the sequence number up to which all requests have a response. Each write sends it to the servers.
    pub fn answered_upto(&self) -> u64 {
        self.ids().answered_upto()
    }

    /// Records a request id that the caller chose, so that later sequence numbers are higher.
    pub(crate) fn note_used(&self, id: RequestId) {
        let mut ids = self.ids();
        if ids.client() == id.client {
            ids.note_used(id.sequence);
        }
    }

    /// Returns the `answered_upto` to send with this request, which is 0 if the id belongs to another client.
    pub(crate) fn answered_before(&self, id: RequestId) -> u64 {
        let ids = self.ids();
        if ids.client() != id.client {
            return 0;
        }
        ids.answered_upto().min(id.sequence.0.saturating_sub(1))
    }

    /// Whether a request that has not run may get another client id.
    pub(crate) fn replaceable(&self) -> bool {
        !self.ids().resumed()
    }

    /// Returns a request id under a client id other than `refused`. Creates a client id unless another request has
    /// already done so.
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

    /// Replaces a client id that the cluster has expired.
    pub(crate) fn expire(&self, expired_id: ClientId) {
        let mut ids = self.ids();
        if ids.client() == expired_id {
            *ids = RequestIds::new(make_client_id(self.shared().time_ms()));
        }
    }

    /// Releases a command's request id, unless its outcome is unknown.
    pub(crate) fn settle<T>(&self, id: RequestId, response: &Result<T, Error>) {
        match response {
            Err(Error::OutcomeUnknown { .. }) => {}
            Err(Error::Expired { .. }) => self.expire(id.client),
            _ => self.forget(id),
        }
    }

    /// Returns the ids for a new request, after replacing a client id that is full.
    fn ids_with_room(&self) -> MutexGuard<'_, RequestIds> {
        let mut ids = self.ids();
        if ids.is_full() {
            *ids = RequestIds::new(make_client_id(self.shared().time_ms()));
        }
        ids
    }

    fn ids(&self) -> MutexGuard<'_, RequestIds> {
        lock(&self.state.ids)
    }
}

fn make_client_id(time_ms: u64) -> ClientId {
    ClientId::from_parts(time_ms, rand::random())
}

/// Ignores poisoning, because each guarded value is consistent between any two calls.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
