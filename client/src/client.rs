//! The entry: where a client learns of the cluster.
//!
//! A `Client` is cheap to clone and lives as long as its last handle. It holds no connection before it needs one, and
//! keeps one to each server that it met.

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
    /// Takes the public addresses of some nodes or managers (`http://host:port` or `host:port`; with [`Settings::tls`] also
    /// `https://`), in the order in which they are to be asked. Nothing needs to be up yet: connections are made when they are needed.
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
            tls.keep_looking();
        }
        let shared = Arc::new(Shared::new(settings, seeds));
        if let Some(id) = cluster_id {
            shared.servers.cluster().set(id);
        }
        let session = Session::new(Arc::new(RouteCaches::new(shared)));
        Ok(Client { session })
    }

    /// A namespace, written to in the client's own session. No server is asked; a name that does not exist is told by
    /// the first call.
    pub fn namespace(&self, name: &str) -> Namespace {
        self.session.namespace(name)
    }

    /// The session that [`Client::namespace`] uses.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// A further session with a client id of its own.
    pub fn new_session(&self) -> Session {
        Session::new(self.session.routes().clone())
    }

    /// The same for a client id that others will use, or that is written down before its first request: the cluster is asked
    /// for its time first, because it refuses ids by their date, and nobody could replace this one. With no answer by then it
    /// is dated by this machine's clock, and the second value is false.
    pub async fn new_session_dated(&self, patience: Duration) -> (Session, bool) {
        let cluster = self.cluster().stale();
        let asked = tokio::time::timeout(patience, cluster.sessions(1)).await;
        let told = match asked {
            Ok(Ok(sessions)) => Some(sessions.table_time_ms),
            // Who may not see the sessions is told the time all the same.
            Ok(Err(refused)) => refused
                .failure()
                .and_then(|failure| failure.metadata.get("table_time_ms")?.parse().ok()),
            Err(_) => None,
        };
        let shared = self.session.shared();
        let told = told.is_some_and(|time_ms| shared.learn_time(time_ms));
        (self.new_session(), told)
    }

    /// A session that goes on with a client id that was used before. Numbers from `next_sequence` on must be unused.
    pub fn resume_session(&self, client_id: ClientId, next_sequence: u64) -> Session {
        Session::resume(self.session.routes().clone(), client_id, next_sequence)
    }

    /// The naming table: routes, and the bindings of applications.
    pub fn naming(&self) -> Naming {
        Naming::new(self.session.clone())
    }

    /// Running the cluster.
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

/// Whoever reads it on its way can be its owner.
fn check_token(settings: &Settings) -> Result<(), Failure> {
    let Some(token) = &settings.token else {
        return Ok(());
    };
    let id = token.id();
    let why = match &settings.tls {
        None => format!(
            "token {id} is sent only over TLS, and this client speaks plain text: name the cluster's CA with tls.ca (--tls-ca)"
        ),
        Some(tls) if tls.plain_until().is_some() => format!(
            "token {id} is sent only over TLS, and this client would also speak plain text: take tls.plain_until out of its settings"
        ),
        Some(_) => return Ok(()),
    };
    Err(Failure::field("token", why))
}

/// host:port of an endpoint.
fn address(endpoint: &str, over_tls: bool) -> Result<String, Failure> {
    let wrong = |why: String| Failure::field("endpoints", why);
    let Endpoint { address, is_https } = Endpoint::parse(endpoint).map_err(wrong)?;
    if is_https == Some(true) && !over_tls {
        return Err(wrong(format!(
            "'{endpoint}': https needs a certificate of the cluster: name one with tls.cert (--tls-cert), or with a token the CA (--tls-ca)"
        )));
    }
    Ok(address.to_string())
}
