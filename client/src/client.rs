//! The entry point of the library.
//!
//! A `Client` is cheap to clone and lives as long as its last handle. It connects lazily, and keeps one connection to
//! each server that it has used.

use crate::calls::cluster::Cluster;
use crate::calls::naming::Naming;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::routing::route_cache::RouteCaches;
use crate::session::Session;
use crate::settings::Settings;
use crate::shared::Shared;
use std::sync::Arc;
use std::time::Duration;
use understudy_proto::address::Endpoint;
use understudy_proto::failure::Failure;
use understudy_proto::{ClientId, ClusterId};

/// A connection to a cluster. Clones share everything.
#[derive(Clone, Debug)]
pub struct Client {
    session: Session,
}

impl Client {
    /// Creates a client from the public addresses of some nodes or managers, in the order in which to try them. An
    /// address is `http://host:port` or `host:port`, or `https://host:port` with [`Settings::tls`]. No server needs to
    /// be up yet, because connections are made on demand.
    pub async fn connect<I>(endpoints: I) -> Result<Client, Error>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        Client::connect_with(endpoints, Settings::default()).await
    }

    pub async fn connect_with<I>(endpoints: I, settings: Settings) -> Result<Client, Error>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        Client::connect_pinned(endpoints, settings, None).await
    }

    /// Like [`Client::connect_with`], but servers of any cluster other than `cluster_id` refuse the client's requests, including the
    /// first. With `None`, the client uses the cluster that responds first, and no other from then on.
    pub async fn connect_pinned<I>(
        endpoints: I,
        settings: Settings,
        cluster_id: Option<ClusterId>,
    ) -> Result<Client, Error>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let seeds: Result<Vec<String>, Failure> = endpoints
            .into_iter()
            .map(|endpoint| address(endpoint.as_ref(), settings.tls.is_some()))
            .collect();
        let seeds = seeds.map_err(Error::Invalid)?;
        if seeds.is_empty() {
            let failure = Failure::field("endpoints", "at least one address is needed");
            return Err(Error::Invalid(failure));
        }
        check_token(&settings).map_err(Error::Invalid)?;
        let settings = settings.bounded();
        if let Some(tls) = &settings.tls {
            tls.spawn_reloader();
        }
        let shared = Arc::new(Shared::new(settings, seeds));
        if let Some(id) = cluster_id {
            shared.servers.cluster().set(id);
        }
        let session = Session::new(Arc::new(RouteCaches::new(shared)));
        Ok(Client { session })
    }

    /// Returns a handle to a namespace in the client's default session. No server is contacted: if the namespace does
    /// not exist, the first call fails.
    pub fn namespace(&self, name: &str) -> Namespace {
        self.session.namespace(name)
    }

    /// The session that [`Client::namespace`] uses.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Creates another session, with its own client id.
    pub fn new_session(&self) -> Session {
        Session::new(self.session.routes().clone())
    }

    /// Like [`Client::new_session`], for a client id that is shared or stored before its first request.
    ///
    /// The cluster refuses ids by their timestamp, and such an id cannot be replaced automatically. So this call first
    /// gets the cluster's time. Without a response within the timeout, it uses the local clock and returns false as the
    /// second value.
    pub async fn new_session_dated(&self, timeout: Duration) -> (Session, bool) {
        let cluster = self.cluster().stale();
        let response = tokio::time::timeout(timeout, cluster.sessions(1)).await;
        let cluster_time = match response {
            Ok(Ok(sessions)) => Some(sessions.table_time_ms),
            // A caller that may not list sessions still gets the time with the refusal.
            Ok(Err(refused)) => refused
                .failure()
                .and_then(|failure| failure.metadata.get("table_time_ms")?.parse().ok()),
            Err(_) => None,
        };
        let shared = self.session.shared();
        let is_dated = cluster_time.is_some_and(|time_ms| shared.learn_time(time_ms));
        (self.new_session(), is_dated)
    }

    /// Resumes a session with an existing client id. Sequence numbers from `next_sequence` on must be unused.
    pub fn resume_session(&self, client_id: ClientId, next_sequence: u64) -> Session {
        Session::resume(self.session.routes().clone(), client_id, next_sequence)
    }

    /// Returns a handle to the naming table: shard routes, and the bindings of applications.
    pub fn naming(&self) -> Naming {
        Naming::new(self.session.clone())
    }

    /// Returns a handle for cluster administration.
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.session.clone())
    }

    /// The id of this client's cluster: the [pinned](Client::connect_pinned) one, or else that of the first server that completed a
    /// request. `None` before that, and while only servers of earlier versions have responded.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.session.shared().servers.cluster().get()
    }

    pub fn settings(&self) -> &Settings {
        &self.session.shared().settings
    }
}

/// Refuses settings that could send the access token in plain text, where an eavesdropper could steal it.
fn check_token(settings: &Settings) -> Result<(), Failure> {
    let Some(token) = &settings.token else {
        return Ok(());
    };
    let id = token.id();
    let why = match &settings.tls {
        None => format!(
            "token {id} is sent only over TLS, but this client uses plain text: set the cluster's CA with tls.ca (--tls-ca)"
        ),
        Some(tls) if tls.plain_until().is_some() => format!(
            "token {id} is sent only over TLS, but this client also allows plain text: remove tls.plain_until from its settings"
        ),
        Some(_) => return Ok(()),
    };
    Err(Failure::field("token", why))
}

/// Returns the host:port of an endpoint.
fn address(endpoint: &str, over_tls: bool) -> Result<String, Failure> {
    let invalid = |why: String| Failure::field("endpoints", why);
    let Endpoint { address, is_https } = Endpoint::parse(endpoint).map_err(invalid)?;
    if is_https == Some(true) && !over_tls {
        return Err(invalid(format!(
            "'{endpoint}': https needs a certificate of the cluster: set one with tls.cert (--tls-cert), or with a token the CA (--tls-ca)"
        )));
    }
    Ok(address.to_string())
}
