//! Builds the parts of a node that has registered with the managers, and starts its data threads.

use super::inventory::InventorySource;
use super::leader_revision::LeaderRevision;
use super::links::Links;
use super::manager_client::ManagerClient;
use super::node::Node;
use super::sessions::Sessions;
use super::stall::StallDetector;
use super::start_check::StartCheck;
use super::stopping_peers::StoppingPeers;
use super::{etcd, metrics};
use crate::data_threads::{DataThread, data_threads};
use crate::directory::{Directory, KnownClients};
use crate::peers::Peers;
use crate::shard::admission::Admission;
use crate::shard::{Counts, Environment, EtcdLeases, NodePace, ShardHost, condition};
use crate::shared_control::SharedControl;
use crate::store_reads::StoreReads;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::{Notify, Semaphore};
use understudy_proto::limits::{
    BACKUP_STREAMS_MAX, DELTA_BYTES_MAX, DELTA_RECORDS_MIN, DELTA_SCANS_MAX,
    PENDING_WRITES_BYTES_MAX,
};
use understudy_protocol::control::NodeControl;
use understudy_protocol::shard::{Settings, Steps};
use understudy_protocol::tables::Registration;
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::channels::Channels;
use understudy_runtime::clock;
use understudy_runtime::config::NodeConfig;
use understudy_runtime::machine::Machine;
use understudy_runtime::memory::Budget;
use understudy_runtime::process::{Process, RoleError};
use understudy_runtime::traces::{self, Tracer};
use understudy_store::storage::Writer;
use understudy_wire::manager_calls::RegisterResponse;

pub(super) fn start(
    config: &NodeConfig,
    process: &Process,
    (source, checked): (InventorySource, StartCheck),
    managers: Arc<ManagerClient>,
    channels: Channels,
    registered: &RegisterResponse,
) -> Result<Node, RoleError> {
    let me = registered.process;
    let interval = CoreDuration::from_millis(config.heartbeat_interval_ms);
    let ids = managers.changed_ids().unwrap_or_else(|| managers.ids());
    let mut control = NodeControl::new(me, ids, interval).with_link_reports();
    control.set_condition(condition(&source.database));
    let control = Arc::new(SharedControl::new(control));
    let urgent = Arc::new(Notify::new());
    let directory = Arc::new(RwLock::new(Directory::new(config.site.clone())));
    let budget = Budget::new(config, Machine::current());
    let threads = budget.data_threads;
    let data_threads = data_threads(threads)
        .map_err(|error| RoleError::Failed(format!("cannot start the data threads: {error}")))?;
    let connector = process.transport.connector().with_timeouts(&config.network);
    let handles = || data_threads.iter().map(DataThread::handle);
    let links = Links::new(registered.cluster, &directory, &connector, handles());
    let peers = Arc::new(Peers::new(
        me,
        registered.cluster,
        directory.clone(),
        Channels::new(connector),
        handles().collect(),
    ));
    let database = source.database.clone();
    let writer = Writer::start(database.clone(), Arc::new(clock::now));
    let counts = Arc::new(Counts::default());
    let pace = Arc::new(NodePace::new(
        config.full_copy_bytes_per_second,
        &budget,
        peers.clone(),
        database.clone(),
    ));
    let delta_scans = DELTA_SCANS_MAX.min(2 * budget.queue_bytes() / DELTA_BYTES_MAX);
    let etcd_leases = Arc::new(EtcdLeases::default());
    let compaction_rule = understudy_etcd::compaction_rule(config.etcd.keep_compacted_ms);
    let environment = Environment {
        clients: Arc::new(KnownClients {
            directory: directory.clone(),
            compaction: (etcd::NAMESPACE, compaction_rule),
        }),
        me,
        settings: Settings {
            interval,
            log_bytes: config.retention.log_bytes,
            log_age: CoreDuration::from_millis(config.retention.log_age_ms),
            delta_records_min: DELTA_RECORDS_MIN,
            delta_scans_max: (delta_scans / threads).max(1),
            buffers_records: true,
            steps: Steps {
                // Bulk writes get only half of this.
                pending_bytes: 2 * PENDING_WRITES_BYTES_MAX.min(budget.queue_bytes()),
                trim_bytes: (Machine::current().trim_step_bytes)
                    .unwrap_or(Steps::default().trim_bytes),
                ..Steps::default()
            },
        },
        database: database.clone(),
        cache_loads: Arc::new(StoreReads::new("cache-load")),
        control: control.clone(),
        wake_heartbeat: urgent.clone(),
        directory: directory.clone(),
        peers: peers.clone(),
        counts: counts.clone(),
        etcd_leases: etcd_leases.clone(),
        pace: pace.clone(),
        admission: Arc::new(Admission::new(budget.queue_bytes())),
        on_broken: Arc::new(
            |shard, error| tracing::error!(%shard, %error, "shard: a copy has failed"),
        ),
        damaged: Arc::new(checked.damaged.clone()),
    };
    let tracer = tracer(config, process, source.registration.as_ref())?;
    let host = ShardHost::start(data_threads, environment, &writer)
        .map_err(|error| RoleError::DirUnusable(error.to_string()))?;
    Ok(Node {
        me,
        cluster: registered.cluster,
        sessions: Sessions::new(managers.clone(), directory.clone(), control.clone()),
        inventory_source: InventorySource {
            cluster: Some(registered.cluster),
            node: Some(me.node),
            process: Some(me),
            directory: Some(directory.clone()),
            ..source
        },
        directory,
        tables_saves: Arc::default(),
        leader_revision: LeaderRevision::default(),
        store_lost: AtomicBool::new(false),
        lacks_leases: AtomicBool::new(false),
        control,
        access: process.transport.access().clone(),
        wake_heartbeat: urgent,
        database,
        writer,
        log_bytes: config.retention.log_bytes,
        start: checked,
        host,
        counts,
        metrics: metrics::Metrics::default(),
        tracer,
        managers,
        channels,
        links,
        suspects: Default::default(),
        peers,
        pace,
        stall: StallDetector::new(1 + threads, clock::now()),
        stop: process.stop.clone(),
        stopping_peers: StoppingPeers::default(),
        backup_permits: Arc::new(Semaphore::new(budget.transfers(BACKUP_STREAMS_MAX))),
        has_memory_limit: budget.limit.is_some(),
        site: config.site.clone(),
        check_write: etcd::check_native_write,
        store_reads: StoreReads::new("store-read"),
        serving_since: tokio::time::Instant::now(),
        restore: tokio::sync::RwLock::new(0),
        etcd_leases,
    })
}

/// Creates the tracer, which records no spans unless the settings name a collector.
fn tracer(
    config: &NodeConfig,
    process: &Process,
    registration: Option<&Registration>,
) -> Result<Tracer, RoleError> {
    let counts = traces::Counts::default();
    process.admin.register(|registry| counts.register(registry));
    let name = registration.map_or("", |registration| registration.name.as_str());
    let attributes = [
        ("service.name", "understudy-node"),
        ("service.instance.id", name),
        ("service.version", env!("CARGO_PKG_VERSION")),
    ];
    let settings = &config.tracing;
    let tracer = Tracer::new(&settings.otlp, settings.one_in, &attributes, counts);
    tracer.map_err(|why| RoleError::Config(format!("tracing.otlp: {why}")))
}
