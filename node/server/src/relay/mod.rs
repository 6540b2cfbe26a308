//! A relay: it follows a distribution as every subscriber does, with the same cache, and serves others from that, also when it is cut off
//! or started without the cluster.
//!
//! It owns nothing and decides nothing, so a site may run several. `hub` takes what comes and has it for all; the client's
//! `subscriber::relay` decides what a subscriber lacks; `speaker` passes on who is subscribed here and what they answer; `service` is the port.

mod hub;
mod service;
mod speaker;
mod status;

use crate::grants::{Followed, KeptBack, only_for};
use futures::future::BoxFuture;
use hub::Hub;
use service::RelayServer;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::service::{Routes, RoutesBuilder};
use understudy_client::{Client, ClusterId, Error, Settings, Subscription};
use understudy_ports::admin::{Admin, Readiness};
use understudy_ports::config::RelayConfig;
use understudy_ports::data_folder::{DataFolder, Role};
use understudy_ports::identity::{MemberId, OwnId, ServerId};
use understudy_ports::listening::{self, Listener};
use understudy_ports::ports::{advertised, telling};
use understudy_ports::process::{RoleError, Stop, stopper};
use understudy_ports::reflection::add_standard_services;
use understudy_ports::tls::{self, Tls};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, PUBLIC_MESSAGE_BYTES_MAX};
use understudy_proto::scope::Scope;
use understudy_proto::v1::distribution_server::DistributionServer;

/// How long open streams have to hear that the relay ends.
const LAST_WORDS: Duration = Duration::from_millis(500);

/// What a relay is started with.
#[derive(Debug)]
pub struct Started {
    pub public: Listener,
    /// With which it asks others, and shows itself. `None`: in plain text.
    pub tls: Option<Tls>,
    pub bound: SocketAddr,
    pub stop: Stop,
    pub connections_max: usize,
    pub admin: Admin,
}

/// Runs the relay until it is told to stop.
///
/// Boxed, so that its code is compiled here and not by whoever waits for it.
pub fn run(config: RelayConfig, started: Started) -> BoxFuture<'static, Result<(), RoleError>> {
    Box::pin(live(config, started))
}

async fn live(config: RelayConfig, started: Started) -> Result<(), RoleError> {
    let folder = DataFolder::open(&config.data_dir, Role::Relay)?;
    tls::keep_revocations(started.tls.as_ref(), folder.path());
    let wrong = |why: String| RoleError::Config(why);
    let scope = config.prefixes().map_err(|why| wrong(why.message))?;
    let Started {
        public,
        tls,
        bound,
        stop,
        connections_max,
        admin,
    } = started;
    let settings = Settings {
        tls: tls.clone(),
        site: config.site.clone(),
        ..Settings::default()
    };
    let hub = Arc::new(Hub::default());
    status::register(&admin, &hub, &config.namespace);
    let grants = follow_grants(&config, &scope, &public, &settings, &admin, folder.path()).await?;
    let grants = grants.map(|followed| tokio::spawn(followed.follow()));
    let mut speaking = tokio::spawn(speaker::run(hub.clone()));
    let (servers, ended) = stopper();
    let mut serving = tokio::spawn(listening::serve(
        listening::server(),
        routes(&config, &hub, scope.clone(), bound, &admin).await?,
        public.identified(own_id(hub.clone())),
        connections_max,
        ended,
    ));
    admin.set_readiness(Readiness::NotReady(
        "waits for a first state of the namespace".to_string(),
    ));
    let subscription = subscription(&config, &scope, settings, folder.path());
    let ended = tokio::select! {
        ended = follow(subscription.relaying(hub.clone()), &admin, &stop) => ended,
        ended = &mut serving => Err(broke_off(&format!("its port is served no more: {ended:?}"))),
        ended = &mut speaking => Err(broke_off(&format!("nobody speaks for its subscribers: {ended:?}"))),
    };
    admin.set_readiness(Readiness::NotReady("stopping".to_string()));
    // Subscribers go to another server at once.
    hub.feed.end(stopping());
    let last_words = Duration::from_millis(config.shutdown_timeout_ms) / 4;
    servers.stop();
    let serves = !serving.is_finished();
    if serves
        && timeout(last_words.min(LAST_WORDS), &mut serving)
            .await
            .is_err()
    {
        serving.abort();
    }
    speaking.abort();
    if let Some(grants) = grants {
        grants.abort();
    }
    ended
}

/// A relay belongs to the cluster whose data it has.
fn own_id(hub: Arc<Hub>) -> OwnId {
    OwnId::new(move || {
        let cluster = hub.of().and_then(|(id, _)| ClusterId::from_slice(&id));
        ServerId::new(cluster, MemberId::Relay)
    })
}

/// A bug: whoever started the relay starts it again.
fn broke_off(why: &str) -> RoleError {
    RoleError::Failed(format!("a part of the relay ended: {why}; start it again"))
}

fn stopping() -> Failure {
    let why = "this relay is stopping; ask another server";
    Failure::no(Reason::Stopping, why)
}

/// Who may have what here. `None`: the settings say it, or in plain text nobody is asked.
async fn follow_grants(
    config: &RelayConfig,
    scope: &Scope,
    public: &Listener,
    settings: &Settings,
    admin: &Admin,
    folder: &Path,
) -> Result<Option<Followed>, RoleError> {
    let access = public.access().clone();
    if settings.tls.is_none() {
        return Ok(None);
    }
    if !config.serve_to.is_empty() {
        access.update(&only_for(&config.serve_to, &config.namespace, scope));
        return Ok(None);
    }
    let cluster_id = config.cluster_id.parse().ok();
    let client = Client::connect_pinned(&config.follow, settings.clone(), cluster_id).await;
    let client = client.map_err(|error| RoleError::Config(error.to_string()))?;
    let (admin, kept_back) = (admin.clone(), KeptBack::Service);
    let followed = Followed::new(client, access, admin, folder, kept_back);
    Ok(Some(followed))
}

async fn routes(
    config: &RelayConfig,
    hub: &Arc<Hub>,
    scope: Scope,
    bound: SocketAddr,
    admin: &Admin,
) -> Result<Routes, RoleError> {
    let mut routes = RoutesBuilder::default();
    let added = add_standard_services(&mut routes, admin).await;
    added.map_err(RoleError::Failed)?;
    let service = RelayServer::new(hub.clone(), config, scope, bound);
    routes.add_service(
        DistributionServer::new(service)
            .max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX),
    );
    let address = advertised(&config.advertise.inside, bound);
    let here = format!(
        "{address} is the port of a relay, which serves subscribers of the namespace '{}' and nothing else; nodes answer for the data",
        config.namespace
    );
    Ok(telling(routes.routes(), here))
}

fn subscription(
    config: &RelayConfig,
    scope: &Scope,
    settings: Settings,
    folder: &Path,
) -> Subscription {
    let subscription = Subscription::to(&config.namespace, &config.follow)
        .scope(scope.prefixes().iter().cloned())
        .cache(folder.join("cache"))
        .settings(settings)
        .cluster_id(config.cluster_id.parse().ok());
    match config.name.as_str() {
        "" => subscription,
        name => subscription.name(name),
    }
}

/// Until the relay is to stop. An error: it can never begin.
async fn follow(subscription: Subscription, admin: &Admin, stop: &Stop) -> Result<(), RoleError> {
    let waits = |error: &Error| admin.set_warning(status::FEED, error.to_string());
    let started = tokio::select! {
        started = subscription.start_patiently(waits) => started,
        () = stop.wait() => return Ok(()),
    };
    let subscriber = started.map_err(|error| match error {
        Error::Invalid(_) => RoleError::FolderUnusable(error.to_string()),
        _ => RoleError::Failed(error.to_string()),
    })?;
    tokio::select! {
        error = status::watch(admin, &subscriber) => return Err(broke_off(&error.to_string())),
        () = stop.wait() => {}
    }
    subscriber.leave().await;
    Ok(())
}
