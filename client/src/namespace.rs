//! The handle to a namespace within a session, from which all calls on objects start.
//!
//! The handle is cheap to clone. Its writes carry the session's client id, and its reads at level `Session` see the
//! session's earlier writes and reads. Each call is defined in `calls`, together with the method that starts it.

use crate::error::Error;
use crate::route::Route;
use crate::routing::any_server::{Call, Idempotent};
use crate::routing::route_cache::RouteCache;
use crate::session::{Session, Tokens};
use crate::shared::Shared;
use std::sync::Arc;
use tokio::time::Instant;
use understudy_proto::LogPosition;

/// A namespace, used in one session. Clones share everything.
#[derive(Clone, Debug)]
pub struct Namespace {
    session: Session,
    cache: Arc<RouteCache>,
    tokens: Arc<Tokens>,
}

impl Session {
    /// Returns a handle to a namespace in this session.
    pub fn namespace(&self, name: &str) -> Namespace {
        // Get the tokens first, because the route lookup below drops the route of a deleted namespace.
        let tokens = self.tokens(name);
        Namespace {
            session: self.clone(),
            cache: self.routes().get_or_create(name),
            tokens,
        }
    }
}

impl Namespace {
    pub fn name(&self) -> &str {
        self.cache.name()
    }

    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Returns the cached route, and loads it first if necessary.
    pub async fn route(&self) -> Result<Arc<Route>, Error> {
        let deadline = self.shared().deadline(None);
        self.cache.get(deadline).await
    }

    /// Looks the route up again, and returns it.
    pub async fn look_up_route(&self) -> Result<Arc<Route>, Error> {
        self.cache.look_up(None).await
    }

    /// Returns this session's token for a shard: the newest log position that a response has reported.
    pub fn token(&self, shard: u32) -> LogPosition {
        self.tokens.get(shard)
    }

    /// Resets the session's tokens for all shards of the namespace, to recover from [`Error::Forked`]. Later reads at
    /// level `Session` no longer require the orphaned writes, and otherwise keep their guarantees.
    pub fn forget_tokens(&self) {
        self.tokens.forget();
    }

    /// Prepares a read-only call that any server can serve. Also returns the route, which lists the nodes.
    pub(crate) async fn call(&self, deadline: Instant) -> Result<(Call, Arc<Route>), Error> {
        let has_nodes = |route: &Route| !route.nodes.is_empty();
        let route = self.cache.get_when(deadline, has_nodes).await?;
        let servers = self.shared().any_server(Some(&route));
        let call = Call::new(servers, deadline, Idempotent::Read);
        Ok((call.with_route(route.clone()), route))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        self.cache.shared()
    }

    pub(crate) fn cache(&self) -> &Arc<RouteCache> {
        &self.cache
    }

    pub(crate) fn tokens(&self) -> &Tokens {
        &self.tokens
    }
}
