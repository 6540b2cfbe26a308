//! The managers that a process knows: those in its configuration, and those that it has learned of since.
//!
//! Any response from a manager may carry a newer list. The latest list is stored in the data directory, so that after a
//! restart the process finds managers that are not in its configuration. If no manager responds because all of them
//! were replaced, the process queries the nodes that it knows.

use crate::channels::Channels;
use crate::identity::ServerId;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::time::timeout;
use understudy_proto::ClusterId;
use understudy_proto::limits::KNOWN_NODES_MAX;
use understudy_proto::v1::replica_client::ReplicaClient;
use understudy_proto::v1::{ControlRequest, ManagerAddress, ManagerList, ManagersVersion};

const FILE: &str = "MANAGERS";
/// The timeout for querying a node for its managers.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The known managers of a process. Clones share the state.
#[derive(Clone, Debug)]
pub struct KnownManagers {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    configured: Vec<String>,
    dir: PathBuf,
    /// The learned managers, by cluster. Only an agent can have processes of several clusters.
    learned: RwLock<BTreeMap<ClusterId, ClusterManagers>>,
    /// Incremented on every change of the managers.
    generation: AtomicU64,
    /// Held while the file is written.
    writing: Mutex<()>,
}

/// The newest list of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ClusterManagers {
    /// (0, 0) for a list from the file or from an older manager, so that any other list is newer.
    version: (u64, u64),
    managers: BTreeMap<u64, String>,
    nodes: Vec<String>,
}

/// One cluster in the file.
#[derive(Serialize, Deserialize)]
struct StoredCluster {
    cluster: ClusterId,
    managers: BTreeMap<String, String>,
    nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct StoredClusters {
    clusters: Vec<StoredCluster>,
}

impl KnownManagers {
    /// Loads the stored list. An unreadable file is treated as empty. If no manager is configured, the stored list is
    /// ignored too.
    pub fn open(configured: &[String], dir: &Path) -> KnownManagers {
        let mut learned = read(dir).unwrap_or_else(|error| {
            let file = dir.join(FILE).display().to_string();
            tracing::warn!(file, %error, "cannot read the stored list of managers; using the configured managers");
            BTreeMap::new()
        });
        if configured.is_empty() {
            learned.clear();
        }
        KnownManagers {
            inner: Arc::new(Inner {
                configured: configured.to_vec(),
                dir: dir.to_path_buf(),
                learned: RwLock::new(learned),
                generation: AtomicU64::new(0),
                writing: Mutex::default(),
            }),
        }
    }

    /// Returns the addresses to try: the learned managers first, then the configured ones.
    pub fn addresses(&self) -> Vec<String> {
        let learned = self.inner.learned.read();
        let learned = learned
            .values()
            .flat_map(|learned| learned.managers.values());
        let mut unique: Vec<String> = Vec::new();
        for address in learned.chain(&self.inner.configured) {
            if !unique.contains(address) {
                unique.push(address.clone());
            }
        }
        unique
    }

    /// Whether the operator configured this address. A learned address may belong to another process by now.
    pub fn is_configured(&self, address: &str) -> bool {
        self.inner.configured.iter().any(|named| named == address)
    }

    /// Returns the addresses of a cluster's managers, by id.
    pub fn managers_of(&self, cluster: ClusterId) -> BTreeMap<u64, String> {
        let learned = self.inner.learned.read();
        learned
            .get(&cluster)
            .map_or_else(BTreeMap::new, |learned| learned.managers.clone())
    }

    pub fn address(&self, cluster: ClusterId, manager: u64) -> Option<String> {
        let learned = self.inner.learned.read();
        learned.get(&cluster)?.managers.get(&manager).cloned()
    }

    /// Returns the id of the cluster's manager at a configured address. Returns `None` for other addresses, which may
    /// have been reused.
    pub fn manager_at(&self, cluster: ClusterId, address: &str) -> Option<u64> {
        if !self.is_configured(address) {
            return None;
        }
        let managers = self.managers_of(cluster).into_iter();
        let mut matching = managers.filter(|(_, known)| known == address);
        matching.next().map(|(id, _)| id)
    }

    /// The cluster that has a manager at this address, if exactly one is known to.
    pub fn cluster_at(&self, address: &str) -> Option<ClusterId> {
        let learned = self.inner.learned.read();
        let has_address = |known: &ClusterManagers| known.managers.values().any(|at| at == address);
        let mut clusters = learned.iter().filter(|(_, known)| has_address(known));
        let (cluster, _) = clusters.next()?;
        clusters.next().is_none().then_some(*cluster)
    }

    /// Returns a number that changes whenever the managers change.
    pub fn generation(&self) -> u64 {
        self.inner.generation.load(SeqCst)
    }

    /// Returns the version to send in a request, so that the response includes a list only if it is newer.
    pub fn version(&self, cluster: Option<ClusterId>) -> ManagersVersion {
        let learned = self.inner.learned.read();
        let known = cluster.and_then(|cluster| learned.get(&cluster));
        let (term, index) = known.map_or((0, 0), |learned| learned.version);
        ManagersVersion { term, index }
    }

    /// Returns the list for another process, if it is newer than that process's version.
    pub fn newer_than(&self, cluster: ClusterId, theirs: ManagersVersion) -> Option<ManagerList> {
        let learned = self.inner.learned.read();
        let learned = learned.get(&cluster)?;
        let newer = learned.version > (theirs.term, theirs.index);
        newer.then(|| ManagerList {
            cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
            version: Some(ManagersVersion {
                term: learned.version.0,
                index: learned.version.1,
            }),
            managers: learned
                .managers
                .iter()
                .map(|(id, address)| ManagerAddress {
                    id: *id,
                    address: address.clone(),
                })
                .collect(),
            nodes: learned.nodes.clone(),
        })
    }

    /// Applies a list from a response unless it is older, and returns whether the managers changed. If `only` is set,
    /// lists of other clusters are ignored.
    pub fn update(&self, list: ManagerList, only: Option<ClusterId>) -> bool {
        let Some(cluster) = ClusterId::from_slice(&list.cluster_id) else {
            return false;
        };
        let managers = list.managers.into_iter();
        let managers: BTreeMap<u64, String> = managers.map(|m| (m.id, m.address)).collect();
        if managers.is_empty() || only.is_some_and(|only| only != cluster) {
            return false;
        }
        let version = list.version.unwrap_or_default();
        self.modify(cluster, |learned| {
            let version = (version.term, version.index);
            if version < learned.version {
                return;
            }
            // An equal version has the same managers, but the nodes can change without a new version.
            learned.version = version;
            learned.managers = managers;
            if !list.nodes.is_empty() {
                learned.nodes = list.nodes;
            }
        })
    }

    /// Sets the nodes to query when no manager responds.
    pub fn set_nodes(&self, cluster: ClusterId, mut nodes: Vec<String>) {
        nodes.truncate(KNOWN_NODES_MAX);
        self.modify(cluster, |learned| learned.nodes = nodes);
    }

    fn modify(&self, cluster: ClusterId, modify: impl FnOnce(&mut ClusterManagers)) -> bool {
        let mut all = self.inner.learned.write();
        let old = all.get(&cluster).cloned().unwrap_or_default();
        let mut new = old.clone();
        modify(&mut new);
        let changed = new.managers != old.managers;
        let needs_persist = changed || new.nodes != old.nodes;
        all.insert(cluster, new);
        drop(all);
        if changed {
            self.inner.generation.fetch_add(1, SeqCst);
        }
        if needs_persist {
            self.persist();
        }
        changed
    }

    /// Whether any node is known that can be queried if all managers were replaced.
    pub fn knows_nodes(&self) -> bool {
        let learned = self.inner.learned.read();
        learned.values().any(|learned| !learned.nodes.is_empty())
    }

    /// Queries the known nodes for their managers. Returns true if the managers changed.
    pub async fn query_nodes(&self, channels: &Channels, only: Option<ClusterId>) -> bool {
        let targets: Vec<(ClusterId, String)> = {
            let learned = self.inner.learned.read();
            let learned = learned.iter();
            let relevant = learned.filter(|(cluster, _)| only.is_none_or(|only| only == **cluster));
            relevant
                .flat_map(|(cluster, learned)| {
                    learned.nodes.iter().map(|node| (*cluster, node.clone()))
                })
                .collect()
        };
        let remaining = targets.into_iter();
        let mut responses: FuturesUnordered<_> = remaining
            .map(|(cluster, node)| self.query_node(channels, cluster, node))
            .collect();
        let mut changed = false;
        while let Some(list) = responses.next().await {
            changed |= list.is_some_and(|list| self.update(list, only));
        }
        changed
    }

    async fn query_node(
        &self,
        channels: &Channels,
        cluster: ClusterId,
        node: String,
    ) -> Option<ManagerList> {
        let mut client =
            ReplicaClient::new(channels.get(&node, ServerId::any_member(cluster)).ok()?);
        let request = ControlRequest {
            cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
            managers: Some(self.version(Some(cluster))),
            ..ControlRequest::default()
        };
        let response = timeout(NODE_TIMEOUT, client.managers(request)).await.ok()?;
        response.ok()?.into_inner().managers
    }

    /// Writes the file on a blocking thread, so that serving threads do not wait for the disk.
    fn persist(&self) {
        let inner = self.inner.clone();
        tokio::task::spawn_blocking(move || {
            let _writing = inner.writing.lock();
            let learned = inner.learned.read().clone();
            if let Err(error) = write(&inner.dir, &learned) {
                tracing::warn!(%error, "cannot store the list of managers in the data directory");
            }
        });
    }
}

fn read(dir: &Path) -> io::Result<BTreeMap<ClusterId, ClusterManagers>> {
    let text = match fs::read_to_string(dir.join(FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(error),
    };
    let file: StoredClusters = toml::from_str(&text).map_err(io::Error::other)?;
    let learned = file.clusters.into_iter().map(|stored| {
        let managers = stored.managers.into_iter();
        let managers = managers.filter_map(|(id, address)| Some((id.parse().ok()?, address)));
        let learned = ClusterManagers {
            version: (0, 0),
            managers: managers.collect(),
            nodes: stored.nodes,
        };
        (stored.cluster, learned)
    });
    Ok(learned.collect())
}

/// Writes a temporary file and renames it, so that a crash leaves either the old or the new file.
fn write(dir: &Path, learned: &BTreeMap<ClusterId, ClusterManagers>) -> io::Result<()> {
    let clusters = learned.iter().map(|(cluster, learned)| StoredCluster {
        cluster: *cluster,
        managers: learned
            .managers
            .iter()
            .map(|(id, address)| (id.to_string(), address.clone()))
            .collect(),
        nodes: learned.nodes.clone(),
    });
    let file = StoredClusters {
        clusters: clusters.collect(),
    };
    let text = toml::to_string(&file).map_err(io::Error::other)?;
    let temporary = dir.join(format!("{FILE}.new"));
    let mut file = File::create(&temporary)?;
    file.write_all(b"# The managers that were heard of last, asked beside the configured ones. Written by understudy.\n")?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn list(index: u64, managers: &[(u64, &str)]) -> ManagerList {
        let managers = managers.iter().map(|(id, address)| ManagerAddress {
            id: *id,
            address: address.to_string(),
        });
        ManagerList {
            cluster_id: Bytes::copy_from_slice(&CLUSTER.to_bytes()),
            version: Some(ManagersVersion { term: 1, index }),
            managers: managers.collect(),
            nodes: vec!["n:1".to_string()],
        }
    }

    async fn written(dir: &Path, address: &str) {
        while !fs::read_to_string(dir.join(FILE)).is_ok_and(|text| text.contains(address)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn the_newest_list_survives_a_restart_and_configured_managers_stay() {
        let dir = tempfile::tempdir().unwrap();
        let configured = ["a:1".to_string(), "z:1".to_string()];
        let known = KnownManagers::open(&configured, dir.path());
        assert_eq!(known.addresses(), configured);
        assert!(known.update(list(5, &[(1, "a:1"), (2, "b:1")]), None));
        assert_eq!(known.addresses(), ["a:1", "b:1", "z:1"]);
        assert!(!known.update(list(4, &[(1, "a:1")]), None), "an older one");
        assert!(!known.update(list(9, &[(1, "x:1")]), Some(ClusterId(8))));
        assert!(
            known.update(list(6, &[(2, "b:2")]), Some(CLUSTER)),
            "it moved"
        );
        assert_eq!(known.address(CLUSTER, 2).unwrap(), "b:2");
        assert_eq!(
            known.newer_than(CLUSTER, known.version(Some(CLUSTER))),
            None
        );
        written(dir.path(), "b:2").await;

        let again = KnownManagers::open(&configured, dir.path());
        assert_eq!(again.addresses(), ["b:2", "a:1", "z:1"]);
        // The stored list is older than any list from a manager.
        assert!(again.update(list(1, &[(3, "c:1")]), Some(CLUSTER)));
        assert_eq!(
            again.managers_of(CLUSTER),
            BTreeMap::from([(3, "c:1".to_string())])
        );
    }

    #[tokio::test]
    async fn a_corrupt_file_is_treated_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "clusters = 3").unwrap();
        let known = KnownManagers::open(&["a:1".to_string()], dir.path());
        assert_eq!(known.addresses(), ["a:1"]);
    }
}
