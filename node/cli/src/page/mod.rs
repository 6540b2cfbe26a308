//! The web page on the admin port. Operators use it to see the cluster's state, decide conflicts and cancel updates.
//!
//! The page queries the cluster as an ordinary client, with this process's certificate, and shows only what the visitor is permitted to
//! read. Pages are rendered here and need no other file; a small script refreshes them. A new page must keep its work bounded for any
//! number of shards and visitors. [`cache`] holds the cluster's responses, [`guard`] authenticates visitors, and [`html`] has shared
//! fragments.
//!
//! The page works below any path that ends in a slash, as behind a proxy. Nodes report ten times a second, so the replicas of a busy
//! shard always appear a few records behind. If no manager responds, the page shows the last known state with a warning. An agent
//! assumes that a manager's public port is just below its internal port, and shows only its own state if it finds none.

mod cache;
mod chart;
mod conflict;
mod conflicts;
mod decide;
mod facts;
mod failovers;
mod frame;
mod guard;
mod html;
mod load;
mod login;
mod overview;
mod request;
mod shards;
mod subscribers;
mod timeline;
mod updates;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{get, post};
use cache::Gatherer;
use conflicts::OpenConflicts;
use facts::Facts;
use futures::TryFutureExt;
use load::Load;
use login::Logins;
use request::RequestSigner;
use std::sync::Arc;
use std::time::Duration;
use subscribers::Distributions;
use understudy_client::tls::Tls;
use understudy_client::{Client, Settings};
use understudy_runtime::access::Access;
use understudy_runtime::admin::Admin;

const FORM_BYTES_MAX: usize = 64 * 1024;
/// The deadline of a request to the cluster. A visitor gets cached data sooner, if there is any.
const DEADLINE: Duration = Duration::from_secs(4);
const NO_ENDPOINT: &str =
    "this process knows no public port of the cluster; open the page of a manager or a node";

/// The configuration of the page, and the process that serves it.
#[derive(Debug)]
pub struct About {
    /// A name like `node n1`.
    pub process: String,
    /// The public endpoints (`host:port`) at which the cluster is queried. If empty, the page shows only this process.
    pub endpoints: Vec<String>,
    /// The addresses (`host:port`) under which this machine is known.
    pub addresses: Vec<String>,
    /// Whether the process has the cluster's grants. Without them, only admins get access over TLS.
    pub knows_grants: bool,
    /// The admin port, on which the page is served.
    pub port: u16,
    pub tls: Option<Tls>,
}

/// The state of the request handlers. Clones share it.
#[derive(Clone)]
pub struct Page {
    inner: Arc<Inner>,
}

pub struct Inner {
    process: String,
    host_names: Vec<String>,
    admin: Admin,
    access: Access,
    knows_grants: bool,
    logins: Logins,
    /// The CSRF token in the forms of visitors who have not logged in.
    csrf: String,
    signer: RequestSigner,
    cluster: Option<Cluster>,
}

/// A client of the cluster, and the caches of its responses.
struct Cluster {
    client: Client,
    facts: Arc<Gatherer<Facts>>,
    load: Arc<Gatherer<Load>>,
    conflicts: Arc<Gatherer<OpenConflicts>>,
    subscribers: Arc<Gatherer<Distributions>>,
}

impl std::ops::Deref for Page {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.inner
    }
}

impl Page {
    /// Fails if an endpoint is not a valid address.
    pub async fn new(about: About, admin: Admin, access: Access) -> Result<Page, String> {
        let cluster = match about.endpoints.is_empty() {
            true => None,
            false => {
                let settings = Settings {
                    tls: about.tls,
                    deadline: DEADLINE,
                    watch_routes: false,
                    ..Settings::default()
                };
                let client = Client::connect_with(&about.endpoints, settings).await;
                let client = client.map_err(|error| error.to_string())?;
                Some(Cluster {
                    facts: gatherer(&client, facts::REFRESH_INTERVAL, facts::gather),
                    load: gatherer(&client, load::REFRESH_INTERVAL, load::gather),
                    conflicts: gatherer(&client, conflicts::REFRESH_INTERVAL, conflicts::gather),
                    subscribers: gatherer(
                        &client,
                        subscribers::REFRESH_INTERVAL,
                        subscribers::gather,
                    ),
                    client,
                })
            }
        };
        let hosts = about.addresses.iter();
        let hosts = hosts.filter_map(|address| Some(address.rsplit_once(':')?.0.to_string()));
        let machine = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();
        let host_names: Vec<String> = hosts.chain([machine]).collect();
        admin.set_names(host_names.clone());
        Ok(Page {
            inner: Arc::new(Inner {
                process: about.process,
                host_names,
                admin,
                access,
                knows_grants: about.knows_grants,
                logins: Logins::new(about.port),
                csrf: guard::secret(),
                signer: RequestSigner::new(),
                cluster,
            }),
        })
    }

    pub fn router(self) -> Router {
        Router::new()
            .route("/", get(overview::show))
            .route("/load", get(load::show))
            .route("/shards", get(shards::show))
            .route("/failovers", get(failovers::show))
            .route("/conflicts", get(conflicts::show))
            .route("/conflict", get(conflict::show).post(decide::decide))
            .route("/subscribers", get(subscribers::show).post(updates::cancel))
            .route("/login", post(login::log_in))
            .route("/logout", post(login::log_out))
            .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
            .with_state(self)
    }

    /// Returns the cluster's state, or the reason why it is unknown.
    async fn facts(&self) -> cache::Latest<Facts> {
        match &self.cluster {
            Some(cluster) => cluster.facts.latest().await,
            None => cache::Latest::unknown(NO_ENDPOINT),
        }
    }
}

/// Returns a cache of the results of `gather`.
fn gatherer<T, E, F>(
    client: &Client,
    interval: Duration,
    gather: fn(Client) -> F,
) -> Arc<Gatherer<T>>
where
    T: Send + Sync + 'static,
    E: ToString + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let client = client.clone();
    Gatherer::new(interval, move || {
        Box::pin(gather(client.clone()).map_err(|error| error.to_string()))
    })
}
