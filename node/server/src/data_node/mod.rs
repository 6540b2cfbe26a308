//! A data node: opens and checks its store, registers with the managers, follows their *tables* (the cluster metadata),
//! and serves clients and peers.
//!
//! `run` goes through the life cycle of the process in order. Beside it, `heartbeat` renews the leases, `follow_tables`
//! applies changes of the tables, and the [data threads](crate::data_threads) run the shards. These tasks and the
//! `services` share the `node::Node`.

mod activity;
mod arrivals;
mod assembly;
mod damage;
mod dispatch;
mod etcd;
mod follow_tables;
mod health;
mod heartbeat;
mod http;
pub mod inventory;
mod leader_revision;
mod links;
mod long_calls;
mod manager_client;
mod memory;
mod metrics;
mod node;
pub mod recovery_fence;
mod registration;
mod routes;
mod safety;
mod scrub;
mod self_check;
pub mod services;
mod sessions;
mod shutdown;
mod stall;
pub mod start_check;
mod status;
mod stopping_peers;
mod tables_file;
mod unary;

use assembly::start;
use axum::middleware::from_fn_with_state;
use dispatch::Targets;
use etcd::EtcdServer;
use futures::future::LocalBoxFuture;
use inventory::InventorySource;
use manager_client::ManagerClient;
use node::Node;
use registration::{register, registration};
use routes::{add_public, internal_routes, internal_server};
use services::inventory::TemporaryServer;
use services::objects::{ObjectsServer, stream_route};
use services::request_log::RequestLogServer;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tonic::service::{Routes, RoutesBuilder};
use understudy_proto::Revision;
use understudy_protocol::tables::Registration;
use understudy_runtime::admin::Readiness;
use understudy_runtime::channels::Channels;
use understudy_runtime::config::NodeConfig;
use understudy_runtime::data_dir::{DataDir, Role};
use understudy_runtime::free_space::{StorageOpener, restartable_if_transient};
use understudy_runtime::identity::{OwnId, ServerId};
use understudy_runtime::known_managers::KnownManagers;
use understudy_runtime::listening;
use understudy_runtime::machine::Machine;
use understudy_runtime::memory::Budget;
use understudy_runtime::ports::Ports;
use understudy_runtime::process::{Process, RoleError, stopper};
use understudy_runtime::reflection::add_standard_services;
use understudy_runtime::tls;
use understudy_store::storage::Options;

/// The free disk space needed to open a store, which writes its file lists and a new log. A disk that the store treats
/// as full still has this much in its reserve.
const FREE_BYTES_TO_START: u64 = 2 * 1024 * 1024;
/// The time that a stopped node waits for the trace collector to accept its last spans.
const TRACE_FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

/// Runs a data node until it has shut down.
///
/// The future is boxed so that its code is compiled in this crate and not in the caller's.
pub fn run(config: NodeConfig, process: Process) -> LocalBoxFuture<'static, Result<(), RoleError>> {
    Box::pin(run_node(config, process))
}

async fn run_node(config: NodeConfig, process: Process) -> Result<(), RoleError> {
    let age_max = Duration::from_millis(config.grants.max_age_ms);
    process.transport.expect_tables(age_max);
    process.transport.access().set_etcd_roles(None);
    memory::prepare(&Budget::new(&config, Machine::current()));
    let startup = StorageOpener {
        data: &config.data_dir,
        bytes_needed: FREE_BYTES_TO_START,
        stage: "compares its copies with their logs",
        admin: &process.admin,
        stop: &process.stop,
    };
    let prepared = startup.open_when_space(async || {
        let dir = DataDir::open(&config.data_dir, Role::Node)?;
        prepare_store(dir, &config).await
    });
    let Some((mut dir, ready)) = prepared.await? else {
        return Ok(());
    };
    tls::persist_revocations(process.transport.tls(), dir.path());
    let store = dir.identity().store.ok_or_else(|| {
        RoleError::DirUnusable("CLUSTER names no store; use another data directory".to_string())
    })?;
    process.admin.set_readiness(Readiness::NotReady(
        "registers with the managers".to_string(),
    ));
    let connector = process.transport.connector().with_timeouts(&config.network);
    let channels = Channels::new(connector).in_runtime(Handle::current());
    let known = KnownManagers::open(&config.managers, dir.path());
    let fence = recovery_fence::RecoveryFence::open(dir.path());
    let fence = Arc::new(fence.map_err(|error| RoleError::DirUnusable(error.to_string()))?);
    let managers = Arc::new(ManagerClient::new(channels.clone(), known, fence.clone()));
    let start_check::CheckedStore {
        database,
        start: checked,
    } = ready;
    let registration = Registration {
        forgot_by: Some(checked.forgot_by),
        node: dir.identity().id.map(Into::into),
        ..registration(&config, &process, store, database.damage().is_some())
    };
    let cluster = dir.identity().cluster;
    let source = InventorySource {
        cluster,
        node: dir.identity().id.map(Into::into),
        store,
        database: Arc::new(database),
        registration: Some(registration.clone()),
        process: None,
        directory: None,
        saved_tables: inventory::load_tables(dir.path()),
        fence,
    };
    if let Some(remembered) = &source.saved_tables {
        managers.record_seen(remembered.seen());
    }
    let (port, connections_max) = (&process.internal, process.connections_max.internal);
    let early_server = TemporaryServer::start(port, connections_max, source.clone());
    let registered = register(
        &managers,
        cluster,
        registration,
        !config.name.is_empty(),
        &process,
    )
    .await;
    early_server.end().await;
    let Some((registered, registration)) = registered? else {
        return Ok(());
    };
    let source = InventorySource {
        registration: Some(registration),
        ..source
    };
    dir.bind_to(registered.cluster, registered.process.node.0)
        .map_err(restartable_if_transient)?;
    tracing::info!(process = %registered.process, cluster = %registered.cluster, "node: registered with the managers");
    let node = Arc::new(start(
        &config,
        &process,
        (source, checked),
        managers,
        channels,
        &registered,
    )?);
    let (managers, directory) = (node.managers.clone(), node.directory.clone());
    let saves = node.tables_saves.clone();
    let persisting = tables_file::keep_saved(managers, directory, saves, dir.path().to_path_buf());
    let persisting = tokio::spawn(persisting);
    let result = serve(config, process, node).await;
    persisting.abort();
    match result? {
        Shutdown::Requested => Ok(()),
        Shutdown::StoreNotNeeded => {
            dir.discard_store().map_err(restartable_if_transient)?;
            Err(RoleError::Failed(
                "other nodes have all the data of the damaged store, and the next start begins with an empty one: start this node again"
                    .to_string(),
            ))
        }
    }
}

/// The reason for a node's clean shutdown.
enum Shutdown {
    Requested,
    /// The store is damaged, and none of its data is needed.
    StoreNotNeeded,
}

/// Opens and checks the store on a blocking thread, because the check reads the tails of all logs.
async fn prepare_store(
    mut dir: DataDir,
    config: &NodeConfig,
) -> Result<(DataDir, start_check::CheckedStore), RoleError> {
    let machine = Machine::current();
    let budget = Budget::new(config, machine);
    let options = Options {
        cache_bytes: budget.cache_bytes as usize,
        write_buffer_bytes: budget.write_buffer_bytes as usize,
        queue_bytes: budget.queue_bytes(),
        open_files: i32::try_from(budget.open_files).unwrap_or(i32::MAX),
        reserve_bytes: config.storage.reserve_bytes,
        processors: budget.processors,
        disk_bytes: machine.disk_bytes,
        block_bytes: machine.block_bytes,
    };
    let preparing = tokio::task::spawn_blocking(move || {
        let ready = start_check::prepare(&mut dir, &options)?;
        Ok((dir, ready))
    });
    preparing.await.map_err(|error| {
        RoleError::Failed(format!(
            "the startup check of the store did not complete: {error}"
        ))
    })?
}

/// A guard that stops the data threads, and with them all connection tasks, so that no references to the node remain.
struct DataThreadsGuard(Arc<Node>);

impl Drop for DataThreadsGuard {
    fn drop(&mut self) {
        self.0.host.stop();
    }
}

async fn serve(
    config: NodeConfig,
    process: Process,
    node: Arc<Node>,
) -> Result<Shutdown, RoleError> {
    let threads_guard = DataThreadsGuard(node.clone());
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
    let registration = node.inventory_source.registration.as_ref();
    let name = registration.map_or("", |registration| registration.name.as_str());
    let ports = Ports::new(
        format!("node {name}"),
        bound,
        &config.advertise.inside,
        &config.advertise.internal,
    );
    safety::register(&admin, &node);
    let own = ServerId::node(node.cluster, node.me.node);
    let [public, internal] = [public, internal].map(|it| it.with_own_id(OwnId::new(move || own)));
    let budget = Budget::new(&config, Machine::current());
    status::register(&admin, &node, budget);
    let _memory_watcher = memory::watch(&node, budget, &admin)
        .map_err(|error| RoleError::Failed(format!("cannot start the memory thread: {error}")))?;
    // The servers keep running until the node has handed over its primaries.
    let (servers, stopped) = stopper();
    let data_threads = node.host.runtimes();
    let internal = tokio::spawn(listening::serve_on(
        data_threads.clone(),
        internal_server(&config),
        ports.internal(internal_routes(&node)).into(),
        internal,
        connections_max.internal,
        stopped.clone(),
    ));
    let mut table_follower = tokio::spawn(follow_tables::run(node.clone()));
    let heartbeats = tokio::spawn(heartbeat::run(node.clone()));
    let scrubbing = tokio::spawn(scrub::run(node.clone(), config.scrub.clone()));
    let mut health_checks = tokio::spawn(health::run(node.clone(), admin.clone()));
    let tracer = node.tracer.clone();
    let tracing = tokio::spawn(async move { tracer.run().await });
    let samplers = metrics::start(&admin, &node);
    let stalls = spawn_stall_tickers(&node, &data_threads);
    let mut routes = RoutesBuilder::default();
    add_standard_services(&mut routes, &admin)
        .await
        .map_err(RoleError::Failed)?;
    add_public(&mut routes, &node);
    let etcd_server = EtcdServer::new(
        node.clone(),
        process_has_tls,
        config.etcd.clone(),
        budget.limit,
    );
    let etcd_upkeep = tokio::spawn(futures::future::join(
        etcd_server.clone().maintain(),
        etcd_server.clone().follow_authentication(),
    ));
    etcd_server.add_to(&mut routes);
    let etcd_over_http = etcd_server.http_routes();
    if !config.etcd.client_cert_auth {
        node.access.admit_etcd_users();
    }
    let lease_expiry = tokio::spawn(etcd_server.clone().expire_leases());
    let over_http = http::Services::new(
        ObjectsServer::new(node.clone()),
        RequestLogServer::new(node.clone()),
    );
    let routes = routes.routes().into_axum_router();
    let main_runtime = Handle::current();
    let routes = routes
        .merge(stream_route(node.clone()))
        .merge(services::namespaces::routes(&node))
        .merge(over_http.clone().router())
        .merge(etcd_over_http)
        .layer(from_fn_with_state(main_runtime, long_calls::run_elsewhere));
    let routes = ports.public(
        Routes::from(routes),
        "for the data, also over HTTP as its /openapi.json says; managers answer for the cluster",
    );
    let targets = Targets {
        objects: ObjectsServer::new(node.clone()),
        http: over_http,
        etcd: etcd_server,
        general: routes.into(),
    };
    let public = tokio::spawn(listening::serve_on(
        data_threads,
        listening::server_with(&config.network).limit_stream_window(budget.stream_window_bytes()),
        dispatch::dispatcher(targets),
        public.with_http1(),
        connections_max.public,
        stopped,
    ));
    let ready = async {
        // The node refuses all requests until it has the tables.
        while node.directory.read().revision == Revision::ZERO {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        admin.set_readiness(Readiness::Ready);
        std::future::pending::<()>().await;
    };
    let discard_store = tokio::select! {
        () = stop.wait() => false,
        () = damage::wait_until_unneeded(&node, &admin, &config.data_dir) => true,
        () = ready => false,
        why = damage::wait_for_damage(&node) => return Err(RoleError::Failed(why)),
        why = health::wait_for_panic(&node) => return Err(RoleError::Failed(why.to_string())),
        result = heartbeats => {
            return Err(result.unwrap_or_else(|error| RoleError::Failed(format!("the heartbeat task ended: {error}"))));
        }
        // Without these tasks the node would act on stale tables, or report a stale state.
        result = &mut table_follower => {
            return Err(result.unwrap_or_else(|error| RoleError::Failed(format!("the task that follows the managers' tables ended: {error}"))));
        }
        result = &mut health_checks => {
            return Err(RoleError::Failed(format!("the health check task ended: {result:?}")));
        }
    };
    admin.set_readiness(Readiness::NotReady("stopping".to_string()));
    let stop_began = tokio::time::Instant::now();
    // The rest of the timeout is for requests in flight.
    let limit = Duration::from_millis(config.shutdown_timeout_ms).mul_f32(0.8);
    shutdown::leave(&node, limit).await;
    let shutdown = match discard_store {
        false => Ok(Shutdown::Requested),
        // The node no longer serves any shard, but the store may have become needed meanwhile.
        true => match damage::still_needed(&node, &config.data_dir).await {
            None => Ok(Shutdown::StoreNotNeeded),
            Some(why) => Err(RoleError::Failed(format!(
                "the damaged store is needed again: {why}; start this node again"
            ))),
        },
    };
    servers.stop();
    table_follower.abort();
    scrubbing.abort();
    lease_expiry.abort();
    etcd_upkeep.abort();
    health_checks.abort();
    drop(samplers);
    drop(stalls);
    // Streams of peers and log followers never end by themselves.
    let _ = tokio::time::timeout(Duration::from_millis(500), async {
        (public.await, internal.await)
    })
    .await;
    tracing.abort();
    // Send the last spans, if the collector accepts them at once.
    let _ = node.tracer.flush(TRACE_FLUSH_TIMEOUT).await;
    drop(threads_guard);
    // The process must still end before its timeout, or the stop would count as failed.
    let flush_limit = Duration::from_millis(config.shutdown_timeout_ms).mul_f32(0.9);
    shutdown::flush_store(&node, flush_limit.saturating_sub(stop_began.elapsed())).await;
    shutdown
}

/// Starts a ticker for stall detection on each runtime that reads requests: this one and each data thread.
fn spawn_stall_tickers(node: &Arc<Node>, data_threads: &[Handle]) -> JoinSet<()> {
    let mut tickers = JoinSet::new();
    let main_runtime = Handle::current();
    for (thread, runtime) in [&main_runtime].into_iter().chain(data_threads).enumerate() {
        let node = node.clone();
        tickers.spawn_on(async move { node.stall.run(thread).await }, runtime);
    }
    tickers
}
