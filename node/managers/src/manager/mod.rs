//! The life of a manager process: start the group, serve it, and on the word to stop hand leadership over and end.

mod access;
mod degraded;
mod event_log;
mod failovers;
mod health;
mod missing;
pub mod services;

use crate::raft::{
    ClusterControl, ClusterControlSettings, Exclusion, Group, GroupConfig, ManagerNode, RaftServer,
    RaftSettings, StartError, TablesView,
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
use understudy_ports::admin::Readiness;
use understudy_ports::channels::Channels;
use understudy_ports::config::{InitialManager, ManagerConfig};
use understudy_ports::data_folder::{DataFolder, Role};
use understudy_ports::listening;
use understudy_ports::ports::Ports;
use understudy_ports::process::{Process, RoleError, advertised, stopper};
use understudy_ports::reflection::add_standard_services;
use understudy_ports::room_to_start::{Start, to_be_started_again};
use understudy_ports::tls;
use understudy_ports::wire::manager_calls::MANAGER_BINDINGS;
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, PUBLIC_MESSAGE_BYTES_MAX};
use understudy_proto::v1::cluster_server::ClusterServer as ClusterService;
use understudy_proto::v1::heartbeat_server::HeartbeatServer as HeartbeatService;
use understudy_proto::v1::naming_server::NamingServer as NamingService;
use understudy_proto::v1::raft_server::RaftServer as RaftService;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::control::ControlSettings;
use understudy_protocol::tables::{Command, Envelope, Refusal, SettingsChange};
use understudy_protocol::time::Duration as Length;

/// What a start may write before anything else: what was in the log's memory when it ended, and its next file.
const ROOM_TO_START: u64 = 16 * 1024 * 1024;
/// How long one that has failed tidies up: others wait for its successor.
const FAILED_STOP: Duration = Duration::from_secs(2);

/// Runs a manager until it is told to stop, and has stopped.
///
/// Boxed, so that its code is compiled here and not by whoever waits for it.
pub fn run(
    config: ManagerConfig,
    process: Process,
) -> LocalBoxFuture<'static, Result<(), RoleError>> {
    Box::pin(live(config, process))
}

async fn live(config: ManagerConfig, process: Process) -> Result<(), RoleError> {
    process.transport.wait_for_tables(Duration::ZERO);
    let Some((mut folder, group)) = open(&config, &process).await? else {
        return Ok(());
    };
    tokio::spawn(access::follow(
        group.clone(),
        process.transport.access().clone(),
    ));
    let control = ClusterControl::start(group.clone(), control_settings(&config));
    let failovers = Failovers::default();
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
    let ports = Ports::of(
        format!("manager {}", config.id),
        bound,
        &config.advertise.public,
        &config.advertise.internal,
    );
    let (servers, ended) = stopper();
    let internal = tokio::spawn(listening::serve(
        listening::server_with(&config.network),
        ports.internal(internal_routes(&group, control.clone())),
        internal.identified(group.own_id()),
        connections_max.internal,
        ended.clone(),
    ));
    let mut routes = RoutesBuilder::default();
    add_standard_services(&mut routes, &admin)
        .await
        .map_err(RoleError::Failed)?;
    routes
        .add_service(
            ClusterService::new(ClusterServer::new(group.clone()).telling(failovers))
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
        public.identified(group.own_id()),
        connections_max.public,
        ended,
    ));
    let shown = group.clone();
    admin.set_status(move || status(&shown));
    let round_trips = group.round_trips();
    admin.register(|registry| registry.register_collector(Box::new(round_trips)));
    let lives = async {
        let mut recovered = group.recovered();
        let mut waiting = group.waiting();
        // What was said before counts, too.
        waiting.mark_changed();
        loop {
            tokio::select! {
                _ = recovered.wait_for(|recovered| *recovered) => break,
                () = stop.wait() => return Ok(()),
                Ok(()) = waiting.changed() => {
                    let what = match waiting.borrow_and_update().as_str() {
                        "" => "starting".to_string(),
                        what => format!("waiting: {what}"),
                    };
                    admin.set_readiness(Readiness::NotReady(what));
                }
            }
        }
        admin.set_readiness(Readiness::Ready);
        let introduces_itself = async {
            keep_identity(&group, &mut folder).await?;
            announce(&group, advertised(&config.advertise.public, bound.public)).await;
            std::future::pending().await
        };
        tokio::select! {
            failed = introduces_itself => failed,
            () = stop.wait() => Ok(()),
        }
    };
    let lived = tokio::select! {
        lived = lives => lived,
        why = excluded(&group) => Err(why),
        why = group.failed() => Err(RoleError::Failed(format!(
            "this manager's Raft has stopped: {why}; started again it goes on, and waits for room where the disk is full"
        ))),
    };
    let lived = lived.map_err(to_be_started_again);
    let waits_for = match &lived {
        Ok(()) => "stopping".to_string(),
        Err(why) => why.to_string(),
    };
    admin.set_readiness(Readiness::NotReady(waits_for));
    let limit = Duration::from_millis(config.shutdown_timeout_ms);
    match &lived {
        Ok(()) => group.transfer_and_stop(limit).await,
        // Nothing can be handed over.
        Err(_) => group.stop(FAILED_STOP.min(limit)).await,
    }
    servers.stop();
    // Streams of followers do not end by themselves.
    let _ = tokio::time::timeout(Duration::from_millis(500), async {
        (public.await, internal.await)
    })
    .await;
    lived
}

/// Ends with this manager's time in the group.
async fn excluded(group: &Group) -> RoleError {
    let mut exclusion = group.exclusion();
    let known = exclusion.wait_for(Option::is_some).await;
    let known = known.ok().and_then(|exclusion| exclusion.clone());
    match known {
        Some(exclusion) => removed_or_replaced(exclusion),
        // The group has stopped, and who stopped it knows why.
        None => std::future::pending().await,
    }
}

fn removed_or_replaced(exclusion: Exclusion) -> RoleError {
    match exclusion {
        Exclusion::Removed(why) => RoleError::Removed(why),
        Exclusion::Replaced(why) | Exclusion::SetBack(why) => RoleError::FolderUnusable(why),
    }
}

/// Opens the folder and starts the group, once the disk has room for it. `None`: told to stop meanwhile.
async fn open(
    config: &ManagerConfig,
    process: &Process,
) -> Result<Option<(DataFolder, Group)>, RoleError> {
    let start = Start {
        data: &config.data_dir,
        needs: ROOM_TO_START,
        stage: "starting",
        admin: &process.admin,
        stop: &process.stop,
    };
    start
        .when_there_is_room(async || try_open(config, process).await)
        .await
}

async fn try_open(
    config: &ManagerConfig,
    process: &Process,
) -> Result<(DataFolder, Group), RoleError> {
    let folder = DataFolder::open(&config.data_dir, Role::Manager)?;
    tls::keep_revocations(process.transport.tls(), folder.path());
    let has_cluster = folder.identity().cluster.is_some();
    Ok((folder, start(config, process, has_cluster).await?))
}

async fn start(
    config: &ManagerConfig,
    process: &Process,
    has_cluster: bool,
) -> Result<Group, RoleError> {
    let initial = config.initial().map_err(RoleError::Config)?;
    let node = |at: InitialManager| ManagerNode {
        internal_address: at.internal,
        public_address: at.public,
    };
    let initial_managers: BTreeMap<u64, ManagerNode> =
        initial.into_iter().map(|(id, at)| (id, node(at))).collect();
    let group = Group::start(GroupConfig {
        id: config.id,
        folder: config.data_dir.clone(),
        has_cluster,
        initial_managers,
        internal_address: advertised(&config.advertise.internal, process.bound.internal),
        raft: raft_settings(config),
        connector: process.transport.connector().with_timeouts(&config.network),
    });
    group.await.map_err(|error| match error {
        StartError::FolderUnusable(why) => RoleError::FolderUnusable(why),
        StartError::Config(why) => RoleError::Config(why),
        StartError::Excluded(exclusion) => removed_or_replaced(exclusion),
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

/// Only what differs from the defaults of the tables is written when the cluster is founded.
fn control_settings(config: &ManagerConfig) -> ClusterControlSettings {
    let ours = &config.founding;
    let usual = understudy_ports::config::Founding::default();
    let changed = |mine: u64, default: u64| (mine != default).then(|| Length::from_millis(mine));
    ClusterControlSettings {
        control: ControlSettings {
            balance_after: Length::from_millis(config.balance_after_ms),
            near_writers_share: config.near_writers.share_percent,
            near_writers_margin: config.near_writers.margin_percent,
            near_writers_after: Length::from_millis(config.near_writers.after_ms),
            near_writers_calm: Length::from_millis(config.near_writers.calm_ms),
            ..ControlSettings::default()
        },
        site: String::new(),
        grants: config.tls.is_alone(),
        founding: SettingsChange {
            heartbeat_interval: changed(ours.heartbeat_interval_ms, usual.heartbeat_interval_ms),
            lease: changed(ours.lease_ms, usual.lease_ms),
            slower_candidates_wait: changed(
                ours.slower_candidates_wait_ms,
                usual.slower_candidates_wait_ms,
            ),
            replace_after: changed(ours.replace_after_ms, usual.replace_after_ms),
            ..SettingsChange::default()
        },
    }
}

/// Writes into the folder which cluster it is of, once the tables say it.
async fn keep_identity(group: &Group, folder: &mut DataFolder) -> Result<(), RoleError> {
    let view = group
        .stale()
        .map_err(|failure| RoleError::Failed(failure.to_string()))?;
    let mut revisions = view.revisions();
    loop {
        if let Some(cluster) = view.look(|tables| tables.cluster()) {
            return folder.belongs_to(cluster, group.id());
        }
        if revisions.changed().await.is_err() {
            return Ok(());
        }
    }
}

/// Binds this manager's public address to a name, so that nodes can tell their clients; tries until it is done.
async fn announce(group: &Group, address: String) {
    let client = ClientId::from_parts(understudy_ports::clock::unix_ms(), rand::random());
    let command = Command::Bind {
        name: format!("{MANAGER_BINDINGS}{}", group.id()),
        endpoints: vec![address],
        lease_ms: None,
        revision: None,
    };
    loop {
        let own = |view: TablesView| view.look(|tables| tables.id_of_server(client));
        let id = RequestId {
            client: group.stale().map_or(client, own),
            sequence: Sequence(1),
        };
        let envelope = Envelope {
            id,
            command: command.clone(),
        };
        match group.propose(envelope, Duration::from_secs(2)).await {
            Ok(Ok(_)) => return,
            // These tables were behind the leader's, and the id was dated by them.
            Ok(Err(Refusal::Expired)) => {}
            Ok(Err(refusal)) => {
                return tracing::warn!(%refusal, "the address of this manager is not bound");
            }
            Err(failure) => {
                tracing::debug!(%failure, "the address of this manager is not bound yet")
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn status(group: &Group) -> serde_json::Value {
    let leader = group.leader();
    let tables = group.stale().ok().map(|view| {
        view.look(|tables| {
            let shards = tables.shards();
            json!({
                "cluster": tables.cluster().map(|cluster| cluster.to_string()),
                "revision": tables.revision().0,
                "feature_level": tables.feature_level().0,
                "nodes": tables.nodes().count(),
                "shards": shards.len(),
                "shards_without_primary": shards.values().filter(|entry| entry.primary.is_none()).count(),
                "open_cuts": shards.values().map(|entry| entry.open_cuts.len()).sum::<usize>(),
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
    Routes::new(raft).add_service(heartbeat)
}
