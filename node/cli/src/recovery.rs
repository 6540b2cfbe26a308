//! The way back when a majority of the managers is lost: one manager's folder and all nodes are asked what they have, and the
//! folder gets new contents with which one manager goes on. Nothing changes before [`Recovery::carry_out`].
//!
//! What the new tables are is decided by `understudy_protocol::tables::recovery`; how they are stored, by `raft`.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use understudy_managers::raft::{LostManager, ManagerNode};
use understudy_ports::channels::Channels;
use understudy_ports::clock;
use understudy_ports::connector::Connector;
use understudy_ports::data_folder::{DataFolder, Role, replacement};
use understudy_ports::identity::ServerId;
use understudy_ports::process::RoleError;
use understudy_ports::wire::manager_calls::MANAGER_BINDINGS;
use understudy_proto::v1::replica_client::ReplicaClient;
use understudy_proto::v1::{ControlRequest, ManagersVersion};
use understudy_proto::{ClusterId, NodeId};
use understudy_protocol::tables::recovery::{Inventory, Recovered, recover};
use understudy_protocol::tables::{NodeState, Tables};
use understudy_server::data_node::inventory::{Holder, remembered};
use understudy_server::data_node::services::inventory;
use understudy_store::storage::{Database, Options};

pub use understudy_protocol::tables::recovery::{
    CopyFound, NodeResponse, RecoveryAction, RecoveryReport,
};

/// How long a node may take to read the ends of its logs and to send its tables.
const NODE_LIMIT: Duration = Duration::from_secs(20);
/// For what it has in memory.
const HEARD_LIMIT: Duration = Duration::from_secs(2);

/// What a person says.
#[derive(Clone, Debug, Default)]
pub struct RecoveryOptions {
    /// Of the manager whose tables are gone on with; its process is stopped.
    pub data_dir: PathBuf,
    /// The new manager's; `None`: the next one that was never given.
    pub id: Option<u64>,
    /// `None`: where the folder's manager was reached.
    pub internal: Option<String>,
    pub public: Option<String>,
    /// Internal addresses of nodes beside those that the tables name.
    pub nodes: Vec<String>,
    /// Data folders of nodes that are stopped.
    pub node_dirs: Vec<PathBuf>,
    /// How nodes and managers are reached.
    pub connector: Connector,
}

/// Everything that was found, and what would be made of it.
#[derive(Debug)]
pub struct Recovery {
    folder: DataFolder,
    lost: LostManager,
    tables: Tables,
    pub cluster: ClusterId,
    pub report: RecoveryReport,
    /// The new manager, which is the whole group.
    pub id: u64,
    pub node: ManagerNode,
    /// Managers of the old group that run: they are not lost.
    pub running: Vec<(u64, String)>,
    /// Addresses that gave no inventory, and why.
    pub silent: Vec<(String, String)>,
}

impl Recovery {
    /// Reads the folder, and asks everybody.
    pub async fn look(wanted: &RecoveryOptions) -> Result<Recovery, RoleError> {
        let folder = open(&wanted.data_dir, Role::Manager)?;
        let old = folder
            .identity()
            .id
            .ok_or_else(|| unusable(folder.path(), "its manager never belonged to a cluster"))?;
        let lost = LostManager::read(folder.path(), old).await;
        let lost = lost.map_err(|error| unusable(folder.path(), &error.to_string()))?;
        let cluster = lost.tables.cluster();
        let cluster = cluster.ok_or_else(|| {
            unusable(
                folder.path(),
                "its tables are of a cluster that was never founded",
            )
        })?;
        let (mut inventories, silent) = ask_all(&lost.tables, cluster, wanted).await;
        for path in &wanted.node_dirs {
            inventories.push(read_node(path)?);
        }
        let Recovered { tables, report } = recover(
            lost.tables.clone(),
            &inventories,
            MANAGER_BINDINGS,
            clock::unix_ms(),
        )
        .map_err(RoleError::Failed)?;
        let id = new_id(wanted.id, &lost, &inventories)?;
        let was = lost.managers.get(&old).cloned().unwrap_or_default();
        let heard = heard_of(&report, cluster, &wanted.connector).await;
        Ok(Recovery {
            running: lost.that_run(heard, &wanted.connector).await,
            node: ManagerNode {
                internal_address: wanted.internal.clone().unwrap_or(was.internal_address),
                public_address: wanted.public.clone().unwrap_or(was.public_address),
            },
            folder,
            lost,
            tables,
            cluster,
            report,
            id,
            silent,
        })
    }

    /// Entries at the end of the folder's log that may never have counted. They are left out, unless a node has followed them.
    pub fn uncommitted(&self) -> u64 {
        self.lost.uncommitted
    }

    /// Nodes that did not answer: a person has to say that their processes do not run.
    pub fn missing(&self) -> BTreeSet<u64> {
        let nodes = self.report.nodes.iter();
        let missing = nodes.filter(|node| node.answered == NodeResponse::No);
        missing.map(|node| node.node.0).collect()
    }

    /// Gives the folder its new contents, and tells where the old ones are kept.
    pub async fn carry_out(self) -> Result<PathBuf, RoleError> {
        let path = self.folder.path().to_path_buf();
        let written = self.write(&path).await;
        written.map_err(|error| {
            let path = path.display();
            RoleError::Failed(format!(
                "{path}: the new contents cannot be written: {error}"
            ))
        })
    }

    async fn write(&self, path: &Path) -> io::Result<PathBuf> {
        let place = replacement::begin(path)?;
        let lost = &self.lost;
        lost.write_new(&place, self.id, &self.node, &self.tables)
            .await?;
        self.folder.write_for(self.id, self.cluster, &place)?;
        replacement::carry_out(path)
    }
}

/// A folder that is there already.
fn open(path: &Path, role: Role) -> Result<DataFolder, RoleError> {
    if !path.join("CLUSTER").exists() && !replacement::is_complete(path) {
        return Err(unusable(path, &format!("it is no data folder of a {role}")));
    }
    DataFolder::open(path, role)
}

fn unusable(path: &Path, why: &str) -> RoleError {
    RoleError::FolderUnusable(format!("{}: {why}", path.display()))
}

/// Asks the nodes of the tables and of the list, then those that the tables of those name.
async fn ask_all(
    tables: &Tables,
    cluster: ClusterId,
    wanted: &RecoveryOptions,
) -> (Vec<Inventory>, Vec<(String, String)>) {
    let channels = Channels::new(wanted.connector.clone());
    let of_tables = tables
        .nodes()
        .filter(|node| node.state != NodeState::Removed);
    let of_tables = of_tables.map(|node| node.internal.inside.clone());
    let mut next: BTreeSet<String> = of_tables.chain(wanted.nodes.iter().cloned()).collect();
    let mut asked = BTreeSet::new();
    let mut found: BTreeMap<(Option<NodeId>, _), Inventory> = BTreeMap::new();
    let mut silent = Vec::new();
    while !next.is_empty() {
        let channels = &channels;
        let asking = next.iter().map(|address| async move {
            let channel = channels.get(address, ServerId::any_member(cluster));
            let answer = match channel {
                Ok(channel) => inventory::ask(channel, cluster, NODE_LIMIT).await,
                Err(why) => Err(why),
            };
            (address.clone(), answer)
        });
        let answers = futures::future::join_all(asking).await;
        asked.append(&mut next);
        for (address, answer) in answers {
            match answer {
                Ok(inventory) => {
                    let known = inventory.tables.iter().flat_map(|tables| &tables.nodes);
                    let known = known.filter(|node| node.state != NodeState::Removed);
                    next.extend(known.map(|node| node.internal.inside.clone()));
                    found.insert((inventory.node, inventory.store), inventory);
                }
                Err(why) => silent.push((address, why)),
            }
        }
        next.retain(|address| !asked.contains(address));
    }
    (found.into_values().collect(), silent)
}

/// The managers of which the nodes that run heard last, by id and internal address.
async fn heard_of(
    report: &RecoveryReport,
    cluster: ClusterId,
    connector: &Connector,
) -> BTreeSet<(u64, String)> {
    let channels = Channels::new(connector.clone());
    let running = report.nodes.iter();
    let running = running.filter(|node| node.answered == NodeResponse::Runs);
    let asking = running.map(|node| {
        let channel = channels.get(&node.address, ServerId::node(cluster, node.node));
        async move {
            let request = ControlRequest {
                cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
                managers: Some(ManagersVersion::default()),
                ..ControlRequest::default()
            };
            let mut client = ReplicaClient::new(channel.ok()?);
            let answer = tokio::time::timeout(HEARD_LIMIT, client.managers(request)).await;
            answer.ok()?.ok()?.into_inner().managers
        }
    });
    let lists = futures::future::join_all(asking).await;
    let managers = lists.into_iter().flatten().flat_map(|list| list.managers);
    managers.map(|found| (found.id, found.address)).collect()
}

/// What a node that is stopped would tell.
fn read_node(path: &Path) -> Result<Inventory, RoleError> {
    let folder = open(path, Role::Node)?;
    let identity = folder.identity();
    let store = identity.store.filter(|_| identity.to_set_aside.is_none());
    let store =
        store.ok_or_else(|| unusable(path, "its store was damaged: start the node once"))?;
    let database = Database::open(path, &Options::default());
    let database = database.map_err(|error| unusable(path, &error.to_string()))?;
    let holder = Holder {
        cluster: identity.cluster,
        node: identity.id.map(NodeId),
        store,
        database: Arc::new(database),
        registration: None,
        process: None,
        directory: None,
        remembered: remembered(path),
    };
    let read = holder.inventory();
    read.map_err(|error| unusable(path, &error.to_string()))
}

/// Ids are never used again.
fn new_id(
    wanted: Option<u64>,
    lost: &LostManager,
    inventories: &[Inventory],
) -> Result<u64, RoleError> {
    let told = inventories.iter().filter_map(|found| found.tables.as_ref());
    let told = told.flat_map(|tables| tables.managers.iter().copied());
    let used: BTreeSet<u64> = lost.ever.iter().copied().chain(told).collect();
    let next = used.last().copied().unwrap_or(0) + 1;
    match wanted {
        None => Ok(next),
        Some(id) if id > 0 && !used.contains(&id) => Ok(id),
        Some(id) => Err(RoleError::Config(format!(
            "{id} was a manager's id, and ids are never used again: choose {next} or a higher one"
        ))),
    }
}
