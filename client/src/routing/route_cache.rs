//! Caches the route of each namespace, and keeps it up to date.
//!
//! A route is loaded once, from any configured server. After that it is updated by redirects, by a watch of the naming
//! table (one background task per namespace in use), and from the managers when a request has tried all cached replicas.
//! Concurrent refreshes share one call to the managers.

use super::any_server::{self, Call, Idempotent};
use crate::calls::turns::Turns;
use crate::check;
use crate::error::{AttemptError, Error};
use crate::route::{Redirect, Route};
use crate::routing::any_server::sender;
use crate::shared::Shared;
use crate::transport::status::{STREAMING, attempt_error};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use understudy_proto::NamespaceId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{self, naming_client::NamingClient};

/// The number of consecutive servers that must report a namespace as unknown before it counts as deleted. One server
/// may lag.
const UNKNOWN_REPORTS: u32 = 3;
/// How often to poll for the placement of a new namespace's replicas.
const PLACEMENT_POLL: Duration = Duration::from_millis(100);
/// How long a route without the setting `transactions` is trusted.
const SETTING_AGE_MAX: Duration = Duration::from_secs(1);
/// How long a request waits for a lookup of that setting.
const SETTING_WAIT_MAX: Duration = Duration::from_millis(250);
/// How long the watch may stay silent after a redirect or a lookup has changed the route. Its server is then probably
/// partitioned from the managers.
const WATCH_LAG_MAX: Duration = Duration::from_secs(2);
/// Above this number of namespaces, the unused ones are evicted together with their watches.
pub(crate) const UNUSED_MAX: usize = 256;

/// The routes of a client's namespaces.
#[derive(Debug)]
pub(crate) struct RouteCaches {
    pub shared: Arc<Shared>,
    caches: Mutex<HashMap<String, Arc<RouteCache>>>,
}

impl RouteCaches {
    pub fn new(shared: Arc<Shared>) -> RouteCaches {
        RouteCaches {
            shared,
            caches: Mutex::default(),
        }
    }

    pub fn get_or_create(&self, namespace: &str) -> Arc<RouteCache> {
        let mut caches = self.caches.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cache) = caches.get(namespace) {
            return cache.clone();
        }
        if caches.len() >= UNUSED_MAX && caches.len().is_power_of_two() {
            caches.retain(|_, cache| Arc::strong_count(cache) > 1);
        }
        let cache = Arc::new(RouteCache::new(namespace, self.shared.clone()));
        caches.insert(namespace.to_string(), cache.clone());
        cache
    }

    /// Whether that namespace was used, and is known to be deleted.
    pub fn is_deleted(&self, namespace: &str) -> bool {
        let caches = self.caches.lock().unwrap_or_else(PoisonError::into_inner);
        let cache = caches.get(namespace);
        cache.is_some_and(|cache| cache.deleted.load(SeqCst))
    }
}

#[derive(Debug)]
pub(crate) struct RouteCache {
    name: String,
    shared: Arc<Shared>,
    route: watch::Sender<Option<Arc<Route>>>,
    /// Held during a route lookup. Contains the sequence number and result of the last refresh.
    lookup: tokio::sync::Mutex<(u64, Result<(), AttemptError>)>,
    refresh_count: std::sync::atomic::AtomicU64,
    /// The route's setting `transactions` is no older than this. Held during a lookup of the setting.
    setting_checked_at: tokio::sync::Mutex<Instant>,
    watcher: Mutex<Option<Watcher>>,
    /// Whether the namespace was deleted. The watch has then ended, and the next use checks whether it was recreated.
    deleted: AtomicBool,
    /// The calls of this client that wait for a lock, and those that read and then write one object.
    pub lock_waiters: Arc<Turns>,
    pub modifiers: Arc<Turns>,
}

/// Aborts the background task when the cache is dropped.
#[derive(Debug)]
struct Watcher(JoinHandle<()>);

impl Drop for Watcher {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl RouteCache {
    fn new(name: &str, shared: Arc<Shared>) -> RouteCache {
        RouteCache {
            name: name.to_string(),
            shared,
            route: watch::Sender::new(None),
            lookup: tokio::sync::Mutex::new((0, Ok(()))),
            refresh_count: 0.into(),
            setting_checked_at: tokio::sync::Mutex::new(Instant::now()),
            watcher: Mutex::default(),
            deleted: AtomicBool::new(false),
            lock_waiters: Arc::default(),
            modifiers: Arc::default(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub fn current(&self) -> Option<Arc<Route>> {
        self.route.borrow().clone()
    }

    fn usable(&self) -> Option<Arc<Route>> {
        self.current().filter(|_| !self.deleted.load(SeqCst))
    }

    /// Returns a receiver that is notified when the route changes.
    pub fn changes(&self) -> watch::Receiver<Option<Arc<Route>>> {
        self.route.subscribe()
    }

    /// Returns the cached route, and loads it on first use.
    pub async fn get(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Route>, Error> {
        match self.usable() {
            Some(route) => Ok(route),
            // Boxed to keep each request's future small.
            None => Box::pin(self.load(deadline)).await,
        }
    }

    /// Waits until the route satisfies `is_ready`, because a new namespace has no replicas for about a second. At the
    /// deadline, returns the route as it is.
    pub async fn get_when(
        self: &Arc<Self>,
        deadline: Instant,
        is_ready: impl Fn(&Route) -> bool,
    ) -> Result<Arc<Route>, Error> {
        let mut changes = self.changes();
        loop {
            changes.mark_unchanged();
            let route = self.get(deadline).await?;
            if is_ready(&route) || Instant::now() >= deadline {
                return Ok(route);
            }
            let pause = deadline.min(Instant::now() + PLACEMENT_POLL);
            if timeout_at(pause, changes.changed()).await.is_err() {
                // The route may not be watched, so poll. A failed refresh is retried in the next iteration.
                let _ = self.refresh(deadline).await;
            }
        }
    }

    async fn load(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Route>, Error> {
        // The lock ensures that only one of the concurrent first requests loads the route.
        let _guard = timeout_at(deadline, self.lookup.lock())
            .await
            .map_err(|_| {
                let why = "the route could not be loaded in time".to_string();
                Error::Unavailable(AttemptError::NotSent(why))
            })?;
        if let Some(route) = self.usable() {
            return Ok(route);
        }
        let call = Call::new(self.shared.any_server(None), deadline, Idempotent::Read);
        self.fetch(call).await?;
        self.watch();
        self.current().ok_or_else(|| {
            let why = "the response contained no route".to_string();
            Error::Unavailable(AttemptError::Lost(why))
        })
    }

    /// Refreshes the route from the managers. Concurrent callers share the result.
    pub async fn refresh(self: &Arc<Self>, deadline: Instant) -> Result<(), AttemptError> {
        let seen_count = self.refresh_count.load(SeqCst);
        let Ok(mut last_refresh) = timeout_at(deadline, self.lookup.lock()).await else {
            let why = "the managers did not answer in time".to_string();
            return Err(AttemptError::NotSent(why));
        };
        if last_refresh.0 > seen_count {
            return last_refresh.1.clone();
        }
        let retry_until = Instant::now() + self.shared.settings.attempt_timeout;
        let managers = self.shared.managers_then_seeds();
        let call = Call::new(managers, deadline, Idempotent::Read);
        let response = self.fetch(call.retry_until(retry_until)).await;
        if response.is_ok() {
            self.watch();
        }
        last_refresh.0 = self.refresh_count.fetch_add(1, SeqCst) + 1;
        last_refresh.1 = response.map_err(|error| match error {
            Error::Unavailable(last) => last,
            other => match other.failure() {
                Some(failure) => AttemptError::Failure(failure.clone()),
                None => AttemptError::Lost(other.to_string()),
            },
        });
        last_refresh.1.clone()
    }

    /// Fetches the current route from any server. Fails if the namespace does not have the `expected` id, because it has
    /// grown, or was deleted and created again.
    pub async fn look_up(
        self: &Arc<Self>,
        expected: Option<NamespaceId>,
    ) -> Result<Arc<Route>, Error> {
        let deadline = self.shared.deadline(None);
        let servers = self.shared.any_server(self.current().as_deref());
        self.fetch(Call::new(servers, deadline, Idempotent::Read))
            .await?;
        self.watch();
        let route = self.get(deadline).await?;
        self.check_id(&route, expected)?;
        Ok(route)
    }

    pub fn check_id(&self, route: &Route, expected: Option<NamespaceId>) -> Result<(), Error> {
        if expected.is_some_and(|id| id != route.namespace) {
            let name = &self.name;
            let why =
                format!("the namespace '{name}' was deleted, and another one has its name now");
            return Err(Error::NotFound(Failure::no(Reason::NamespaceUnknown, why)));
        }
        Ok(())
    }

    /// Applies a server's redirect to the primary.
    pub fn redirect(&self, index: u32, redirect: &Redirect) -> bool {
        // Many requests get the same redirect at once. Only the first one should clone the route.
        let is_newer = |route: &Arc<Route>| route.is_news(index, redirect);
        if !self.route.borrow().as_ref().is_some_and(is_newer) {
            return false;
        }
        self.route.send_if_modified(|slot| {
            slot.as_mut()
                .is_some_and(|route| Arc::make_mut(route).redirect(index, redirect))
        })
    }

    /// Whether the namespace has the setting `transactions`. Looks up the route unless that was done within the last
    /// second. Concurrent callers share the lookup. If it fails or is slow, the cached route decides.
    pub async fn has_transactions(&self, deadline: Instant) -> bool {
        let lookup = async {
            let mut checked_at = self.setting_checked_at.lock().await;
            if checked_at.elapsed() <= SETTING_AGE_MAX {
                return;
            }
            let started = Instant::now();
            let servers = self.shared.any_server(self.current().as_deref());
            let call = Call::new(servers, deadline, Idempotent::Read);
            // Boxed to keep each request's future small.
            if Box::pin(self.fetch(call)).await.is_ok() {
                *checked_at = started;
            }
        };
        // The call itself keeps the full deadline, so that the short wait does not mark a server as unreachable.
        let _ = timeout_at(deadline.min(Instant::now() + SETTING_WAIT_MAX), lookup).await;
        self.current().is_some_and(|route| route.transactions)
    }

    /// Merges a response from the naming table. Returns true if the route changed.
    pub fn apply(&self, wire: &v1::RouteResponse) -> Result<bool, Failure> {
        let mut error = None;
        let changed = self.route.send_if_modified(|slot| match slot.as_mut() {
            Some(route) => Arc::make_mut(route).apply(wire),
            None => match Route::from_wire(wire, &self.shared.settings.site) {
                Ok(route) => {
                    *slot = Some(Arc::new(route));
                    true
                }
                Err(failure) => {
                    error = Some(failure);
                    false
                }
            },
        });
        error.map_or(Ok(changed), Err)
    }

    async fn fetch(&self, call: Call) -> Result<(), Error> {
        // A server would respond to an empty name with a route that lists only the nodes.
        check::name("namespace", &self.name).map_err(Error::Invalid)?;
        let send = sender!(NamingClient::new, route, self.request(0));
        let wire = any_server::call(&self.shared, call, send).await?;
        self.shared.learn_addresses(&wire);
        self.apply(&wire).map_err(Error::certain)?;
        Ok(())
    }

    fn request(&self, revision: u64) -> v1::RouteRequest {
        v1::RouteRequest {
            namespace: self.name.clone(),
            site: self.shared.settings.site.clone(),
            revision,
        }
    }

    /// Starts the watch task unless it is running. The task ends with the runtime that it was started in.
    fn watch(self: &Arc<Self>) {
        let was_deleted = self.deleted.swap(false, SeqCst);
        if !self.shared.settings.watch_routes {
            return;
        }
        let mut watcher = self.watcher.lock().unwrap_or_else(PoisonError::into_inner);
        if was_deleted
            || watcher
                .as_ref()
                .is_none_or(|running| running.0.is_finished())
        {
            let task = tokio::spawn(follow(Arc::downgrade(self)));
            *watcher = Some(Watcher(task));
        }
    }
}

/// Watches the naming table until the cache is dropped or the namespace is deleted. Moves to the next server when the
/// stream breaks or misses a change.
async fn follow(cache: Weak<RouteCache>) {
    let mut server_index = 0;
    let mut failures = 0;
    let mut unknown_count = 0;
    loop {
        let Some(end) = follow_once(&cache, server_index, failures).await else {
            return;
        };
        server_index += 1;
        failures = if end.pause.is_zero() { 0 } else { failures + 1 };
        unknown_count = if end.is_unknown { unknown_count + 1 } else { 0 };
        if unknown_count == UNKNOWN_REPORTS {
            if let Some(cache) = cache.upgrade() {
                cache.deleted.store(true, SeqCst);
            }
            return;
        }
        tokio::time::sleep(end.pause).await;
    }
}

/// How a stream ended.
struct StreamEnd {
    /// The delay before the next stream.
    pause: Duration,
    /// The server knows no such namespace.
    is_unknown: bool,
}

/// Watches at one server until the stream ends. Returns `None` if the watch is no longer needed.
async fn follow_once(
    cache: &Weak<RouteCache>,
    server_index: usize,
    failures: u32,
) -> Option<StreamEnd> {
    let (mut stub, request, pause, mut changes) = {
        let cache = cache.upgrade()?;
        let shared = cache.shared();
        let pause = shared.settings.backoff.after(failures + 2, rand::random());
        let route = cache.current();
        let servers = shared.any_server(route.as_deref());
        let address = servers.get(server_index % servers.len().max(1))?;
        let Ok(server) = shared.servers.at(address) else {
            let is_unknown = false;
            return Some(StreamEnd { pause, is_unknown });
        };
        let request = cache.request(route.map_or(0, |route| route.revision.0));
        (
            NamingClient::new(server.channel()),
            request,
            pause,
            cache.changes(),
        )
    };
    let end_of = |status: &Status| StreamEnd {
        pause,
        is_unknown: attempt_error(STREAMING, status).reason() == Some(Reason::NamespaceUnknown),
    };
    let mut stream = match stub.watch_routes(request).await {
        Ok(stream) => stream.into_inner(),
        Err(status) => return Some(end_of(&status)),
    };
    let mut received = false;
    loop {
        let missed_change = async {
            let _ = changes.changed().await;
            tokio::time::sleep(WATCH_LAG_MAX).await;
        };
        let message = tokio::select! {
            message = stream.message() => message,
            () = missed_change => break,
        };
        let wire = match message {
            Ok(Some(wire)) => wire,
            Err(status) if end_of(&status).is_unknown => return Some(end_of(&status)),
            Ok(None) | Err(_) => break,
        };
        received = true;
        let cache = cache.upgrade()?;
        cache.shared.learn_addresses(&wire);
        // Ignore an incomplete route. The next response may be complete.
        let _ = cache.apply(&wire);
        changes.mark_unchanged();
    }
    Some(StreamEnd {
        pause: if received { Duration::ZERO } else { pause },
        is_unknown: false,
    })
}
