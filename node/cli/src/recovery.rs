//! Recovery from the loss of a majority of the managers. It reads one manager's data directory, which may be empty, and the inventories of
//! all nodes, then rewrites that directory so that a single manager can continue. Nothing changes before
//! [`Recovery::fence`].
//!
//! `understudy_protocol::tables::recovery` computes the new tables, and `raft` stores them.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use understudy_managers::raft::{LostManager, ManagerNode};
use understudy_proto::v1::replica_client::ReplicaClient;
use understudy_proto::v1::{ControlRequest, ManagersVersion};
use understudy_proto::{ClusterId, NodeId};
use understudy_protocol::tables::recovery::{
    Inventory, Overrides, Recovered, TablesSource, check_not_rolled_back, recover_with,
};
use understudy_protocol::tables::{NodeState, Tables};
use understudy_runtime::channels::Channels;
use understudy_runtime::clock;
use understudy_runtime::connector::Connector;
use understudy_runtime::data_dir::{DataDir, Role, replacement};
use understudy_runtime::identity::ServerId;
use understudy_runtime::process::RoleError;
use understudy_server::data_node::inventory::{InventorySource, load_tables};
use understudy_server::data_node::recovery_fence::RecoveryFence;
use understudy_server::data_node::services::inventory;
use understudy_store::storage::{Database, Options};
use understudy_wire::manager_calls::MANAGER_BINDINGS;

pub use understudy_protocol::tables::recovery::{
    NodeResponse, RecoveryAction, RecoveryReport, ReplicaFound,
};

/// How long a node may take to read the ends of its logs and to send its tables.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node may take to return its list of managers, which it has in memory.
const MANAGER_LIST_TIMEOUT: Duration = Duration::from_secs(2);

const FROM_NODES: &str =
    "if no manager's directory is left, name an empty directory, and a node with --nodes";

/// The operator's input to a recovery.
#[derive(Clone, Debug, Default)]
pub struct RecoveryOptions {
    /// The data directory of the stopped manager whose tables are the starting point.
    pub data_dir: PathBuf,
    /// The new manager's id. `None` takes the next unused id.
    pub id: Option<u64>,
    /// The new manager's addresses. `None` keeps those of the old manager.
    pub internal: Option<String>,
    pub public: Option<String>,
    /// The internal addresses of nodes in addition to those in the tables.
    pub nodes: Vec<String>,
    /// The data directories of stopped nodes.
    pub node_dirs: Vec<PathBuf>,
    /// The tables to use instead of the newest ones: `directory`, or a node's name or id.
    pub tables_from: Option<String>,
    /// True if the recovery is forced even if all known stores respond.
    pub force: bool,
    /// The connector for calls to nodes and managers.
    pub connector: Connector,
}

/// A planned recovery: everything that was found, and the resulting tables.
#[derive(Debug)]
pub struct Recovery {
    dir: DataDir,
    lost: LostManager,
    tables: Tables,
    pub cluster: ClusterId,
    pub report: RecoveryReport,
    /// The id of the new manager, which is the only member of the new group.
    pub id: u64,
    pub node: ManagerNode,
    /// The managers of the old group that are running, and so are not lost.
    pub running: Vec<(u64, String)>,
    /// The addresses that returned no inventory, each with the error.
    pub unreachable: Vec<(String, String)>,
    /// The nodes whose version cannot be fenced.
    pub outdated: Vec<NodeId>,
    /// The namespaces whose growth the recovery cancels.
    pub growing: Vec<String>,
    /// The namespaces whose unfinished restore the recovery cancels.
    pub restoring: Vec<String>,
}

impl Recovery {
    /// Reads the directory, queries all nodes and managers, and computes the new tables. Changes nothing.
    pub async fn plan(options: &RecoveryOptions) -> Result<Recovery, RoleError> {
        let names_nodes = !options.nodes.is_empty() || !options.node_dirs.is_empty();
        let with_hint = |error| match error {
            RoleError::DirUnusable(why) => RoleError::DirUnusable(format!("{why}; {FROM_NODES}")),
            error => error,
        };
        let dir = match options.data_dir.is_dir()
            && (names_nodes || options.data_dir.join("CLUSTER").exists())
        {
            true => DataDir::open(&options.data_dir, Role::Manager)?,
            false => open(&options.data_dir, Role::Manager).map_err(with_hint)?,
        };
        let lost = match dir.identity().id {
            Some(old) => LostManager::read(dir.path(), old)
                .await
                .map_err(|error| with_hint(unusable(dir.path(), &error.to_string())))?,
            None if names_nodes => LostManager::without_directory(cluster_of_nodes(options).await?),
            None => {
                return Err(with_hint(unusable(
                    dir.path(),
                    "its manager never belonged to a cluster",
                )));
            }
        };
        Recovery::compute(dir, lost, options, None).await
    }

    /// Makes the nodes refuse the old managers for good, and computes the tables again from what the nodes have then.
    pub async fn fence(self, options: &RecoveryOptions) -> Result<Recovery, RoleError> {
        let number = self.tables.version().recovery;
        Recovery::compute(self.dir, self.lost, options, Some(number)).await
    }

    async fn compute(
        dir: DataDir,
        mut lost: LostManager,
        options: &RecoveryOptions,
        fence: Option<u64>,
    ) -> Result<Recovery, RoleError> {
        let cluster = lost.tables.cluster();
        let cluster = cluster.ok_or_else(|| {
            unusable(
                dir.path(),
                "its tables are of a cluster that was never founded",
            )
        })?;
        let (mut inventories, unreachable) =
            fetch_inventories(&lost.tables, cluster, options, fence.unwrap_or(0)).await;
        for path in &options.node_dirs {
            inventories.push(read_node(path, fence.unwrap_or(0))?);
        }
        let source = options.tables_from.as_deref();
        let overrides = Overrides {
            source: source
                .map(|it| tables_source(it, &inventories))
                .transpose()?,
            force: options.force,
        };
        let now_ms = clock::unix_ms();
        let number = fence.unwrap_or_else(|| lost.tables.next_recovery(&inventories, now_ms));
        let Recovered { tables, report } = recover_with(
            lost.tables.clone(),
            &inventories,
            MANAGER_BINDINGS,
            (number, now_ms),
            overrides,
        )
        .map_err(RoleError::Failed)?;
        if lost.id == 0 && report.newer.is_none() {
            return Err(RoleError::Failed(
                "the directory is empty, and no node's tables are used".to_string(),
            ));
        }
        if source.is_none() {
            check_not_rolled_back(&lost.tables, &lost.terms, &inventories)
                .map_err(RoleError::Failed)?;
        }
        for tables in inventories.iter().flat_map(|it| &it.tables) {
            lost.on_leader_seen(tables.led.term);
        }
        let is_source = |it: &&Inventory| it.node == report.newer.map(|(node, _)| node);
        let adopted = inventories.iter().filter(is_source);
        let mut namespaces = match report.newer {
            Some(_) => Vec::from_iter(
                adopted
                    .flat_map(|it| &it.tables)
                    .flat_map(|it| &it.namespaces),
            ),
            None => Vec::from_iter(lost.tables.namespaces()),
        };
        namespaces.retain(|it| it.growth.is_some());
        let growing = namespaces.iter().map(|it| it.name.clone()).collect();
        let restoring = lost.tables.pending_restores();
        let restoring = restoring.map(|it| it.reservation.namespace.name.clone());
        let restoring = restoring
            .filter(|it| {
                tables.pending_restore(it).is_none() && tables.namespace_by_name(it).is_none()
            })
            .collect();
        let id = new_id(options.id, &lost, &inventories)?;
        let previous = lost.managers.get(&lost.id).cloned().unwrap_or_default();
        let known = managers_known_to_nodes(&report, cluster, &options.connector).await;
        Ok(Recovery {
            running: lost.find_running(known, &options.connector).await,
            node: ManagerNode {
                internal_address: options
                    .internal
                    .clone()
                    .unwrap_or(previous.internal_address),
                public_address: options.public.clone().unwrap_or(previous.public_address),
            },
            dir,
            lost,
            tables,
            cluster,
            report,
            id,
            unreachable,
            growing,
            restoring,
            outdated: inventories
                .iter()
                .filter(|it| it.fence.is_none())
                .filter_map(|it| it.node)
                .collect(),
        })
    }

    /// Returns the number of entries at the end of the log that may never have been committed. They are dropped unless
    /// a node has seen them.
    pub fn uncommitted(&self) -> u64 {
        self.lost.uncommitted
    }

    /// Whether no manager's directory has survived, so that the naming service's entries are lost.
    pub fn is_from_nodes(&self) -> bool {
        self.lost.id == 0
    }

    /// Returns the addresses at which managers without a configured id look for their group, if the new manager has none of them.
    pub fn missed_addresses(&self) -> Option<String> {
        let listed = std::fs::read_to_string(
            self.dir
                .path()
                .join(understudy_managers::manager::INITIAL_MANAGERS_FILE),
        )
        .ok()?;
        let addresses: Vec<&str> = listed.lines().collect();
        (!addresses.is_empty() && !addresses.contains(&self.node.internal_address.as_str()))
            .then(|| addresses.join(", "))
    }

    /// Returns the nodes that did not respond. The operator has to confirm that their processes are stopped.
    pub fn missing(&self) -> BTreeSet<u64> {
        let nodes = self.report.nodes.iter();
        let missing = nodes.filter(|node| node.response == NodeResponse::No);
        missing.map(|node| node.node.0).collect()
    }

    /// Replaces the directory's contents, and returns the path at which the old contents are kept.
    pub async fn apply(self) -> Result<PathBuf, RoleError> {
        let path = self.dir.path().to_path_buf();
        let written = self.write(&path).await;
        written.map_err(|error| {
            let path = path.display();
            RoleError::Failed(format!(
                "{path}: the new contents cannot be written: {error}"
            ))
        })
    }

    async fn write(&self, path: &Path) -> io::Result<PathBuf> {
        let staging = replacement::begin(path)?;
        let lost = &self.lost;
        lost.write_new(&staging, self.id, &self.node, &self.tables)
            .await?;
        self.dir.write_for(self.id, self.cluster, &staging)?;
        replacement::commit(path)
    }
}

/// Returns the cluster to which the named nodes belong.
async fn cluster_of_nodes(options: &RecoveryOptions) -> Result<ClusterId, RoleError> {
    let (channels, mut clusters, mut errors) = (
        Channels::new(options.connector.clone()),
        BTreeSet::new(),
        Vec::new(),
    );
    for path in &options.node_dirs {
        clusters.extend(open(path, Role::Node)?.identity().cluster);
    }
    for address in &options.nodes {
        let channel = channels
            .get(address, ServerId::default())
            .map_err(RoleError::Config)?;
        match inventory::fetch(channel, None, 0, INVENTORY_TIMEOUT).await {
            Ok(inventory) => clusters.extend(inventory.cluster),
            Err(why) => errors.push(format!("; {address}: {why}")),
        }
    }
    match Vec::from_iter(clusters)[..] {
        [cluster] => Ok(cluster),
        [] => Err(RoleError::Failed(format!(
            "no node reports its cluster; the nodes have to run this version{}",
            errors.concat()
        ))),
        _ => Err(RoleError::Config(
            "the named nodes belong to different clusters".to_string(),
        )),
    }
}

fn tables_source(text: &str, inventories: &[Inventory]) -> Result<TablesSource, RoleError> {
    if text == "directory" {
        return Ok(TablesSource::Directory);
    }
    let named = inventories.iter().find_map(|inventory| {
        let mut nodes = inventory.tables.as_ref()?.nodes.iter();
        (inventory.node).filter(|id| nodes.any(|node| node.id == *id && node.name == text))
    });
    let node = text.parse().ok().map(NodeId).or(named);
    node.map(TablesSource::Node).ok_or_else(|| {
        RoleError::Config(format!(
            "--tables-from takes 'directory' or a node that responds, and {text:?} is neither"
        ))
    })
}

/// Opens an existing data directory.
fn open(path: &Path, role: Role) -> Result<DataDir, RoleError> {
    if !path.join("CLUSTER").exists() && !replacement::is_complete(path) {
        return Err(unusable(
            path,
            &format!("it is not the data directory of a {role}"),
        ));
    }
    DataDir::open(path, role)
}

fn unusable(path: &Path, why: &str) -> RoleError {
    RoleError::DirUnusable(format!("{}: {why}", path.display()))
}

/// Fetches the inventories of the nodes in the tables and in the options, and then of any further nodes that those
/// nodes' tables list.
async fn fetch_inventories(
    tables: &Tables,
    cluster: ClusterId,
    options: &RecoveryOptions,
    fence: u64,
) -> (Vec<Inventory>, Vec<(String, String)>) {
    let channels = Channels::new(options.connector.clone());
    let listed = tables
        .nodes()
        .filter(|node| node.state != NodeState::Removed);
    let listed = listed.map(|node| node.internal.inside.clone());
    let mut next: BTreeSet<String> = listed.chain(options.nodes.iter().cloned()).collect();
    let mut queried = BTreeSet::new();
    let mut inventories: BTreeMap<(Option<NodeId>, _), Inventory> = BTreeMap::new();
    let mut unreachable = Vec::new();
    while !next.is_empty() {
        let channels = &channels;
        let calls = next.iter().map(|address| async move {
            let channel = channels.get(address, ServerId::any_member(cluster));
            let response = match channel {
                Ok(channel) => inventory::fetch(channel, cluster, fence, INVENTORY_TIMEOUT).await,
                Err(why) => Err(why),
            };
            (address.clone(), response)
        });
        let responses = futures::future::join_all(calls).await;
        queried.append(&mut next);
        for (address, response) in responses {
            match response {
                Ok(inventory) => {
                    let known = inventory.tables.iter().flat_map(|tables| &tables.nodes);
                    let known = known.filter(|node| node.state != NodeState::Removed);
                    next.extend(known.map(|node| node.internal.inside.clone()));
                    inventories.insert((inventory.node, inventory.store), inventory);
                }
                Err(why) => unreachable.push((address, why)),
            }
        }
        next.retain(|address| !queried.contains(address));
    }
    (inventories.into_values().collect(), unreachable)
}

/// Returns the managers that the running nodes last knew, by id and internal address.
async fn managers_known_to_nodes(
    report: &RecoveryReport,
    cluster: ClusterId,
    connector: &Connector,
) -> BTreeSet<(u64, String)> {
    let channels = Channels::new(connector.clone());
    let running = report.nodes.iter();
    let running = running.filter(|node| node.response == NodeResponse::Running);
    let calls = running.map(|node| {
        let channel = channels.get(&node.address, ServerId::node(cluster, node.node));
        async move {
            let request = ControlRequest {
                cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
                managers: Some(ManagersVersion::default()),
                ..ControlRequest::default()
            };
            let mut client = ReplicaClient::new(channel.ok()?);
            let response =
                tokio::time::timeout(MANAGER_LIST_TIMEOUT, client.managers(request)).await;
            response.ok()?.ok()?.into_inner().managers
        }
    });
    let lists = futures::future::join_all(calls).await;
    let managers = lists.into_iter().flatten().flat_map(|list| list.managers);
    managers
        .map(|manager| (manager.id, manager.address))
        .collect()
}

/// Reads the inventory of a stopped node from its data directory.
fn read_node(path: &Path, fence: u64) -> Result<Inventory, RoleError> {
    let dir = open(path, Role::Node)?;
    let identity = dir.identity();
    let store = identity.store.filter(|_| identity.to_set_aside.is_none());
    let store =
        store.ok_or_else(|| unusable(path, "its store was damaged: start the node once"))?;
    let database = Database::open(path, &Options::default());
    let database = database.map_err(|error| unusable(path, &error.to_string()))?;
    let source = InventorySource {
        cluster: identity.cluster,
        node: identity.id.map(NodeId),
        store,
        database: Arc::new(database),
        registration: None,
        process: None,
        directory: None,
        saved_tables: load_tables(path),
        fence: Arc::new(
            RecoveryFence::open(path).map_err(|error| unusable(path, &error.to_string()))?,
        ),
    };
    let read = source.inventory(fence);
    read.map_err(|error| unusable(path, &error.to_string()))
}

/// Chooses the new manager's id. Ids are never reused.
fn new_id(
    requested: Option<u64>,
    lost: &LostManager,
    inventories: &[Inventory],
) -> Result<u64, RoleError> {
    let reported = inventories
        .iter()
        .filter_map(|inventory| inventory.tables.as_ref());
    let reported = reported.flat_map(|tables| tables.managers.iter().copied());
    let used: BTreeSet<u64> = lost.ever.iter().copied().chain(reported).collect();
    let next = used.last().copied().unwrap_or(0) + 1;
    match requested {
        None => Ok(next),
        Some(id) if id > 0 && !used.contains(&id) => Ok(id),
        Some(id) => Err(RoleError::Config(format!(
            "{id} was a manager's id, and ids are never used again: choose {next} or a higher one"
        ))),
    }
}
