//! A namespace in a session: the handle with which all calls on objects begin.
//!
//! It is cheap to clone. Its writes bear the session's client id; its reads of level `Session` see what the session wrote and
//! read before. The calls themselves stand in `calls`, each with the function that begins it.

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
    /// A namespace, written to in this session.
    pub fn namespace(&self, name: &str) -> Namespace {
        // Before the route of a namespace that is gone is dropped.
        let tokens = self.tokens(name);
        Namespace {
            session: self.clone(),
            cache: self.routes().of(name),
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

    /// The cached route; loads it when it is not there yet.
    pub async fn route(&self) -> Result<Arc<Route>, Error> {
        let deadline = self.shared().deadline(None);
        self.cache.get(deadline).await
    }

    /// How far this session has seen a shard: the newest log position that an answer named.
    pub fn token(&self, shard: u32) -> LogPosition {
        self.tokens.get(shard)
    }

    /// After [`Error::Forked`]: reads of level `Session` begin anew, in all shards of the namespace. They no longer see what
    /// was cut off, and are as strict as before from then on.
    pub fn forget_tokens(&self) {
        self.tokens.forget();
    }

    /// A call that any server can answer and that changes nothing, with the route that names the nodes.
    pub(crate) async fn call(&self, deadline: Instant) -> Result<(Call, Arc<Route>), Error> {
        let names_nodes = |route: &Route| !route.nodes.is_empty();
        let route = self.cache.get_once(deadline, names_nodes).await?;
        let servers = self.shared().any_server(Some(&route));
        let call = Call::new(servers, deadline, Idempotent::Read);
        Ok((call.along(route.clone()), route))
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
