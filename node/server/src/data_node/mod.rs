//! A data node: opens and checks its store, registers with the managers, follows their tables, and serves clients and peers.
//!
//! `run` is the life of the process in order. The tasks beside it: `heartbeat` keeps the leases, `follow_tables` follows the
//! tables, the [data threads](crate::data_threads) do the work. What they and the `services` share is the [`node::Node`].

mod arrivals;
mod damage;
mod etcd;
mod follow_tables;
mod health;
mod heartbeat;
mod http;
pub mod inventory;
mod leader_revision;
mod leave;
mod long_calls;
mod manager_client;
mod node;
mod others_that_stop;
mod registration;
mod scouts;
mod scrub;
pub mod services;
mod sessions;
mod stall;
pub mod start_check;
mod status;
mod store_reads;

use crate::data_threads::{DataThread, data_threads};
use crate::directory::{Directory, KnownClients};
use crate::peers::Peers;
use crate::shard::{Counts, Environment, NodePace, ShardHost, condition};
use axum::middleware::from_fn_with_state;
use etcd::EtcdServer;
use etcd::leases::Leases;
use futures::future::LocalBoxFuture;
use inventory::Holder;
use leader_revision::LeaderRevision;
use manager_client::ManagerClient;
use node::Node;
use others_that_stop::OthersThatStop;
use parking_lot::RwLock;
use registration::{register, registration};
use scouts::Scouts;
use services::backup::BackupServer;
use services::distribution::DistributionServer;
use services::inventory::{InventoryServer, UntilRegistered};
use services::naming::RoutesServer;
use services::objects::{ObjectsServer, SCAN_PARTS_MAX};
use services::replica::{ReplicaServer, ReplicationServer};
use services::request_log::RequestLogServer;
use services::usage::UsageServer;
use sessions::Sessions;
use stall::StallDetector;
use start_check::StartCheck;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use store_reads::StoreReads;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tonic::service::{Routes, RoutesBuilder};
use tonic::transport::Server;
use understudy_ports::admin::Readiness;
use understudy_ports::channels::Channels;
use understudy_ports::clock;
use understudy_ports::config::NodeConfig;
use understudy_ports::data_folder::{DataFolder, Role};
use understudy_ports::identity::{OwnId, ServerId};
use understudy_ports::known_managers::KnownManagers;
use understudy_ports::listening;
use understudy_ports::machine::Machine;
use understudy_ports::ports::Ports;
use understudy_ports::process::{Process, RoleError, stopper};
use understudy_ports::reflection::add_standard_services;
use understudy_ports::room_to_start::{Start, to_be_started_again};
use understudy_ports::tls;
use understudy_ports::traces::{self, Tracer};
use understudy_ports::wire::manager_calls::RegisterResponse;
use understudy_proto::Revision;
use understudy_proto::limits::{
    DELTA_RECORDS_MIN, DELTA_SCANS_MAX, INTERNAL_MESSAGE_BYTES_MAX, PUBLIC_MESSAGE_BYTES_MAX,
    REQUEST_LOG_RESPONSE_BYTES_MAX,
};
use understudy_proto::v1::backup_server::BackupServer as BackupService;
use understudy_proto::v1::distribution_server::DistributionServer as DistributionService;
use understudy_proto::v1::inventory_server::InventoryServer as InventoryService;
use understudy_proto::v1::naming_server::NamingServer as NamingService;
use understudy_proto::v1::objects_server::ObjectsServer as ObjectsService;
use understudy_proto::v1::peer_server::PeerServer as PeerService;
use understudy_proto::v1::replica_server::ReplicaServer as ReplicaService;
use understudy_proto::v1::replication_server::ReplicationServer as ReplicationService;
use understudy_proto::v1::request_log_server::RequestLogServer as RequestLogService;
use understudy_proto::v1::usage_server::UsageServer as UsageService;
use understudy_protocol::control::NodeControl;
use understudy_protocol::shard::Settings;
use understudy_protocol::tables::Registration;
use understudy_protocol::time::Duration as Length;
use understudy_store::storage::{Options, Writer};

/// What a store writes when it opens: lists of its files, and a new log. That fits on a full disk, but not on one without any room.
const ROOM_TO_START: u64 = 2 * 1024 * 1024;
/// How long a node that has stopped waits for who gets its traces.
const LAST_SPANS: Duration = Duration::from_millis(300);
/// Above the silence after which a node counts as down: 2.5 times the longest heartbeat interval, 60 s.
const REPLACED_PATIENCE: Duration = Duration::from_secs(300);

/// Runs a data node until it is told to stop, and has stopped.
///
/// Boxed, so that its code is compiled here and not by whoever waits for it.
pub fn run(config: NodeConfig, process: Process) -> LocalBoxFuture<'static, Result<(), RoleError>> {
    Box::pin(live(config, process))
}

async fn live(config: NodeConfig, process: Process) -> Result<(), RoleError> {
    let age_max = Duration::from_millis(config.grants.max_age_ms);
    process.transport.wait_for_tables(age_max);
    let start_of_store = Start {
        data: &config.data_dir,
        needs: ROOM_TO_START,
        stage: "compares its copies with their logs",
        admin: &process.admin,
        stop: &process.stop,
    };
    let prepared = start_of_store.when_there_is_room(async || {
        let folder = DataFolder::open(&config.data_dir, Role::Node)?;
        prepare_store(folder, &config).await
    });
    let Some((mut folder, ready)) = prepared.await? else {
        return Ok(());
    };
    tls::keep_revocations(process.transport.tls(), folder.path());
    let store = folder.identity().store.ok_or_else(|| {
        RoleError::FolderUnusable("CLUSTER names no store; name another folder".to_string())
    })?;
    process.admin.set_readiness(Readiness::NotReady(
        "registers with the managers".to_string(),
    ));
    let connector = process.transport.connector().with_timeouts(&config.network);
    let channels = Channels::new(connector).in_runtime(Handle::current());
    let known = KnownManagers::open(&config.managers, folder.path());
    let managers = Arc::new(ManagerClient::new(channels.clone(), known));
    let start_check::Ready {
        database,
        start: found,
    } = ready;
    let registration = Registration {
        forgot_by: Some(found.forgot_by),
        node: folder.identity().id.map(Into::into),
        ..registration(&config, &process, store, database.damage().is_some())
    };
    let known = folder.identity().cluster;
    let holder = Holder {
        cluster: known,
        node: folder.identity().id.map(Into::into),
        store,
        database: Arc::new(database),
        registration: Some(registration.clone()),
        process: None,
        directory: None,
        remembered: inventory::remembered(folder.path()),
    };
    if let Some(remembered) = &holder.remembered {
        managers.saw(remembered.seen());
    }
    let (port, connections_max) = (&process.internal, process.connections_max.internal);
    let waiting = UntilRegistered::start(port, connections_max, holder.clone());
    // With a store that was replaced, now or by a start that got no further.
    let patience = match folder.identity().id {
        Some(_) => REPLACED_PATIENCE,
        None => Duration::ZERO,
    };
    let registered = register(
        &managers,
        known,
        registration,
        patience,
        !config.name.is_empty(),
        &process,
    )
    .await;
    waiting.end().await;
    let Some((registered, registration)) = registered? else {
        return Ok(());
    };
    let holder = Holder {
        registration: Some(registration),
        ..holder
    };
    folder
        .belongs_to(registered.cluster, registered.process.node.0)
        .map_err(to_be_started_again)?;
    tracing::info!(process = %registered.process, cluster = %registered.cluster, "registered");
    let node = Arc::new(start(
        &config,
        &process,
        (holder, found),
        managers,
        channels,
        &registered,
    )?);
    let (managers, directory) = (node.managers.clone(), node.directory.clone());
    let keeping = inventory::keep(managers, directory, folder.path().to_path_buf());
    let keeping = tokio::spawn(keeping);
    let served = serve(config, process, node).await;
    keeping.abort();
    match served? {
        End::Told => Ok(()),
        End::StoreIsSpare => {
            folder.discard_store().map_err(to_be_started_again)?;
            Err(RoleError::Failed(
                "other nodes have all that the damaged store holds, and the next start begins with an empty one: start this node again"
                    .to_string(),
            ))
        }
    }
}

/// Why a node that served ended cleanly.
enum End {
    Told,
    /// Its store is damaged, and nothing in it is needed.
    StoreIsSpare,
}

/// Off the threads that serve: it reads the ends of all logs.
async fn prepare_store(
    mut folder: DataFolder,
    config: &NodeConfig,
) -> Result<(DataFolder, start_check::Ready), RoleError> {
    let machine = Machine::current();
    let options = Options {
        cache_bytes: config.storage.cache_bytes as usize,
        write_buffer_bytes: config.storage.write_buffer_bytes as usize,
        open_files: config.storage.open_files as i32,
        reserve_bytes: config.storage.reserve_bytes,
        processors: machine.processors(),
        disk_bytes: machine.disk_bytes,
        block_bytes: machine.block_bytes,
    };
    let preparing = tokio::task::spawn_blocking(move || {
        let ready = start_check::prepare(&mut folder, &options)?;
        Ok((folder, ready))
    });
    preparing.await.map_err(|error| {
        RoleError::Failed(format!("the check of the store ended unfinished: {error}"))
    })?
}

fn start(
    config: &NodeConfig,
    process: &Process,
    (holder, found): (Holder, StartCheck),
    managers: Arc<ManagerClient>,
    channels: Channels,
    registered: &RegisterResponse,
) -> Result<Node, RoleError> {
    let me = registered.process;
    let interval = Length::from_millis(config.heartbeat_interval_ms);
    let ids = managers.news().unwrap_or_else(|| managers.ids());
    let mut control = NodeControl::new(me, ids, interval).with_link_reports();
    control.set_condition(condition(&holder.database));
    let control = Arc::new(Mutex::new(control));
    let urgent = Arc::new(Notify::new());
    let directory = Arc::new(RwLock::new(Directory::new(config.site.clone())));
    let threads = Machine::current().data_threads(config.shard_threads);
    let data_threads = data_threads(threads)
        .map_err(|error| RoleError::Failed(format!("the data threads cannot be made: {error}")))?;
    let peers = Arc::new(Peers::new(
        me,
        registered.cluster,
        directory.clone(),
        Channels::new(process.transport.connector().with_timeouts(&config.network)),
        data_threads.iter().map(DataThread::handle).collect(),
    ));
    let database = holder.database.clone();
    let writer = Writer::start(database.clone(), Arc::new(clock::now));
    let counts = Arc::new(Counts::default());
    let environment = Environment {
        clients: Arc::new(KnownClients(directory.clone())),
        me,
        settings: Settings {
            interval,
            log_bytes: config.retention.log_bytes,
            log_age: Length::from_millis(config.retention.log_age_ms),
            delta_records_min: DELTA_RECORDS_MIN,
            delta_scans_max: (DELTA_SCANS_MAX / threads).max(1),
            buffers_records: true,
            steps: Default::default(),
        },
        database: database.clone(),
        control: control.clone(),
        urgent: urgent.clone(),
        peers: peers.clone(),
        counts: counts.clone(),
        pace: Arc::new(NodePace::new(
            config.full_copy_bytes_per_second,
            peers.clone(),
        )),
        broken: Arc::new(|shard, error| tracing::error!(%shard, %error, "a copy cannot go on")),
        damaged: Arc::new(found.damaged.clone()),
    };
    let tracer = tracer(config, process, holder.registration.as_ref())?;
    let host = ShardHost::start(data_threads, environment, &writer)
        .map_err(|error| RoleError::FolderUnusable(error.to_string()))?;
    Ok(Node {
        me,
        cluster: registered.cluster,
        sessions: Sessions::new(managers.clone(), directory.clone(), control.clone()),
        holder: Holder {
            cluster: Some(registered.cluster),
            node: Some(me.node),
            process: Some(me),
            directory: Some(directory.clone()),
            ..holder
        },
        directory,
        leader_revision: LeaderRevision::default(),
        store_lost: AtomicBool::new(false),
        control,
        access: process.transport.access().clone(),
        urgent,
        database,
        writer,
        log_bytes: config.retention.log_bytes,
        start: found,
        host,
        counts,
        tracer,
        managers,
        channels,
        peers,
        stall: StallDetector::new(1 + threads, clock::now()),
        scouts: Scouts::default(),
        stop: process.stop.clone(),
        others_that_stop: OthersThatStop::default(),
        scan_parts: Semaphore::new(SCAN_PARTS_MAX),
        store_reads: StoreReads::new(),
        restore: tokio::sync::RwLock::new(0),
        leases: Leases::default(),
    })
}

/// Makes no spans unless the settings name who gets them.
fn tracer(
    config: &NodeConfig,
    process: &Process,
    registration: Option<&Registration>,
) -> Result<Tracer, RoleError> {
    let counts = traces::Counts::default();
    process.admin.register(|registry| counts.register(registry));
    let name = registration.map_or("", |registration| registration.name.as_str());
    let about = [
        ("service.name", "understudy-node"),
        ("service.instance.id", name),
        ("service.version", env!("CARGO_PKG_VERSION")),
    ];
    let settings = &config.tracing;
    let tracer = Tracer::new(&settings.otlp, settings.one_in, &about, counts);
    tracer.map_err(|why| RoleError::Config(format!("tracing.otlp: {why}")))
}

/// Ends the data threads with all connections, whose tasks know the node, so that nobody does any more.
struct LastThreads(Arc<Node>);

impl Drop for LastThreads {
    fn drop(&mut self) {
        self.0.host.stop();
    }
}

async fn serve(config: NodeConfig, process: Process, node: Arc<Node>) -> Result<End, RoleError> {
    let last_threads = LastThreads(node.clone());
    let process_has_tls = process.transport.tls().is_some();
    let Process {
        public,
        internal,
        stop,
        admin,
        connections_max,
        bound,
        ..
    } = process;
    let registration = node.holder.registration.as_ref();
    let name = registration.map_or("", |registration| registration.name.as_str());
    let ports = Ports::of(
        format!("node {name}"),
        bound,
        &config.advertise.inside,
        &config.advertise.internal,
    );
    let own = ServerId::node(node.cluster, node.me.node);
    let [public, internal] = [public, internal].map(|it| it.identified(OwnId::new(move || own)));
    status::register(&admin, &node);
    // The servers go on until it may end.
    let (servers, ended) = stopper();
    let data_threads = node.host.runtimes();
    let internal = tokio::spawn(listening::serve_on(
        data_threads.clone(),
        internal_server(&config),
        ports.internal(internal_routes(&node)),
        internal,
        connections_max.internal,
        ended.clone(),
    ));
    let mut watching = tokio::spawn(follow_tables::run(node.clone()));
    let beating = tokio::spawn(heartbeat::run(node.clone()));
    let scrubbing = tokio::spawn(scrub::run(node.clone(), config.scrub.clone()));
    let mut watching_itself = tokio::spawn(health::run(node.clone(), admin.clone()));
    let tracer = node.tracer.clone();
    let tracing = tokio::spawn(async move { tracer.run().await });
    let stalls = beat(&node, &data_threads);
    let mut routes = RoutesBuilder::default();
    add_standard_services(&mut routes, &admin)
        .await
        .map_err(RoleError::Failed)?;
    add_public(&mut routes, &node);
    let etcd_server = EtcdServer::new(node.clone(), process_has_tls);
    etcd_server.add_to(&mut routes);
    let etcd_over_http = etcd::gateway::router(etcd_server.clone());
    let ending_leases = tokio::spawn(etcd::ending::run(etcd_server));
    let over_http = http::Services::new(
        ObjectsServer::new(node.clone()),
        RequestLogServer::new(node.clone()),
    );
    let routes = routes.routes().into_axum_router();
    let others = Handle::current();
    let routes = routes
        .merge(over_http.router())
        .merge(etcd_over_http)
        .layer(from_fn_with_state(others, long_calls::run_elsewhere));
    let routes = ports.public(
        Routes::from(routes),
        "for the data, also over HTTP as its /openapi.json says; managers answer for the cluster",
    );
    let public = tokio::spawn(listening::serve_on(
        data_threads,
        listening::server_with(&config.network),
        routes,
        public.and_http1(),
        connections_max.public,
        ended,
    ));
    let ready = async {
        // Until it has the tables it refuses everything.
        while node.directory.read().revision == Revision::ZERO {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        admin.set_readiness(Readiness::Ready);
        std::future::pending::<()>().await;
    };
    let spare = tokio::select! {
        () = stop.wait() => false,
        () = damage::until_spare(&node, &admin, &config.data_dir) => true,
        () = ready => false,
        why = damage::until_found(&node) => return Err(RoleError::Failed(why)),
        why = health::until_panic(&node) => return Err(RoleError::Failed(why.to_string())),
        ended = beating => {
            return Err(RoleError::Failed(match ended {
                Ok(why) => why,
                Err(error) => format!("the heartbeats ended: {error}"),
            }));
        }
        // Without them it would go by old tables, or tell what is no longer so.
        ended = &mut watching => {
            return Err(RoleError::Failed(format!("the tables are followed no more: {ended:?}")));
        }
        ended = &mut watching_itself => {
            return Err(RoleError::Failed(format!("the node looks at itself no more: {ended:?}")));
        }
    };
    admin.set_readiness(Readiness::NotReady("stopping".to_string()));
    let stop_began = tokio::time::Instant::now();
    // The rest is for what is on its way.
    let limit = Duration::from_millis(config.shutdown_timeout_ms).mul_f32(0.8);
    leave::leave(&node, limit).await;
    let end = match spare {
        false => Ok(End::Told),
        // It acts for nobody any more; but the store may have become needed meanwhile.
        true => match damage::needed(&node, &config.data_dir).await {
            None => Ok(End::StoreIsSpare),
            Some(why) => Err(RoleError::Failed(format!(
                "the damaged store is needed again: {why}; start this node again"
            ))),
        },
    };
    servers.stop();
    watching.abort();
    scrubbing.abort();
    ending_leases.abort();
    watching_itself.abort();
    drop(stalls);
    // Streams of peers and followers do not end by themselves.
    let _ = tokio::time::timeout(Duration::from_millis(500), async {
        (public.await, internal.await)
    })
    .await;
    tracing.abort();
    // The last spans, if the receiver takes them at once.
    let _ = node.tracer.flush(LAST_SPANS).await;
    drop(last_threads);
    // The process must still end before its timeout, or the stop would count as failed.
    let flush_limit = Duration::from_millis(config.shutdown_timeout_ms).mul_f32(0.9);
    leave::flush_store(&node, flush_limit.saturating_sub(stop_began.elapsed())).await;
    end
}

/// Notes of each thread that reads requests that it runs, here and there.
fn beat(node: &Arc<Node>, data_threads: &[Handle]) -> JoinSet<()> {
    let mut beats = JoinSet::new();
    let here = Handle::current();
    for (thread, runtime) in [&here].into_iter().chain(data_threads).enumerate() {
        let node = node.clone();
        beats.spawn_on(async move { node.stall.run(thread).await }, runtime);
    }
    beats
}

fn add_public(routes: &mut RoutesBuilder, node: &Arc<Node>) {
    let limit = PUBLIC_MESSAGE_BYTES_MAX;
    routes
        .add_service(
            ObjectsService::new(ObjectsServer::new(node.clone()))
                .max_decoding_message_size(limit)
                .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX),
        )
        .add_service(
            RequestLogService::new(RequestLogServer::new(node.clone()))
                .max_decoding_message_size(limit)
                .max_encoding_message_size(REQUEST_LOG_RESPONSE_BYTES_MAX),
        )
        .add_service(
            BackupService::new(BackupServer::new(node.clone()))
                .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
                .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX),
        )
        .add_service(
            DistributionService::new(DistributionServer::new(node.clone()))
                .max_decoding_message_size(limit)
                .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX),
        )
        .add_service(
            NamingService::new(RoutesServer::new(node.clone())).max_decoding_message_size(limit),
        )
        .add_service(UsageService::new(UsageServer::new(node.clone())));
}

fn internal_routes(node: &Arc<Node>) -> Routes {
    let limit = INTERNAL_MESSAGE_BYTES_MAX;
    let inventory = InventoryServer::new(node.clone());
    let replication = ReplicationService::new(ReplicationServer::new(node.clone()))
        .max_decoding_message_size(limit)
        .max_encoding_message_size(limit);
    let replica = ReplicaService::new(ReplicaServer::new(node.clone()))
        .max_decoding_message_size(limit)
        .max_encoding_message_size(limit);
    let peer =
        PeerService::new(ReplicationServer::new(node.clone())).max_decoding_message_size(limit);
    Routes::new(arrivals::Metered::new(replication, node.clone()))
        .add_service(arrivals::Metered::new(peer, node.clone()))
        .add_service(replica)
        .add_service(InventoryService::new(inventory))
}

/// For other nodes, whose streams are always read.
fn internal_server(config: &NodeConfig) -> Server {
    listening::server_with(&config.network)
        .initial_stream_window_size(4 * 1024 * 1024)
        .initial_connection_window_size(16 * 1024 * 1024)
}
