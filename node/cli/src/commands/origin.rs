//! Detects that a long command's namespace was deleted, and that another namespace has got its name.
//!
//! Requests name a namespace only by its name, so the new one would serve the remaining requests without an error. The
//! namespace's id shows the difference. Ids only increase, and a namespace that grows lists its earlier ids. A server
//! whose tables lag therefore causes no false alarm.

use super::client::Context;
use super::exit::{CommandError, Exit};
use std::time::Duration;
use tokio::time::timeout;
use understudy_client::route::Route;
use understudy_client::{Client, Error, Namespace, Naming, PageWithExpiry, Scan};
use understudy_proto::NamespaceId;
use understudy_proto::failure::{Failure, Reason};

/// How long a command waits for the managers, if its reads and writes do not need them.
pub const MANAGERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The namespace in which a command began.
#[derive(Debug)]
pub struct Origin {
    pub namespace: Namespace,
    naming: Naming,
    id: NamespaceId,
}

impl Origin {
    /// Takes the id from the cached route.
    pub async fn new(client: &Client, namespace: Namespace) -> Result<Origin, Error> {
        Ok(Origin {
            id: namespace.route().await?.namespace,
            naming: client.naming(),
            namespace,
        })
    }

    /// Takes the managers' id if it is later, because the route may be from a node whose tables lag.
    pub async fn update_id(&mut self) {
        if let Some(Ok(route)) = self.ask_managers().await {
            self.id = self.id.max(route.namespace);
        }
    }

    /// Fails if the cached route is that of another namespace.
    pub async fn check_cached(&self) -> Result<(), Failure> {
        let route = self.namespace.route().await;
        route.map_or(Ok(()), |route| self.check(&route))
    }

    /// Fails if the managers have another namespace under the name. Passes if no manager responds.
    pub async fn check_at_managers(&self) -> Result<(), Failure> {
        match self.ask_managers().await {
            Some(Ok(route)) => self.check(&route),
            _ => Ok(()),
        }
    }

    /// Whether a manager knows no namespace of the name. This alone proves no deletion, because a manager without a
    /// majority responds from its own tables.
    pub async fn is_unknown_to_managers(&self) -> bool {
        matches!(self.ask_managers().await, Some(Err(Error::NotFound(_))))
    }

    fn check(&self, route: &Route) -> Result<(), Failure> {
        if route.namespace <= self.id || route.earlier_shard_count(self.id).is_some() {
            return Ok(());
        }
        let name = self.namespace.name();
        let why = format!("the namespace '{name}' was deleted, and another one has its name now");
        Err(Failure::no(Reason::NamespaceUnknown, why))
    }

    async fn ask_managers(&self) -> Option<Result<Route, Error>> {
        let asking = self.naming.route(self.namespace.name());
        let response = timeout(MANAGERS_TIMEOUT, asking).await.ok()?;
        Some(response.and_then(|wire| Route::from_wire(&wire, "").map_err(Error::Refused)))
    }
}

/// A scan that fails if its later pages may be from another namespace than its first.
pub struct CheckedScan<'a> {
    /// The command, as errors name it.
    what: &'static str,
    context: &'a Context,
    scan: Scan,
    /// Set after the first page, whose request checks the arguments and loads the route.
    origin: Option<Origin>,
}

impl<'a> CheckedScan<'a> {
    pub fn new(what: &'static str, context: &'a Context, scan: Scan) -> CheckedScan<'a> {
        CheckedScan {
            what,
            context,
            scan,
            origin: None,
        }
    }

    /// Returns `None` after the last page.
    pub async fn next_page(&mut self) -> Result<Option<PageWithExpiry>, CommandError> {
        let what = self.what;
        let failed = |error: Error| CommandError::of(what, &error);
        let Some(page) = self.scan.next_page_with_expiry().await.map_err(failed)? else {
            return Ok(None);
        };
        let Some(origin) = &self.origin else {
            let origin = Origin::new(&self.context.client, self.context.namespace()).await;
            self.origin = Some(origin.map_err(failed)?);
            return Ok(Some(page));
        };
        let mut checked = origin.check_cached().await;
        if checked.is_ok() && page.token.is_empty() {
            checked = origin.check_at_managers().await;
        }
        checked.map(|()| Some(page)).map_err(|failure| {
            let what = format!("{what} is incomplete");
            let todo = "repeat the command to read the new namespace";
            CommandError::new(Exit::NotFound, what, failure.message, todo)
        })
    }
}
