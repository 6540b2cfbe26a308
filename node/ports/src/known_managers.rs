//! The managers that a process knows: those that its configuration names, and those that it heard of since.
//!
//! Whatever a manager answers may bring a newer list. The last one is kept in the data folder, so that a process that was
//! away finds managers that its configuration does not name. When no manager answers any more, because all of them were replaced
//! meanwhile, the nodes that it heard of are asked.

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
/// How long a node may take to say which managers it knows.
const NODE_LIMIT: Duration = Duration::from_secs(1);

/// Clones share what is known.
#[derive(Clone, Debug)]
pub struct KnownManagers {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    configured: Vec<String>,
    folder: PathBuf,
    /// Only an agent has processes of several clusters.
    heard: RwLock<BTreeMap<ClusterId, ClusterManagers>>,
    /// Rises with every change of the managers.
    edition: AtomicU64,
    /// Held while the file is written.
    writing: Mutex<()>,
}

/// The newest list of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ClusterManagers {
    /// (0, 0) of what the file or an older manager says: any other list is newer.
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
    /// With what the folder remembers; a file that cannot be read is as good as none. Where none is configured, nobody is to be asked.
    pub fn open(configured: &[String], folder: &Path) -> KnownManagers {
        let mut heard = read(folder).unwrap_or_else(|error| {
            let file = folder.join(FILE).display().to_string();
            tracing::warn!(file, %error, "the managers heard of last are not known; the configured ones are asked");
            BTreeMap::new()
        });
        if configured.is_empty() {
            heard.clear();
        }
        KnownManagers {
            inner: Arc::new(Inner {
                configured: configured.to_vec(),
                folder: folder.to_path_buf(),
                heard: RwLock::new(heard),
                edition: AtomicU64::new(0),
                writing: Mutex::default(),
            }),
        }
    }

    /// Whom to ask: those heard of last, then those of the configuration.
    pub fn addresses(&self) -> Vec<String> {
        let heard = self.inner.heard.read();
        let heard = heard.values().flat_map(|heard| heard.managers.values());
        let mut once: Vec<String> = Vec::new();
        for address in heard.chain(&self.inner.configured) {
            if !once.contains(address) {
                once.push(address.clone());
            }
        }
        once
    }

    /// Whether a person named it; one that was only heard of may be somebody else's by now.
    pub fn is_configured(&self, address: &str) -> bool {
        self.inner.configured.iter().any(|named| named == address)
    }

    /// The managers of a cluster by their ids.
    pub fn of(&self, cluster: ClusterId) -> BTreeMap<u64, String> {
        let heard = self.inner.heard.read();
        heard
            .get(&cluster)
            .map_or_else(BTreeMap::new, |heard| heard.managers.clone())
    }

    pub fn address(&self, cluster: ClusterId, manager: u64) -> Option<String> {
        let heard = self.inner.heard.read();
        heard.get(&cluster)?.managers.get(&manager).cloned()
    }

    /// Which manager of the cluster was heard of where a person says that one is. Elsewhere anybody may be by now.
    pub fn manager_at(&self, cluster: ClusterId, address: &str) -> Option<u64> {
        if !self.is_configured(address) {
            return None;
        }
        let managers = self.of(cluster).into_iter();
        let mut there = managers.filter(|(_, known)| known == address);
        there.next().map(|(id, _)| id)
    }

    /// The cluster that has a manager at this address, if exactly one is known to.
    pub fn cluster_at(&self, address: &str) -> Option<ClusterId> {
        let heard = self.inner.heard.read();
        let is_there = |known: &ClusterManagers| known.managers.values().any(|at| at == address);
        let mut clusters = heard.iter().filter(|(_, known)| is_there(known));
        let (cluster, _) = clusters.next()?;
        clusters.next().is_none().then_some(*cluster)
    }

    /// Another number after every change.
    pub fn edition(&self) -> u64 {
        self.inner.edition.load(SeqCst)
    }

    /// What a request says, so that only a newer list comes back.
    pub fn version(&self, cluster: Option<ClusterId>) -> ManagersVersion {
        let heard = self.inner.heard.read();
        let known = cluster.and_then(|cluster| heard.get(&cluster));
        let (term, index) = known.map_or((0, 0), |heard| heard.version);
        ManagersVersion { term, index }
    }

    /// The list for another process, if it is newer than what that one has.
    pub fn newer_than(&self, cluster: ClusterId, theirs: ManagersVersion) -> Option<ManagerList> {
        let heard = self.inner.heard.read();
        let heard = heard.get(&cluster)?;
        let newer = heard.version > (theirs.term, theirs.index);
        newer.then(|| ManagerList {
            cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
            version: Some(ManagersVersion {
                term: heard.version.0,
                index: heard.version.1,
            }),
            managers: heard
                .managers
                .iter()
                .map(|(id, address)| ManagerAddress {
                    id: *id,
                    address: address.clone(),
                })
                .collect(),
            nodes: heard.nodes.clone(),
        })
    }

    /// Takes what an answer brought, if it is newer. `only`: the caller's cluster; a list of another one is none of its business.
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
        self.change(cluster, |heard| {
            let version = (version.term, version.index);
            if version < heard.version {
                return;
            }
            // Of the same version they are the same; the nodes come and go without a new one.
            heard.version = version;
            heard.managers = managers;
            if !list.nodes.is_empty() {
                heard.nodes = list.nodes;
            }
        })
    }

    /// The nodes that may be asked when no manager answers.
    pub fn set_nodes(&self, cluster: ClusterId, mut nodes: Vec<String>) {
        nodes.truncate(KNOWN_NODES_MAX);
        self.change(cluster, |heard| heard.nodes = nodes);
    }

    fn change(&self, cluster: ClusterId, change: impl FnOnce(&mut ClusterManagers)) -> bool {
        let mut all = self.inner.heard.write();
        let before = all.get(&cluster).cloned().unwrap_or_default();
        let mut after = before.clone();
        change(&mut after);
        let others = after.managers != before.managers;
        let keep = others || after.nodes != before.nodes;
        all.insert(cluster, after);
        drop(all);
        if others {
            self.inner.edition.fetch_add(1, SeqCst);
        }
        if keep {
            self.keep();
        }
        others
    }

    /// Whether anybody is left to ask when all managers are others.
    pub fn knows_nodes(&self) -> bool {
        let heard = self.inner.heard.read();
        heard.values().any(|heard| !heard.nodes.is_empty())
    }

    /// Asks the nodes that were heard of which managers they know. True: there are others now.
    pub async fn ask_nodes(&self, channels: &Channels, only: Option<ClusterId>) -> bool {
        let asked: Vec<(ClusterId, String)> = {
            let heard = self.inner.heard.read();
            let heard = heard.iter();
            let of = heard.filter(|(cluster, _)| only.is_none_or(|only| only == **cluster));
            of.flat_map(|(cluster, heard)| heard.nodes.iter().map(|node| (*cluster, node.clone())))
                .collect()
        };
        let asking = asked.into_iter();
        let mut answers: FuturesUnordered<_> = asking
            .map(|(cluster, node)| self.ask_node(channels, cluster, node))
            .collect();
        let mut others = false;
        while let Some(list) = answers.next().await {
            others |= list.is_some_and(|list| self.update(list, only));
        }
        others
    }

    async fn ask_node(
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
        let answer = timeout(NODE_LIMIT, client.managers(request)).await.ok()?;
        answer.ok()?.into_inner().managers
    }

    /// Off the threads that serve.
    fn keep(&self) {
        let inner = self.inner.clone();
        tokio::task::spawn_blocking(move || {
            let _writing = inner.writing.lock();
            let heard = inner.heard.read().clone();
            if let Err(error) = write(&inner.folder, &heard) {
                tracing::warn!(%error, "the managers are not kept in the data folder");
            }
        });
    }
}

fn read(folder: &Path) -> io::Result<BTreeMap<ClusterId, ClusterManagers>> {
    let text = match fs::read_to_string(folder.join(FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(error),
    };
    let file: StoredClusters = toml::from_str(&text).map_err(io::Error::other)?;
    let heard = file.clusters.into_iter().map(|kept| {
        let managers = kept.managers.into_iter();
        let managers = managers.filter_map(|(id, address)| Some((id.parse().ok()?, address)));
        let heard = ClusterManagers {
            version: (0, 0),
            managers: managers.collect(),
            nodes: kept.nodes,
        };
        (kept.cluster, heard)
    });
    Ok(heard.collect())
}

/// Beside and renamed, so that a crash leaves the old file or the new one.
fn write(folder: &Path, heard: &BTreeMap<ClusterId, ClusterManagers>) -> io::Result<()> {
    let clusters = heard.iter().map(|(cluster, heard)| StoredCluster {
        cluster: *cluster,
        managers: heard
            .managers
            .iter()
            .map(|(id, address)| (id.to_string(), address.clone()))
            .collect(),
        nodes: heard.nodes.clone(),
    });
    let file = StoredClusters {
        clusters: clusters.collect(),
    };
    let text = toml::to_string(&file).map_err(io::Error::other)?;
    let beside = folder.join(format!("{FILE}.new"));
    let mut file = File::create(&beside)?;
    file.write_all(b"# The managers that were heard of last, asked beside the configured ones. Written by understudy.\n")?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&beside, folder.join(FILE))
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

    async fn written(folder: &Path, address: &str) {
        while !fs::read_to_string(folder.join(FILE)).is_ok_and(|text| text.contains(address)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn the_newest_list_holds_also_after_a_restart_and_the_configured_ones_stay() {
        let folder = tempfile::tempdir().unwrap();
        let configured = ["a:1".to_string(), "z:1".to_string()];
        let known = KnownManagers::open(&configured, folder.path());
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
        written(folder.path(), "b:2").await;

        let again = KnownManagers::open(&configured, folder.path());
        assert_eq!(again.addresses(), ["b:2", "a:1", "z:1"]);
        // What is remembered is older than whatever a manager says.
        assert!(again.update(list(1, &[(3, "c:1")]), Some(CLUSTER)));
        assert_eq!(again.of(CLUSTER), BTreeMap::from([(3, "c:1".to_string())]));
    }

    #[tokio::test]
    async fn a_damaged_file_is_as_good_as_none() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(FILE), "clusters = 3").unwrap();
        let known = KnownManagers::open(&["a:1".to_string()], folder.path());
        assert_eq!(known.addresses(), ["a:1"]);
    }
}
