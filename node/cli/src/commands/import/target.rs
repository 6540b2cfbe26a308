//! Detects that the namespace of an import was deleted, also if another namespace has got its name.
//!
//! Requests name a namespace only by its name, so a new one would accept the remaining lines without an error. The
//! namespace's id shows the difference. Ids only increase, and a namespace that grows lists its earlier ids.

use super::MANAGERS_TIMEOUT;
use tokio::time::timeout;
use understudy_client::route::Route;
use understudy_client::{Client, Error, Namespace, Naming};
use understudy_proto::NamespaceId;
use understudy_proto::failure::{Failure, Reason};

/// The namespace in which an import began.
#[derive(Debug)]
pub struct Target {
    pub namespace: Namespace,
    naming: Naming,
    id: NamespaceId,
}

impl Target {
    /// `cached_id` is from the client's route. The managers may know a later id, because a node's tables can lag.
    pub async fn new(client: &Client, namespace: Namespace, cached_id: NamespaceId) -> Target {
        let mut target = Target {
            namespace,
            naming: client.naming(),
            id: cached_id,
        };
        if let Some(Ok(route)) = target.ask_managers().await {
            target.id = cached_id.max(route.namespace);
        }
        target
    }

    /// Fails if the cached route is that of another namespace.
    pub async fn check_route(&self) -> Result<(), Error> {
        if (self.namespace.route().await).is_ok_and(|route| self.is_replaced_in(&route)) {
            let name = self.namespace.name();
            let why =
                format!("the namespace '{name}' was deleted, and another one has its name now");
            return Err(Error::NotFound(Failure::no(Reason::NamespaceUnknown, why)));
        }
        Ok(())
    }

    /// Asks the managers, because the cached route can lag. Returns false if none responds.
    pub async fn is_deleted(&self) -> bool {
        match self.ask_managers().await {
            Some(Ok(route)) => self.is_replaced_in(&route),
            Some(Err(error)) => matches!(error, Error::NotFound(_)),
            None => false,
        }
    }

    fn is_replaced_in(&self, route: &Route) -> bool {
        route.namespace > self.id && route.earlier_shard_count(self.id).is_none()
    }

    async fn ask_managers(&self) -> Option<Result<Route, Error>> {
        let asking = self.naming.route(self.namespace.name());
        let response = timeout(MANAGERS_TIMEOUT, asking).await.ok()?;
        Some(response.and_then(|wire| Route::from_wire(&wire, "").map_err(Error::Refused)))
    }
}
