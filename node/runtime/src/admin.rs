//! The admin port: `/metrics`, `/livez`, `/readyz`, `/safez` and `/status` over HTTP, and web pages for the operator.
//!
//! The port only uses what the process's role has stored in [`Admin`]. `/livez`
//! responds as long as the process runs. `/readyz` returns 200 while the role reports that it is ready and no condition
//! blocks the process. `/safez` also requires the role's safety check to pass, if the role has one.
//! `/status` is a JSON document that the role supplies. The pages are defined elsewhere
//! ([`Admin::set_pages`]) and do their own access checks.

mod conditions;
mod limits;
mod safety;

pub use conditions::Condition;
pub use limits::LimitUsage;
pub use safety::{SAFETY_TIMEOUT, Verdict};

use crate::access::{Access, Resource, status_of, with_status_headers};
use crate::listening::{Listener, http_connections};
use crate::ports::refusal;
use crate::stop::Stop;
use crate::tls::Caller;
use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use conditions::Conditions;
use parking_lot::{Mutex, RwLock};
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use safety::SafetyProbe;
use serde_json::{Value, json};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::watch;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::access::Right;

/// The state that the admin port serves. Clones share it.
#[derive(Clone)]
pub struct Admin {
    inner: Arc<Inner>,
}

struct Inner {
    registry: Mutex<Registry>,
    conditions: Conditions,
    limits: limits::Limits,
    status: RwLock<StatusSource>,
    safety: RwLock<Option<SafetyProbe>>,
    pages: RwLock<Router>,
    /// The host names of this machine. `None` until they are set.
    names: RwLock<Option<Vec<String>>>,
}

type StatusSource = Box<dyn Fn() -> Value + Send + Sync>;

/// The reason for which a node with a full disk is not ready. Code that only waits for the node's start can proceed,
/// because reads and deletes work.
pub const DISK_FULL: &str =
    "its disk has less free space than the reserve, so new writes are refused: free disk space";

/// Whether the process is ready to serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// Not ready, with the reason.
    NotReady(String),
}

impl Default for Admin {
    fn default() -> Admin {
        let mut registry = Registry::with_prefix("understudy");
        let starting = Readiness::NotReady("starting".to_string());
        let limits = limits::Limits::default();
        registry.register_collector(Box::new(limits.clone()));
        Admin {
            inner: Arc::new(Inner {
                limits,
                conditions: Conditions::new(starting, &mut registry),
                registry: Mutex::new(registry),
                status: RwLock::new(Box::new(|| json!({}))),
                safety: RwLock::default(),
                pages: RwLock::default(),
                names: RwLock::default(),
            }),
        }
    }
}

impl Admin {
    /// Registers metrics: `admin.register(|registry| registry.register("name", "Help", metric.clone()))`. Names get the
    /// prefix `understudy_`.
    pub fn register(&self, register: impl FnOnce(&mut Registry)) {
        register(&mut self.inner.registry.lock());
    }

    /// Exports the limits that `source` returns at each scrape.
    pub fn add_limits(&self, source: impl Fn() -> Option<Vec<LimitUsage>> + Send + Sync + 'static) {
        self.inner.limits.0.lock().push(Box::new(source));
    }

    /// Sets the role's life-cycle stage: ready, or waiting for something.
    pub fn set_readiness(&self, stage: Readiness) {
        self.inner.conditions.set_stage(stage);
    }

    /// Raises a condition that makes the process not ready until it is cleared. `/readyz` and the health service report
    /// it.
    pub fn set_blocking(&self, name: &'static str, why: impl Into<String>) {
        let why = why.into();
        let condition = Condition {
            why,
            blocking: true,
        };
        self.inner.conditions.set(name, condition);
    }

    /// Raises a condition that does not affect readiness, for a problem elsewhere in the cluster. It appears in the
    /// log, as a metric and on `/status`.
    pub fn set_warning(&self, name: &'static str, why: impl Into<String>) {
        let why = why.into();
        let condition = Condition {
            why,
            blocking: false,
        };
        self.inner.conditions.set(name, condition);
    }

    /// Clears the condition with this name, if it is raised.
    pub fn clear(&self, name: &'static str) {
        self.inner.conditions.clear(name);
    }

    /// Returns the readiness that results from the stage and the conditions.
    pub fn readiness(&self) -> Readiness {
        self.inner.conditions.readiness()
    }

    pub fn readiness_changes(&self) -> watch::Receiver<Readiness> {
        self.inner.conditions.changes()
    }

    /// Sets the function that computes the JSON object of `/status`. It is called once per request.
    pub fn set_status(&self, status: impl Fn() -> Value + Send + Sync + 'static) {
        *self.inner.status.write() = Box::new(status);
    }

    /// Sets the check of `/safez`. A role that stores data must call this before it reports that it is ready.
    pub fn set_safety_check<F>(&self, check: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Verdict> + Send + 'static,
    {
        *self.inner.safety.write() = Some(SafetyProbe::new(move || Box::pin(check())));
    }

    /// Returns the verdict of `/safez`.
    async fn safety(&self) -> Verdict {
        if let Readiness::NotReady(why) = self.readiness() {
            return Err(why);
        }
        let verdict = self.inner.safety.read().as_ref().map(SafetyProbe::verdict);
        match verdict {
            Some(verdict) => verdict.await,
            None => Ok(()),
        }
    }

    /// Sets further routes, which take effect at the next [`Admin::serve`].
    pub fn set_pages(&self, pages: Router) {
        *self.inner.pages.write() = pages;
    }

    /// Sets the host names under which browsers may reach this machine in plaintext. IP addresses are always allowed.
    pub fn set_names(&self, names: Vec<String>) {
        *self.inner.names.write() = Some(names);
    }

    /// Whether the `Host` header names this machine. This prevents DNS rebinding, in which a web site points its own
    /// name at this machine to read the responses. Programs may omit the header.
    pub fn is_host_allowed(&self, headers: &HeaderMap) -> bool {
        let host = headers
            .get(header::HOST)
            .and_then(|host| host.to_str().ok());
        let names = self.inner.names.read();
        match (host, names.as_ref()) {
            (Some(host), Some(names)) => is_own_host(host, names),
            _ => true,
        }
    }

    /// Returns the document of `/status`.
    pub fn status(&self) -> Value {
        let mut document = (self.inner.status.read())();
        if let Value::Object(map) = &mut document {
            let ready = self.readiness() == Readiness::Ready;
            map.insert("version".to_string(), json!(env!("CARGO_PKG_VERSION")));
            map.insert(
                "feature_level_supported".to_string(),
                json!(FeatureLevel::KNOWN.0),
            );
            map.insert("ready".to_string(), json!(ready));
            map.insert("pid".to_string(), json!(std::process::id()));
            map.insert("conditions".to_string(), self.inner.conditions.to_json());
            if let Readiness::NotReady(why) = self.readiness() {
                map.insert("waiting_for".to_string(), json!(why));
            }
        }
        document
    }

    /// Serves the port until `stop` fires.
    pub async fn serve(
        self,
        listener: impl Into<Listener>,
        connections_max: usize,
        stop: Stop,
    ) -> std::io::Result<()> {
        let listener = listener.into();
        let router = self.router(&listener.access().clone());
        let serving = axum::serve(
            http_connections(listener, connections_max),
            router.into_make_service_with_connect_info::<Caller>(),
        );
        serving
            .with_graceful_shutdown(async move { stop.wait().await })
            .await
    }

    fn router(self, access: &Access) -> Router {
        let pages = self.inner.pages.read().clone();
        let gate = Gate {
            admin: self.clone(),
            access: access.clone(),
        };
        let endpoints = Router::new()
            .route("/metrics", get(metrics))
            .route("/status", get(status))
            .route_layer(from_fn_with_state(gate.clone(), require_access))
            .with_state(self)
            // Probes have no credentials, and learn only whether the process is live, ready or safe.
            .route("/livez", get(|| async { "live\n" }))
            .route("/safez", get(safez).with_state(gate.clone()))
            .route("/readyz", get(readyz).with_state(gate));
        let all = endpoints.merge(pages).fallback(fallback);
        all.layer(map_response(async |response: Response| {
            with_status_headers(response)
        }))
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin")
            .field("readiness", &self.readiness())
            .finish_non_exhaustive()
    }
}

const PORT_DESCRIPTION: &str = "this is the admin port of an understudy process: a page for browsers, /livez, /readyz, /safez, /metrics and /status over HTTP; clients use its public port";

/// The state for the access check of the admin port.
#[derive(Clone)]
struct Gate {
    admin: Admin,
    access: Access,
}

impl Gate {
    /// Checks access to the cluster's state. Over TLS the port accepts connections without a certificate, for probes
    /// and for the page, which has a login. Everything else needs an authenticated caller, with the right to read the
    /// cluster if grants are on.
    fn check(&self, request: &Request) -> Result<(), Failure> {
        let caller = request.extensions().get::<ConnectInfo<Caller>>();
        let caller = caller.map(|ConnectInfo(caller)| caller);
        // Over TLS, the client has already verified the host name against the certificate.
        let encrypted = caller.is_some_and(Caller::is_encrypted);
        if !encrypted && !self.admin.is_host_allowed(request.headers()) {
            return Err(Failure::no(Reason::PermissionDenied, WRONG_HOST));
        }
        let path = request.uri().path();
        let principal = self.access.authenticate(caller, request.headers(), path)?;
        match principal.rights() {
            // Monitoring must be able to see that a process has lost its managers. An agent works without managers, so
            // it gets no exception.
            Err(failure)
                if principal.is_authenticated()
                    && self.access.has_tables()
                    && is_about_managers(&failure) =>
            {
                Ok(())
            }
            _ => principal.require(Right::Read, Resource::Cluster),
        }
    }
}

const WRONG_HOST: &str = "in plain text this is served only under a name or address of this machine, so that no other site can read it: \
                          use the address, or the name in listen.admin or advertise";

async fn require_access(State(gate): State<Gate>, request: Request, next: Next) -> Response {
    match gate.check(&request) {
        Ok(()) => next.run(request).await,
        Err(failure) => (status_of(&failure), format!("{}\n", failure.message)).into_response(),
    }
}

fn is_about_managers(failure: &Failure) -> bool {
    matches!(failure.reason, Reason::Starting | Reason::NoManager)
}

async fn fallback(headers: HeaderMap) -> Response {
    refusal(&headers, PORT_DESCRIPTION)
}

/// Responds with the readiness. Only callers that may read the cluster get the reason, because it can contain addresses
/// and other details.
async fn readyz(State(gate): State<Gate>, request: Request) -> Response {
    let body = match gate.admin.readiness() {
        Readiness::Ready => return "ready\n".into_response(),
        Readiness::NotReady(why) if gate.check(&request).is_ok() => format!("not ready: {why}\n"),
        Readiness::NotReady(_) => "not ready\n".to_string(),
    };
    (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
}

/// Responds with the safety verdict. The reason is restricted as in [`readyz`].
async fn safez(State(gate): State<Gate>, request: Request) -> Response {
    let body = match gate.admin.safety().await {
        Ok(()) => return "safe\n".into_response(),
        Err(why) if gate.check(&request).is_ok() => format!("not safe: {why}\n"),
        Err(_) => "not safe\n".to_string(),
    };
    (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
}

/// Whether `host`, with or without a port, is one of `names`, localhost or an IP address. No web site can own an IP
/// address as its name.
pub fn is_own_host(host: &str, names: &[String]) -> bool {
    let host = host.strip_prefix('[').map_or_else(
        || host.rsplit_once(':').map_or(host, |(name, _)| name),
        |rest| rest.split(']').next().unwrap_or_default(),
    );
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    host.parse::<IpAddr>().is_ok()
        || host == "localhost"
        || host.ends_with(".localhost")
        || names.iter().any(|name| name.eq_ignore_ascii_case(&host))
}

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

async fn metrics(State(admin): State<Admin>) -> Response {
    let mut text = String::new();
    match encode(&mut text, &admin.inner.registry.lock()) {
        Ok(()) => ([(header::CONTENT_TYPE, OPENMETRICS)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

async fn status(State(admin): State<Admin>) -> Response {
    axum::Json(admin.status()).into_response()
}
