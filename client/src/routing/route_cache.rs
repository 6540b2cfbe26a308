//! The cached route of one namespace, and how it stays fresh.
//!
//! Loaded once, from any server that was given; from then on changed by redirects, by the watch of the naming table
//! (one background task for each namespace in use), and by the managers when a request has exhausted the cached copies.
//! Many requests that are exhausted at once ask the managers once.

use super::any_server::{self, Call, Idempotent};
use crate::error::{AttemptError, Error};
use crate::route::{Redirect, Route};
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
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{self, naming_client::NamingClient};

/// So many servers in a row have to say that there is no such namespace: one may be behind.
const UNKNOWN_TO: u32 = 3;
/// How often it is asked whether copies were placed.
const PLACED_LOOK: Duration = Duration::from_millis(100);
/// Beyond so many namespaces those that nobody uses are dropped, and their watches with them.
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

    pub fn of(&self, namespace: &str) -> Arc<RouteCache> {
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
    pub fn knows_gone(&self, namespace: &str) -> bool {
        let caches = self.caches.lock().unwrap_or_else(PoisonError::into_inner);
        let cache = caches.get(namespace);
        cache.is_some_and(|cache| cache.gone.load(SeqCst))
    }
}

#[derive(Debug)]
pub(crate) struct RouteCache {
    name: String,
    shared: Arc<Shared>,
    route: watch::Sender<Option<Arc<Route>>>,
    /// Held while the managers are asked; what the last question came to, with its number.
    asking: tokio::sync::Mutex<(u64, Result<(), AttemptError>)>,
    asked: std::sync::atomic::AtomicU64,
    watcher: Mutex<Option<Watcher>>,
    /// The namespace was deleted: nobody watches it, and the next use asks whether there is one again.
    gone: AtomicBool,
}

/// Ends the background task with the cache.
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
            asking: tokio::sync::Mutex::new((0, Ok(()))),
            asked: 0.into(),
            watcher: Mutex::default(),
            gone: AtomicBool::new(false),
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
        self.current().filter(|_| !self.gone.load(SeqCst))
    }

    /// To wait for a change of the route.
    pub fn changes(&self) -> watch::Receiver<Option<Arc<Route>>> {
        self.route.subscribe()
    }

    /// The cached route; loads it at the first use.
    pub async fn get(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Route>, Error> {
        match self.usable() {
            Some(route) => Ok(route),
            // Apart, so that the future of a request is small.
            None => Box::pin(self.load(deadline)).await,
        }
    }

    /// The cached route, once somebody is named who can answer. In the first second of a namespace its copies are only being placed;
    /// when the time is over it is as it is.
    pub async fn get_once(
        self: &Arc<Self>,
        deadline: Instant,
        names_somebody: impl Fn(&Route) -> bool,
    ) -> Result<Arc<Route>, Error> {
        let mut changes = self.changes();
        loop {
            changes.mark_unchanged();
            let route = self.get(deadline).await?;
            if names_somebody(&route) || Instant::now() >= deadline {
                return Ok(route);
            }
            let pause = deadline.min(Instant::now() + PLACED_LOOK);
            if timeout_at(pause, changes.changed()).await.is_err() {
                // It may not be watched. Who is asked in vain is asked again.
                let _ = self.refresh(deadline).await;
            }
        }
    }

    async fn load(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Route>, Error> {
        // The lock makes one of many first requests load it.
        let _asking = timeout_at(deadline, self.asking.lock())
            .await
            .map_err(|_| {
                let why = "the route could not be loaded in time".to_string();
                Error::Unavailable(AttemptError::NotSent(why))
            })?;
        if let Some(route) = self.usable() {
            return Ok(route);
        }
        let call = Call::new(self.shared.any_server(None), deadline, Idempotent::Read);
        self.ask(call).await?;
        self.watch();
        self.current().ok_or_else(|| {
            let why = "the answer held no route".to_string();
            Error::Unavailable(AttemptError::Lost(why))
        })
    }

    /// Asks the managers for a fresh list; those who ask meanwhile share the answer.
    pub async fn refresh(self: &Arc<Self>, deadline: Instant) -> Result<(), AttemptError> {
        let before = self.asked.load(SeqCst);
        let Ok(mut asking) = timeout_at(deadline, self.asking.lock()).await else {
            let why = "the managers did not answer in time".to_string();
            return Err(AttemptError::NotSent(why));
        };
        if asking.0 > before {
            return asking.1.clone();
        }
        let retry_until = Instant::now() + self.shared.settings.attempt_timeout;
        let managers = self.shared.managers_then_seeds();
        let call = Call::new(managers, deadline, Idempotent::Read);
        let answer = self.ask(call.retry_until(retry_until)).await;
        if answer.is_ok() {
            self.watch();
        }
        asking.0 = self.asked.fetch_add(1, SeqCst) + 1;
        asking.1 = answer.map_err(|error| match error {
            Error::Unavailable(last) => last,
            other => match other.failure() {
                Some(failure) => AttemptError::Failure(failure.clone()),
                None => AttemptError::Lost(other.to_string()),
            },
        });
        asking.1.clone()
    }

    /// Follows a server's hint where the primary is.
    pub fn redirect(&self, index: u32, redirect: &Redirect) -> bool {
        // Many requests are redirected at once; only the first one's hint is worth a new copy of the route.
        let news = |route: &Arc<Route>| route.is_news(index, redirect);
        if !self.route.borrow().as_ref().is_some_and(news) {
            return false;
        }
        self.route.send_if_modified(|slot| {
            slot.as_mut()
                .is_some_and(|route| Arc::make_mut(route).redirect(index, redirect))
        })
    }

    /// Takes over an answer of the naming table. True when it changed something.
    pub fn apply(&self, wire: &v1::RouteResponse) -> Result<bool, Failure> {
        let mut failed = None;
        let changed = self.route.send_if_modified(|slot| match slot.as_mut() {
            Some(route) => Arc::make_mut(route).apply(wire),
            None => match Route::from_wire(wire, &self.shared.settings.site) {
                Ok(route) => {
                    *slot = Some(Arc::new(route));
                    true
                }
                Err(failure) => {
                    failed = Some(failure);
                    false
                }
            },
        });
        failed.map_or(Ok(changed), Err)
    }

    async fn ask(&self, call: Call) -> Result<(), Error> {
        let request = self.request(0);
        let wire = any_server::call(&self.shared, call, move |channel| {
            let request = request.clone();
            async move { NamingClient::new(channel).route(request).await }
        })
        .await?;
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

    /// Begins to watch, unless that goes on already. It ends with the runtime in which it began.
    fn watch(self: &Arc<Self>) {
        let was_gone = self.gone.swap(false, SeqCst);
        if !self.shared.settings.watch_routes {
            return;
        }
        let mut watcher = self.watcher.lock().unwrap_or_else(PoisonError::into_inner);
        if was_gone || watcher.as_ref().is_none_or(|begun| begun.0.is_finished()) {
            let task = tokio::spawn(follow(Arc::downgrade(self)));
            *watcher = Some(Watcher(task));
        }
    }
}

/// Follows the naming table until the cache or the namespace is gone; after a break at the next server, in turn.
async fn follow(cache: Weak<RouteCache>) {
    let mut turn = 0;
    let mut failures = 0;
    let mut unknown = 0;
    loop {
        let Some(end) = follow_once(&cache, turn, failures).await else {
            return;
        };
        turn += 1;
        failures = if end.pause.is_zero() { 0 } else { failures + 1 };
        unknown = if end.unknown { unknown + 1 } else { 0 };
        if unknown == UNKNOWN_TO {
            if let Some(cache) = cache.upgrade() {
                cache.gone.store(true, SeqCst);
            }
            return;
        }
        tokio::time::sleep(end.pause).await;
    }
}

/// How a stream ended.
struct StreamEnd {
    /// Before the next one.
    pause: Duration,
    /// The server knows no such namespace.
    unknown: bool,
}

/// One stream at one server. `None`: nobody needs it any more.
async fn follow_once(cache: &Weak<RouteCache>, turn: usize, failures: u32) -> Option<StreamEnd> {
    let (mut stub, request, pause) = {
        let cache = cache.upgrade()?;
        let shared = cache.shared();
        let pause = shared.settings.backoff.after(failures + 2, rand::random());
        let route = cache.current();
        let servers = shared.any_server(route.as_deref());
        let address = servers.get(turn % servers.len().max(1))?;
        let Ok(server) = shared.servers.at(address) else {
            let unknown = false;
            return Some(StreamEnd { pause, unknown });
        };
        let request = cache.request(route.map_or(0, |route| route.revision.0));
        (NamingClient::new(server.channel()), request, pause)
    };
    let failed = |status: &Status| StreamEnd {
        pause,
        unknown: attempt_error(STREAMING, status).reason() == Some(Reason::NamespaceUnknown),
    };
    let mut stream = match stub.watch_routes(request).await {
        Ok(stream) => stream.into_inner(),
        Err(status) => return Some(failed(&status)),
    };
    let mut heard = false;
    loop {
        let wire = match stream.message().await {
            Ok(Some(wire)) => wire,
            Err(status) if failed(&status).unknown => return Some(failed(&status)),
            Ok(None) | Err(_) => break,
        };
        heard = true;
        let cache = cache.upgrade()?;
        cache.shared.learn_addresses(&wire);
        // An answer that is no route changes nothing; the next one may.
        let _ = cache.apply(&wire);
    }
    Some(StreamEnd {
        pause: if heard { Duration::ZERO } else { pause },
        unknown: false,
    })
}
