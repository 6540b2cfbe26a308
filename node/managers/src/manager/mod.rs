//! The life cycle of a manager process: starts the Raft group and its services, and on shutdown transfers leadership
//! and exits.
//!
//! The *tables* are the cluster metadata that the Raft group replicates.

mod access;
mod degraded;
mod disk_reserve;
mod event_log;
mod failovers;
mod figures;
mod health;
mod metrics;
mod own_id;
mod problems;
pub mod services;

use crate::raft::{
    AssignedId, ClusterControl, ClusterControlSettings, Discovery, Exclusion, Group, GroupConfig,
    RaftServer, RaftSettings, StartError, TablesView,
};
use failovers::Failovers;
use futures::future::LocalBoxFuture;
use serde_json::json;
use services::cluster::ClusterServer;
use services::heartbeat::HeartbeatServer;
use services::naming::NamingServer;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::service::{Routes, RoutesBuilder};
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, PUBLIC_MESSAGE_BYTES_MAX};
use understudy_proto::v1::cluster_server::ClusterServer as ClusterService;
use understudy_proto::v1::heartbeat_server::HeartbeatServer as HeartbeatService;
use understudy_proto::v1::naming_server::NamingServer as NamingService;
use understudy_proto::v1::raft_server::RaftServer as RaftService;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::control::ControlSettings;
use understudy_protocol::tables::{Command, Envelope, Refusal, SettingsChange};
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::access::calls::FORWARDED_TO_MANAGERS;
use understudy_runtime::admin::{Readiness, SAFETY_TIMEOUT};
use understudy_runtime::channels::Channels;
use understudy_runtime::config::ManagerConfig;
use understudy_runtime::data_dir::{DataDir, Role};
use understudy_runtime::free_space::{StorageOpener, restartable_if_transient};
use understudy_runtime::listening;
use understudy_runtime::ports::Ports;
use understudy_runtime::process::{Process, RoleError, stopper};
use understudy_runtime::reflection::add_standard_services;
use understudy_runtime::tls;
use understudy_wire::manager_calls::{MANAGER_BINDINGS, NAME_BINDINGS};

/// The free disk space needed to start: enough to flush the Raft log's memtable and to create the log's next file.
const FREE_BYTES_TO_START: u64 = 16 * 1024 * 1024;
/// The shutdown timeout after a failure. The timeout is short because the cluster waits for the restarted process.
const FAILED_STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The file in which a manager without a configured id lists the internal addresses of `initial_managers`, for a recovery.
pub const INITIAL_MANAGERS_FILE: &str = "INITIAL_MANAGERS";

/// Runs a manager until it has shut down.
///
/// The future is boxed so that its code is compiled in this crate and not in the caller's.
pub fn run(
    config: ManagerConfig,
    process: Process,
) -> LocalBoxFuture<'static, Result<(), RoleError>> {
    Box::pin(serve(config, process))
}

async fn serve(config: ManagerConfig, process: Process) -> Result<(), RoleError> {
    process.transport.expect_tables(Duration::ZERO);
    let discovery = own_id::discovery(&config, &process)?;
    let Some((mut dir, group)) = open(&config, &process, &discovery).await? else {
        return Ok(());
    };
    tokio::spawn(access::follow(
        group.clone(),
        process.transport.access().clone(),
    ));
    let control = ClusterControl::start(group.clone(), control_settings(&config));
    let failovers = Failovers::default();
    failovers.register_metrics(&process.admin);
    tokio::spawn(metrics::watch(
        group.clone(),
        process.admin.clone(),
        process.stop.clone(),
    ));
    let channels = Channels::new(process.transport.connector().with_timeouts(&config.network));
    tokio::spawn(failovers.clone().follow(group.clone(), channels));
    let Process {
        public,
        internal,
        bound,
        stop,
        connections_max,
        admin,
        ..
    } = process;
    let ports = Ports::new(
        format!("manager {}", group.id()),
        bound,
        &config.advertise.public,
        &config.advertise.internal,
    );
    let (servers, stopped) = stopper();
    let internal = tokio::spawn(listening::serve(
        listening::server_with(&config.network),
        ports.internal(internal_routes(&group, control.clone())),
        internal.with_own_id(group.own_id()),
        connections_max.internal,
        stopped.clone(),
    ));
    let mut routes = RoutesBuilder::default();
    add_standard_services(&mut routes, &admin)
        .await
        .map_err(RoleError::Failed)?;
    routes
        .add_service(
            ClusterService::new(ClusterServer::new(group.clone()).with_failovers(failovers))
                .max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX),
        )
        .add_service(
            NamingService::new(NamingServer::new(group.clone()))
                .max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX),
        );
    let routes = ports.public(
        routes.routes(),
        "for the cluster; nodes answer for the data",
    );
    tokio::spawn(health::run(group.clone(), admin.clone(), stop.clone()));
    tokio::spawn(degraded::watch(group.clone(), admin.clone(), stop.clone()));
    let public = tokio::spawn(listening::serve(
        listening::server_with(&config.network),
        routes,
        public.with_own_id(group.own_id()),
        connections_max.public,
        stopped,
    ));
    let status_group = group.clone();
    admin.set_status(move || status(&status_group));
    let probed_group = group.clone();
    admin.set_safety_check(move || {
        let group = probed_group.clone();
        async move { group.check_own_safety(SAFETY_TIMEOUT).await }
    });
    let round_trips = group.round_trips();
    admin.register(|registry| registry.register_collector(Box::new(round_trips)));
    let running = async {
        let mut ready = std::pin::pin!(async {
            let _ = group.recovered().wait_for(|recovered| *recovered).await;
            // A supervisor may replace the next manager as soon as this one is ready.
            if group.has_discovered_id() {
                group.wait_until_voter().await;
            }
        });
        let mut waiting = group.waiting();
        // Also report a waiting reason that was published before this loop started.
        waiting.mark_changed();
        loop {
            tokio::select! {
                () = &mut ready => break,
                () = stop.wait() => return Ok(()),
                Ok(()) = waiting.changed() => {
                    let reason = match waiting.borrow_and_update().as_str() {
                        "" => "starting".to_string(),
                        reason => format!("waiting: {reason}"),
                    };
                    admin.set_readiness(Readiness::NotReady(reason));
                }
            }
        }
        admin.set_readiness(Readiness::Ready);
        let register = async {
            persist_cluster_id(&group, &mut dir).await?;
            let own = &discovery.joiner;
            announce(&group, MANAGER_BINDINGS, &own.node.public_address).await;
            if group.name_of(group.id()) != own.name {
                announce(&group, NAME_BINDINGS, &own.name).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            failed = register => failed,
            () = stop.wait() => Ok(()),
        }
    };
    let result = tokio::select! {
        result = running => result,
        Err(failure) = discovery.join(&group), if config.id == 0 => Err(RoleError::Failed(format!(
            "{}; restart this manager, which then gets another id", failure.message
        ))),
        why = wait_for_exclusion(&group) => Err(why),
        why = group.failed() => Err(RoleError::Failed(format!(
            "this manager's Raft has stopped: {why}; restart the manager; if the disk is full, it then waits for free space"
        ))),
    };
    let result = result.map_err(restartable_if_transient);
    let reason = match &result {
        Ok(()) => "stopping".to_string(),
        Err(why) => why.to_string(),
    };
    admin.set_readiness(Readiness::NotReady(reason));
    let timeout = Duration::from_millis(config.shutdown_timeout_ms);
    match &result {
        Ok(()) => group.transfer_and_stop(timeout).await,
        // A failed manager cannot transfer leadership.
        Err(_) => group.stop(FAILED_STOP_TIMEOUT.min(timeout)).await,
    }
    servers.stop();
    // Streams that follow the tables never end by themselves.
    let _ = tokio::time::timeout(Duration::from_millis(500), async {
        (public.await, internal.await)
    })
    .await;
    result
}

/// Completes when this manager is excluded from the group: removed, replaced or rolled back.
async fn wait_for_exclusion(group: &Group) -> RoleError {
    let mut exclusion = group.exclusion();
    let reason = exclusion.wait_for(Option::is_some).await;
    let reason = reason.ok().and_then(|exclusion| exclusion.clone());
    match reason {
        Some(exclusion) => exclusion_error(exclusion),
        // The group has stopped. The task that stopped it reports the reason.
        None => std::future::pending().await,
    }
}

fn exclusion_error(exclusion: Exclusion) -> RoleError {
    match exclusion {
        Exclusion::Removed(why) => RoleError::Removed(why),
        Exclusion::Replaced(why) | Exclusion::SetBack(why) => RoleError::DirUnusable(why),
    }
}

/// Opens the data directory and starts the group, once the disk has enough free space. Returns `None` if a shutdown is
/// requested meanwhile.
async fn open(
    config: &ManagerConfig,
    process: &Process,
    discovery: &Discovery,
) -> Result<Option<(DataDir, Group)>, RoleError> {
    let start = StorageOpener {
        data: &config.data_dir,
        bytes_needed: FREE_BYTES_TO_START,
        stage: "starting",
        admin: &process.admin,
        stop: &process.stop,
    };
    start
        .open_when_space(async || try_open(config, process, discovery).await)
        .await
        .map(Option::flatten)
}

async fn try_open(
    config: &ManagerConfig,
    process: &Process,
    discovery: &Discovery,
) -> Result<Option<(DataDir, Group)>, RoleError> {
    let dir = DataDir::open(&config.data_dir, Role::Manager)?;
    tls::persist_revocations(process.transport.tls(), dir.path());
    let has_cluster = dir.identity().cluster.is_some();
    own_id::save_initial_managers(config, &dir, discovery);
    let Some(id) = own_id::determine(config, process, &dir, discovery).await? else {
        return Ok(None);
    };
    Ok(Some((
        dir,
        start(config, discovery, id, has_cluster).await?,
    )))
}

async fn start(
    config: &ManagerConfig,
    discovery: &Discovery,
    id: AssignedId,
    has_cluster: bool,
) -> Result<Group, RoleError> {
    let (id, initial_managers) = match id {
        AssignedId::Initial(id) => (id, discovery.initial_managers.clone()),
        AssignedId::Reserved(id) => (id, BTreeMap::new()),
    };
    let group = Group::start(GroupConfig {
        id,
        dir: config.data_dir.clone(),
        has_cluster,
        initial_managers,
        discovered_through: match config.id {
            0 => discovery.initial_managers.clone(),
            _ => BTreeMap::new(),
        },
        internal_address: discovery.joiner.node.internal_address.clone(),
        raft: raft_settings(config),
        connector: discovery.connector.clone(),
    });
    group.await.map_err(|error| match error {
        StartError::DirUnusable(why) => RoleError::DirUnusable(why),
        StartError::Config(why) => RoleError::Config(why),
        StartError::Excluded(exclusion) => exclusion_error(exclusion),
    })
}

fn raft_settings(config: &ManagerConfig) -> RaftSettings {
    let raft = &config.raft;
    RaftSettings {
        heartbeat: Duration::from_millis(raft.heartbeat_ms),
        election_timeout_min: Duration::from_millis(raft.election_timeout_min_ms),
        election_timeout_max: Duration::from_millis(raft.election_timeout_max_ms),
        snapshot_every: raft.snapshot_every,
        log_kept: raft.log_kept,
        ..RaftSettings::default()
    }
}

/// Builds the controller's settings. When the cluster is founded, only values that differ from the defaults are written
/// to the tables.
fn control_settings(config: &ManagerConfig) -> ClusterControlSettings {
    let configured = &config.founding;
    let defaults = understudy_runtime::config::Founding::default();
    let changed =
        |value: u64, default: u64| (value != default).then(|| CoreDuration::from_millis(value));
    ClusterControlSettings {
        control: ControlSettings {
            balance_after: CoreDuration::from_millis(config.balance_after_ms),
            near_writers_share: config.near_writers.share_percent,
            near_writers_margin: config.near_writers.margin_percent,
            near_writers_after: CoreDuration::from_millis(config.near_writers.after_ms),
            near_writers_cooldown: CoreDuration::from_millis(config.near_writers.calm_ms),
            ..ControlSettings::default()
        },
        site: String::new(),
        grants: config.tls.is_required(),
        founding: SettingsChange {
            heartbeat_interval: changed(
                configured.heartbeat_interval_ms,
                defaults.heartbeat_interval_ms,
            ),
            lease: changed(configured.lease_ms, defaults.lease_ms),
            slower_candidates_wait: changed(
                configured.slower_candidates_wait_ms,
                defaults.slower_candidates_wait_ms,
            ),
            replace_after: changed(configured.replace_after_ms, defaults.replace_after_ms),
            ..SettingsChange::default()
        },
    }
}

/// Records the cluster id in the data directory, once the tables have one.
async fn persist_cluster_id(group: &Group, dir: &mut DataDir) -> Result<(), RoleError> {
    let view = group
        .stale()
        .map_err(|failure| RoleError::Failed(failure.to_string()))?;
    let mut revisions = view.revisions();
    loop {
        if let Some(cluster) = view.with(|tables| tables.cluster()) {
            return dir.bind_to(cluster, group.id());
        }
        if revisions.changed().await.is_err() {
            return Ok(());
        }
    }
}

/// Publishes this manager's name, or the public address that nodes pass to their clients. Retries until the leader
/// decides.
async fn announce(group: &Group, prefix: &str, value: &str) {
    let client = ClientId::from_parts(understudy_runtime::clock::unix_ms(), rand::random());
    let command = Command::Bind {
        name: format!("{prefix}{}", group.id()),
        endpoints: vec![value.to_string()],
        lease_ms: None,
        revision: None,
    };
    loop {
        let redate = |view: TablesView| view.with(|tables| tables.id_of_server(client));
        let id = RequestId {
            client: group.stale().map_or(client, redate),
            sequence: Sequence(1),
        };
        let envelope = Envelope {
            id,
            command: command.clone(),
        };
        match group.propose(envelope, Duration::from_secs(2)).await {
            Ok(Ok(_)) => return,
            // A client id contains a timestamp. This one came from local tables that were behind the leader's, and is
            // too old. Retry with a new id.
            Ok(Err(Refusal::Expired)) => {}
            Ok(Err(refusal)) => {
                return tracing::warn!(%refusal, prefix, "manager: the leader refused this manager's binding");
            }
            Err(failure) => {
                tracing::debug!(%failure, prefix, "manager: cannot publish a binding yet; retrying")
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn status(group: &Group) -> serde_json::Value {
    let leader = group.leader();
    let tables = group.stale().ok().map(|view| {
        view.with(|tables| {
            let figures = figures::Figures::of(tables);
            json!({
                "cluster": tables.cluster().map(|cluster| cluster.to_string()),
                "revision": tables.revision().0,
                "feature_level": tables.feature_level().0,
                "nodes": figures.nodes,
                "shards": tables.shards().len(),
                "shards_without_primary": figures.shards_without_primary,
                "open_cuts": figures.open_cuts,
            })
        })
    });
    json!({
        "role": "manager",
        "manager": group.id(),
        "leader": leader.leader,
        "leads": leader.here,
        "tables": tables,
    })
}

fn internal_routes(group: &Group, control: ClusterControl) -> Routes {
    let limit = INTERNAL_MESSAGE_BYTES_MAX;
    let raft = RaftService::new(RaftServer::new(group.clone()))
        .max_decoding_message_size(limit)
        .max_encoding_message_size(limit);
    let heartbeat = HeartbeatService::new(HeartbeatServer::new(group.clone(), control))
        .max_decoding_message_size(limit)
        .max_encoding_message_size(limit);
    let mut router = Routes::new(raft).add_service(heartbeat).into_axum_router();
    for path in FORWARDED_TO_MANAGERS {
        router = router.route_service(path, ClusterService::new(ClusterServer::new(group.clone())));
    }
    router.into()
}
