//! The entry: a subscription that is being put together, and the handle of one that runs.

use super::cache::{Cache, Opened};
use super::identity;
use super::keeper::{Check, Keeper, StreamEvent, Verdict};
use super::reader::ValueReader;
use super::relaying::{Own, Relaying};
use super::status::Status;
use super::stream::{Consent, Subscribed};
use super::values::{ValueError, Values};
use crate::check;
use crate::client::Client;
use crate::error::{AttemptError, Error};
use crate::settings::Settings;
use bytes::Bytes;
use std::fmt::{self, Display};
use std::future::{Future, pending};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::scope::Scope;
use understudy_proto::{ClusterId, LogPosition, SubscriberId};

/// Messages that wait for the thread of a subscription, of about 1 MiB at most.
const TOLD_MAX: usize = 2;
/// An update that needs consent still waits for a subscriber that was heard of within so long.
const KEEP_MS: u32 = 60_000;
/// How soon a subscription that has no state yet is looked at again.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// When an application is asked again about a state that it could not look at.
const ASK_AGAIN: Duration = Duration::from_secs(5);

/// A subscription that is being put together.
#[must_use = "nothing is subscribed before `start`"]
pub struct Subscription {
    namespace: String,
    endpoints: Vec<String>,
    scope: Vec<Bytes>,
    name: Option<String>,
    cache: Option<PathBuf>,
    fresh: bool,
    check: Option<Check>,
    consent: Consent,
    relaying: Option<Arc<dyn Relaying>>,
    settings: Settings,
    cluster_id: Option<ClusterId>,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Subscription({} {:?})", self.namespace, self.scope)
    }
}

impl Subscription {
    /// To a namespace, at some nodes or managers, which are asked in this order. Nothing needs to be up yet.
    pub fn to<I>(namespace: &str, endpoints: I) -> Subscription
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let endpoints = endpoints.into_iter();
        Subscription {
            namespace: namespace.to_string(),
            endpoints: endpoints.map(|each| each.as_ref().to_string()).collect(),
            scope: Vec::new(),
            name: None,
            cache: None,
            fresh: false,
            check: None,
            consent: Consent::Asked { keep_ms: KEEP_MS },
            relaying: None,
            settings: Settings::default(),
            cluster_id: None,
        }
    }

    /// Key prefixes, at most 64. Names are what follows them, and the first prefix that has a name counts. Without any it is every
    /// key.
    pub fn scope<I>(mut self, prefixes: I) -> Subscription
    where
        I: IntoIterator,
        I::Item: Into<Bytes>,
    {
        self.scope = prefixes.into_iter().map(Into::into).collect();
        self
    }

    /// What `understudy subscribers list` calls it; by default the name of the host.
    pub fn name(mut self, name: impl Into<String>) -> Subscription {
        self.name = Some(name.into());
        self
    }

    /// Keeps what comes in this folder, and begins with it: also when no server answers. One process at a time uses it.
    pub fn cache(mut self, folder: impl Into<PathBuf>) -> Subscription {
        self.cache = Some(folder.into());
        self
    }

    /// Do not begin with what the cache has before a server has said what is new.
    pub fn fresh(mut self) -> Subscription {
        self.fresh = true;
        self
    }

    /// Asked before a state is shown. After an error the last good state stays, also after a restart, and the next one is tried all the
    /// same. It is also asked about updates that wait for the subscribers' consent ([`Values::is_open`]): an error declines them.
    pub fn check<F, E>(self, check: F) -> Subscription
    where
        F: Fn(&Values) -> Result<(), E> + Send + 'static,
        E: Display,
    {
        self.judge(move |values| check(values).map_err(|error| error.to_string()).into())
    }

    /// Like [`Subscription::check`], for an application that something else than the state may keep from looking at it.
    pub fn judge<F>(mut self, judge: F) -> Subscription
    where
        F: Fn(&Values) -> Verdict + Send + 'static,
    {
        self.check = Some(Box::new(judge));
        self
    }

    /// No update waits for this subscriber's consent: it gets each when that took effect.
    pub fn without_consent(mut self) -> Subscription {
        self.consent = Consent::NotAsked;
        self
    }

    /// For `understudy relay`.
    #[doc(hidden)]
    pub fn relaying(mut self, relaying: Arc<dyn Relaying>) -> Subscription {
        self.consent = Consent::Relays;
        self.relaying = Some(relaying);
        self
    }

    /// With a certificate, a site, or another deadline: how long `start` waits for a first state, and for each part of its large files.
    pub fn settings(mut self, settings: Settings) -> Subscription {
        self.settings = settings;
        self
    }

    /// Follows only this cluster. With `None`, the default, the subscription follows the cluster of its cache, or else the cluster that
    /// responds first.
    pub fn cluster_id(mut self, id: Option<ClusterId>) -> Subscription {
        self.cluster_id = id;
        self
    }

    /// Begins, and gives a handle as soon as there is a state to show. Ask inside of a tokio runtime, which has to live as long.
    pub async fn start(self) -> Result<Subscriber, Error> {
        let (fresh, limit) = (self.fresh, self.settings.clone().bounded().deadline);
        let mut subscriber = self.begin().await?;
        let deadline = Instant::now() + limit;
        subscriber.until_shown(fresh, deadline).await?;
        Ok(subscriber)
    }

    /// Like [`Subscription::start`], but waits for the first state as long as it takes: for a cluster that is not there yet, and for a
    /// state that the application's check accepts. `waits` is told why there is none, whenever that is something else.
    pub async fn start_patiently<F>(self, waits: F) -> Result<Subscriber, Error>
    where
        F: FnMut(&Error),
    {
        let started = self.start_until(waits, pending::<()>()).await?;
        Ok(started.expect("nothing ends it"))
    }

    /// The same until `end`. Then it leaves, and there is none.
    pub async fn start_until<F, E>(self, waits: F, end: E) -> Result<Option<Subscriber>, Error>
    where
        F: FnMut(&Error),
        E: Future,
    {
        let (fresh, limit) = (self.fresh, self.settings.clone().bounded().deadline);
        // Its machine may be up before anybody made the namespace.
        let is_relay = self.relaying.is_some();
        let may_change = |error: &Error| match error {
            Error::Unavailable(_) | Error::Refused(_) => true,
            Error::NotFound(_) => is_relay,
            _ => false,
        };
        let mut subscriber = self.begin().await?;
        let shown = tokio::select! {
            shown = subscriber.patiently(fresh, limit, may_change, waits) => shown,
            _ = end => {
                subscriber.leave().await;
                return Ok(None);
            }
        };
        shown.map(|()| Some(subscriber))
    }

    async fn begin(self) -> Result<Subscriber, Error> {
        check::name("namespace", &self.namespace).map_err(Error::Invalid)?;
        let scope = match self.scope.is_empty() {
            true => vec![Bytes::new()],
            false => self.scope,
        };
        let scope = Scope::new(scope).map_err(Error::Invalid)?;
        let name = self.name.unwrap_or_else(host_name);
        check::name("name", &name).map_err(Error::Invalid)?;
        let client =
            Client::connect_pinned(&self.endpoints, self.settings, self.cluster_id).await?;
        let shared = client.session().shared().clone();
        let opened = match self.cache {
            None => None,
            Some(folder) => {
                let namespace = self.namespace.clone();
                let open = move || Cache::open(&folder, &namespace);
                let opened = tokio::task::spawn_blocking(open).await;
                let opened = opened.unwrap_or_else(|error| Err(error.to_string()));
                Some(opened.map_err(|why| Error::Invalid(Failure::field("cache", why)))?)
            }
        };
        let cached = opened.as_ref().and_then(|opened| opened.cache.of());
        if let Some(cluster) = cached.and_then(|of| ClusterId::from_slice(&of.cluster_id)) {
            if let Some(pinned) = self.cluster_id.filter(|pinned| *pinned != cluster) {
                let why = format!(
                    "the cache holds data of cluster {cluster}, but cluster {pinned} is pinned; correct the id or remove the cache"
                );
                return Err(Error::Invalid(Failure::field("cache", why)));
            }
            shared.servers.cluster().set(cluster);
        }
        let id = opened
            .as_ref()
            .map_or_else(identity::draw, |opened| opened.cache.id());
        if let Some(relaying) = &self.relaying {
            relaying.begins_with(&opened_by(id, opened.as_ref()));
        }
        let status = Arc::new(watch::Sender::new(Status::default()));
        let seen = status.subscribe();
        let (keeper, told) = mpsc::channel(TOLD_MAX);
        let thread = Keeper::new(
            &self.namespace,
            scope.clone(),
            opened,
            self.check,
            self.relaying,
            status.clone(),
        );
        let run = move || thread.run(told);
        let begun = std::thread::Builder::new()
            .name("subscription".to_string())
            .spawn(run);
        begun.map_err(|error| {
            let why = format!("no thread can be started: {error}");
            Error::Unavailable(AttemptError::NotSent(why))
        })?;
        tokio::spawn(look_again(keeper.downgrade(), seen.clone()));
        let subscribed = Subscribed {
            shared,
            routes: client.namespace(&self.namespace),
            namespace: self.namespace,
            id,
            name,
            scope,
            consent: self.consent,
            keeper,
            status,
            learned: Vec::new(),
        };
        let (end, ends) = oneshot::channel();
        Ok(Subscriber {
            status: seen,
            seen: AtomicU64::new(0),
            end,
            task: tokio::spawn(subscribed.run(ends)),
        })
    }
}

/// A subscription that runs until this is dropped.
#[derive(Debug)]
pub struct Subscriber {
    status: watch::Receiver<Status>,
    /// How many states were shown when the last change was told.
    seen: AtomicU64,
    /// The stream ends with it.
    end: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Subscriber {
    /// Waits for a first state as long as it may still come.
    async fn patiently(
        &mut self,
        fresh: bool,
        limit: Duration,
        may_change: impl Fn(&Error) -> bool,
        mut waits: impl FnMut(&Error),
    ) -> Result<(), Error> {
        let mut told = String::new();
        loop {
            match self.until_shown(fresh, Instant::now() + limit).await {
                Err(error) if may_change(&error) && self.status.has_changed().is_ok() => {
                    let why = error.to_string();
                    if why != told {
                        waits(&error);
                        told = why;
                    }
                    sleep(LOOK_AGAIN).await;
                }
                ended => return ended,
            }
        }
    }

    async fn until_shown(&mut self, fresh: bool, mut deadline: Instant) -> Result<(), Error> {
        let (limit, mut parts) = (deadline - Instant::now(), 0);
        loop {
            let rejected = {
                let status = self.status.borrow_and_update();
                let is_used = status.rejected.is_none() && status.hindered.is_none();
                let in_step = status.in_step && is_used;
                if status.values.is_some() && (in_step || !fresh) {
                    self.seen.store(status.shown, Relaxed);
                    return Ok(());
                }
                if let Some(error) = status.trouble.as_ref().filter(|_| status.refused) {
                    return Err(error.clone());
                }
                if status.parts > parts {
                    // A large file comes: it may take its time.
                    (parts, deadline) = (status.parts, Instant::now() + limit);
                }
                status.rejected.clone().filter(|_| status.in_step)
            };
            if let Some(why) = rejected {
                let why = format!("the application rejects the newest state: {why}");
                return Err(Error::Refused(Failure::no(Reason::NotAllowed, why)));
            }
            if !matches!(
                timeout_at(deadline, self.status.changed()).await,
                Ok(Ok(()))
            ) {
                let trouble = self.status.borrow().trouble();
                return Err(trouble.unwrap_or_else(|| {
                    let why = "no first state came and was checked in time".to_string();
                    Error::Unavailable(AttemptError::Lost(why))
                }));
            }
        }
    }

    /// Ends it, and waits at most a second until a server heard that. So does dropping it, without waiting; but when the runtime ends at
    /// once, updates still wait for the consent of this subscriber for a minute.
    pub async fn leave(self) {
        drop(self.end);
        let _ = self.task.await;
    }

    /// All values as they are now. Reads of them belong together; those of the subscriber may see an update in between.
    pub fn values(&self) -> Values {
        let values = self.status.borrow().values.clone();
        values.expect("it began with some, and they only get newer")
    }

    /// The plain value of a name, or none.
    pub fn get(&self, name: impl AsRef<[u8]>) -> Result<Option<Bytes>, ValueError> {
        self.values().get(name)
    }

    /// The value of a name, to be read piece by piece; or none.
    pub fn open(&self, name: impl AsRef<[u8]>) -> Result<Option<ValueReader>, ValueError> {
        self.values().open(name)
    }

    /// The plain value of a name, read as a `T`.
    pub fn parse<T>(&self, name: impl AsRef<[u8]>) -> Result<T, ValueError>
    where
        T: FromStr,
        T::Err: Display,
    {
        self.values().parse(name)
    }

    /// Waits until there is a state that no earlier call told of.
    pub async fn changed(&self) -> Result<(), Error> {
        let seen = self.seen.load(Relaxed);
        let mut status = self.status.clone();
        let newer = status.wait_for(|status| status.shown > seen).await;
        let newer = newer.map_err(|_| {
            let why = "the subscription ended with its runtime".to_string();
            Error::Unavailable(AttemptError::Lost(why))
        })?;
        self.seen.store(newer.shown, Relaxed);
        Ok(())
    }

    /// The record that the values are the state of.
    pub fn version(&self) -> LogPosition {
        self.values().version()
    }

    /// How old the values are at most: everything acknowledged so long ago is in them. `None`: that is not known.
    pub fn age(&self) -> Option<Duration> {
        self.status.borrow().fresh.and_then(|fresh| fresh.age())
    }

    /// Why the newest state is not among the values: what the application's check said of it.
    pub fn rejected(&self) -> Option<String> {
        self.status.borrow().rejected.clone()
    }

    /// Why nothing new comes at the moment. It goes on trying.
    pub fn trouble(&self) -> Option<Error> {
        self.status.borrow().trouble()
    }
}

/// Ends with the subscription.
async fn look_again(keeper: mpsc::WeakSender<StreamEvent>, status: watch::Receiver<Status>) {
    loop {
        sleep(ASK_AGAIN).await;
        let is_hindered = status.borrow().hindered.is_some();
        let Some(keeper) = keeper.upgrade() else {
            return;
        };
        if is_hindered {
            // An error: its thread has ended, and so does the stream.
            let _ = keeper.send(StreamEvent::Again).await;
        }
    }
}

fn opened_by(id: SubscriberId, opened: Option<&Opened>) -> Own {
    let of = opened.and_then(|opened| opened.cache.of());
    Own {
        id,
        of: of.map(|of| (of.cluster_id.clone(), of.namespace_id)),
        fresh_ms: opened.map_or(0, |opened| opened.fresh_ms),
        files: opened.map_or_else(Default::default, |opened| opened.files.clone()),
    }
}

fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}
