//! The state that a data node's services and tasks share, and the lookup of namespaces. The submodules have their other
//! common operations: calling other nodes, and reading the store.
//!
//! A namespace that this node does not know may have been created a moment ago, so a call waits for the node's *tables*
//! (the managers' metadata) to catch up. The node learns the manager leader's current revision of the tables from a
//! heartbeat response after the call arrived, and waits until its own tables reach that revision. A name that is still
//! unknown then does not exist.

mod forwarding;
mod growth;
mod other_nodes;
mod relays;
mod retries;
mod store;

pub(super) use forwarding::{
    Forward, ForwardError, ResponseSize, Round, forwarded, not_applied, primary_deadline_ms,
    primary_replaced, stream_not_opened, without_redirect,
};
pub(super) use growth::{
    SWITCH_POLL, SWITCH_WAIT, SWITCH_WINDOW, check_shard_count, has_grown, no_such_shard,
};
pub(super) use other_nodes::{distribution_client, request_log_client};
pub(super) use retries::{Deadline, Earlier, Patience, Retries, deadline_passed, to_deadline_ms};
pub(super) use store::store_failure;

use super::inventory::InventorySource;
use super::leader_revision::LeaderRevision;
use super::links::Links;
use super::manager_client::ManagerClient;
use super::metrics::Metrics;
use super::sessions::Sessions;
use super::stall::StallDetector;
use super::start_check::StartCheck;
use super::stopping_peers::StoppingPeers;
use super::tables_file::Saves;
use crate::directory::Directory;
use crate::peers::Peers;
use crate::shard::{Counts, EtcdLeases, NodePace, ShardHost};
use crate::shared_control::{ControlGuard, SharedControl};
use crate::store_reads::StoreReads;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::NAME_BYTES_MAX;
use understudy_proto::{ClusterId, ProcessId, v1};
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::shard::effect::Lease;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::{Namespace, ReplicationMode};
use understudy_runtime::access::Access;
use understudy_runtime::channels::Channels;
use understudy_runtime::clock;
use understudy_runtime::stop::Stop;
use understudy_runtime::traces::Tracer;
use understudy_store::storage::{Database, Writer};

/// The maximum wait for a namespace: half of a client's timeout for one attempt. If no leader responds in that time, no
/// namespace can have been created either.
const NAMESPACE_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval for polling the node's tables during that wait.
const NAMESPACE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time within which a new cluster raises its feature level, unless an older member holds the level back.
const FEATURE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for queries about the data that other nodes hold.
pub(super) const OTHER_NODES_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that the services and tasks of one node share.
pub struct Node {
    pub me: ProcessId,
    pub cluster: ClusterId,
    /// The node's in-memory view of the tables, for looking up namespaces, shards and nodes. Not the data directory.
    pub directory: Arc<RwLock<Directory>>,
    pub tables_saves: Arc<Saves>,
    pub leader_revision: LeaderRevision,
    /// Whether the operator has declared this store lost, according to the leader's last response.
    pub store_lost: AtomicBool,
    /// Whether all primaries of this node have been without a lease for longer than a failover takes.
    pub lacks_leases: AtomicBool,
    /// The node's state towards the managers: its lease, and the news for its next heartbeat.
    pub control: Arc<SharedControl>,
    /// The access control of the node's ports.
    pub access: Access,
    /// Wakes the heartbeat task when `control` has news that must not wait for the next heartbeat.
    pub wake_heartbeat: Arc<Notify>,
    pub database: Arc<Database>,
    pub writer: Writer,
    /// The log size that is retained for a shard whose namespace sets none.
    pub log_bytes: u64,
    /// The result of the check of the store that runs when the node starts.
    pub start: StartCheck,
    pub host: ShardHost,
    pub counts: Arc<Counts>,
    pub metrics: Metrics,
    pub tracer: Tracer,
    pub managers: Arc<ManagerClient>,
    pub channels: Channels,
    pub links: Links,
    pub suspects: relays::Suspects,
    pub sessions: Sessions,
    pub peers: Arc<Peers>,
    pub pace: Arc<NodePace>,
    pub stall: StallDetector,
    pub stop: Stop,
    pub stopping_peers: StoppingPeers,
    pub has_memory_limit: bool,
    /// The site for which a request counts if it names none.
    pub site: String,
    /// Refuses the native writes that would break the guarantees of another API on the same namespace.
    pub check_write: fn(&Namespace, &v1::ExecuteRequest) -> Result<(), Failure>,
    /// Limits concurrent backup streams, because each one occupies a thread and makes the store keep overwritten data.
    pub backup_permits: Arc<Semaphore>,
    /// Runs store reads off the threads that serve requests.
    pub store_reads: StoreReads,
    /// The time at which the node started to serve.
    pub serving_since: Instant,
    /// Provides the node's *inventory*: its replicas and the newest tables that it knows. If all managers are lost, new
    /// ones are rebuilt from the nodes' inventories.
    pub inventory_source: InventorySource,
    /// The id of the restore that may write to this store, or 0. A writer holds the lock until its write is durable, so
    /// that no write of an earlier restore lands after the next one was prepared.
    pub restore: tokio::sync::RwLock<u64>,
    /// The leases of etcd clients, while the primary of their namespace is on this node.
    pub etcd_leases: Arc<EtcdLeases>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.me)
    }
}

/// Namespaces.
impl Node {
    /// Returns the site for which a request counts.
    pub fn site_of<'a>(&'a self, named: &'a str) -> &'a str {
        if named.is_empty() { &self.site } else { named }
    }

    pub fn namespace(&self, name: &str) -> Result<Arc<Namespace>, Failure> {
        let directory = self.directory.read();
        directory.namespace(name).ok_or_else(|| {
            if directory.revision.0 == 0 {
                return Failure::no(
                    Reason::Starting,
                    "this node does not have the tables yet; retry",
                );
            }
            let shortened: String = name.chars().take(80).collect();
            Failure::no(
                Reason::NamespaceUnknown,
                format!("there is no namespace '{shortened}'; create it first"),
            )
        })
    }

    /// Returns whether the name is valid and unknown here, so that it may be a new namespace.
    pub fn lacks_namespace(&self, name: &str) -> bool {
        let possible = (1..=NAME_BYTES_MAX).contains(&name.len());
        possible && self.directory.read().namespace(name).is_none()
    }

    /// Waits until the namespace is known or certainly does not exist, for at most `NAMESPACE_TIMEOUT`.
    pub async fn wait_for_namespace(&self, name: &str) {
        if self.lacks_namespace(name) {
            // After a timeout the caller continues with the tables that the node has.
            let catching_up = self.catch_up_while(|| self.lacks_namespace(name));
            // The box keeps the future of every request small.
            let _ = Box::pin(timeout(NAMESPACE_TIMEOUT, catching_up)).await;
        }
    }

    /// Returns the namespace, even if it was created just now.
    pub async fn resolve_namespace(&self, name: &str) -> Result<Arc<Namespace>, Failure> {
        if let Some(namespace) = self.directory.read().namespace(name) {
            return Ok(namespace);
        }
        self.wait_for_namespace(name).await;
        self.namespace(name)
    }

    /// Fails while the only shard of a namespace that was changed to `in_sync` is still `lazy`. Subscribers and etcd
    /// clients must not see writes that a failover could undo.
    pub(super) fn check_in_sync(&self, namespace: &Namespace) -> Result<(), Failure> {
        let directory = self.directory.read();
        if directory
            .shard(namespace.first_shard)
            .is_none_or(|row| row.is_in_sync())
        {
            return Ok(());
        }
        let why = format!(
            "'{}' is still changing its mode to in_sync; retry",
            namespace.name
        );
        Err(Failure::no(Reason::Starting, why))
    }

    /// Checks that writes to the namespace can require the consent of subscribers.
    pub(super) fn check_consent(&self, namespace: &Namespace) -> Result<(), Failure> {
        let name = &namespace.name;
        let why = if !namespace.is_distribution() {
            format!(
                "subscribers consent only in an in_sync namespace with one shard, and '{name}' is not one"
            )
        } else if !self.database.may_use(Feature::Consent) {
            format!(
                "consent needs feature level {}; `understudy cluster status` shows the level",
                Feature::Consent.level()
            )
        } else {
            return self.check_in_sync(namespace);
        };
        Err(Failure::no(Reason::NotAllowed, why))
    }

    /// Checks that the cluster has enabled a feature, which `name` describes in the plural. The refusal is final only if
    /// this node's tables are up to date.
    pub(super) async fn require_feature(
        &self,
        feature: Feature,
        name: &str,
    ) -> Result<(), Failure> {
        // A new cluster raises its level a moment after it starts serving.
        let may_rise = || {
            self.serving_since.elapsed() < FEATURE_TIMEOUT
                && !self.directory.read().is_capped_below(feature.level())
        };
        let level = || self.directory.read().settings().feature_level;
        while !self.database.may_use(feature) && may_rise() {
            sleep(NAMESPACE_POLL_INTERVAL).await;
        }
        if self.database.may_use(feature) {
            return Ok(());
        }
        let caught_up = self.catch_up_while(|| !level().has(feature));
        let is_current = timeout(NAMESPACE_TIMEOUT, caught_up).await == Ok(true);
        if self.database.may_use(feature) {
            return Ok(());
        }
        let (level, needed) = (level(), feature.level());
        if is_current && level < needed {
            let why = format!(
                "{name} need feature level {needed}, and the cluster has level {level}; upgrade all managers and nodes, and do not hold the level back"
            );
            return Err(Failure::no(Reason::NotAllowed, why));
        }
        let why = format!(
            "{name} need feature level {needed}, and this node has not confirmed that the cluster has this level; retry"
        );
        Err(Failure::no(Reason::Starting, why))
    }

    /// Returns whether the namespace allows transactions across shards, even if it began to just now. Returns `None` if this
    /// node's tables say no, but may be stale. Does not wait for newer tables if the namespace cannot have transactions.
    pub(super) async fn has_transactions(&self, name: &str) -> Option<bool> {
        let is_set = || {
            let namespace = self.directory.read().namespace(name);
            namespace.is_some_and(|namespace| namespace.settings.transactions)
        };
        if is_set() {
            return Some(true);
        }
        let level = self.directory.read().settings().feature_level;
        let namespace = self.directory.read().namespace(name);
        if !namespace.is_some_and(|it| can_have_transactions(level, it.settings.mode, it.shards)) {
            return Some(false);
        }
        let caught_up = self.catch_up_while(|| !is_set());
        let is_current = timeout(NAMESPACE_TIMEOUT, caught_up).await == Ok(true);
        Some(is_set()).filter(|is_set| *is_set || is_current)
    }

    /// Reconsiders a write's `CROSS_SHARD` with current tables, and returns the namespace if it allows the write. The
    /// refusal says that no attempt has run, so it must not come from stale tables.
    pub(super) async fn require_transactions(
        &self,
        name: &str,
        refusal: Failure,
    ) -> Result<Arc<Namespace>, Failure> {
        match self.has_transactions(name).await {
            Some(true) => self.namespace(name),
            Some(false) => Err(with_setting(name, refusal)),
            None => {
                let why = format!(
                    "the keys are in several shards, and this node cannot confirm with the managers whether '{name}' has the setting --transactions; retry"
                );
                Err(Failure::no(Reason::Starting, why))
            }
        }
    }

    /// Waits until the tables have reached the leader's current revision, or `is_lacking` returns false. Returns false
    /// if this node stops.
    async fn catch_up_while(&self, is_lacking: impl Fn() -> bool) -> bool {
        let Some(revision) = self.leader_revision.after(clock::now()).await else {
            return false;
        };
        while is_lacking() && self.directory.read().revision < revision {
            sleep(NAMESPACE_POLL_INTERVAL).await;
        }
        true
    }
}

/// Expiry.
impl Node {
    /// Sets the remaining time of an expiring object, unless this node has not learned the managers' time yet.
    pub fn fill_ttl(&self, object: &mut v1::Object) {
        if let Some(at_ms) = object.expires_at_ms {
            object.ttl_ms = self.ttl_ms(at_ms);
        }
    }

    /// Returns the time that remains until an expiry time, unless this node has not learned the managers' time yet.
    pub fn ttl_ms(&self, at_ms: u64) -> Option<u64> {
        let time = self.control.cluster_time(clock::now());
        time.map(|time| time.remaining_ms(at_ms))
    }
}

/// The leases.
impl Node {
    pub(super) fn control(&self) -> ControlGuard<'_> {
        self.control.lock()
    }
}

/// Whether the setting `transactions` is all that a namespace needs for transactions across shards.
fn can_have_transactions(level: FeatureLevel, mode: ReplicationMode, shards: u32) -> bool {
    level.has(Feature::Transactions) && mode == ReplicationMode::InSync && shards > 1
}

/// Adds the setting that would allow the request to a `CROSS_SHARD` refusal.
pub(super) fn with_setting(name: &str, mut failure: Failure) -> Failure {
    if failure.reason == Reason::CrossShard {
        failure.message += &format!(", or run `understudy namespace alter {name} --transactions`");
    }
    failure
}

/// Returns the failure for a request that did not run because the node is stopping.
pub(super) fn stopping() -> Failure {
    Failure::no(Reason::Stopping, "this node is stopping")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_need_their_level_the_mode_in_sync_and_several_shards() {
        let level = Feature::Transactions.level();
        let lower = FeatureLevel(level.0 - 1);
        assert!(can_have_transactions(level, ReplicationMode::InSync, 2));
        assert!(!can_have_transactions(lower, ReplicationMode::InSync, 2));
        assert!(!can_have_transactions(level, ReplicationMode::Lazy, 2));
        assert!(!can_have_transactions(level, ReplicationMode::InSync, 1));
    }
}
