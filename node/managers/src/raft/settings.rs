//! The configuration of a manager group: its initial members, its Raft timing, and the limits of its log.

use super::types::ManagerNode;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use understudy_proto::limits::{MANAGER_LOG_BYTES_MAX, MANAGER_LOG_KEPT_BYTES_MAX};
use understudy_runtime::connector::Connector;

/// The configuration of one manager in the group.
#[derive(Clone)]
pub struct GroupConfig {
    /// This manager's id. No other manager may ever have had it, not even a removed one.
    pub id: u64,
    /// The data directory, with the log in `raft/` and snapshots in `snapshot/`.
    pub dir: PathBuf,
    /// Whether the data directory names a cluster, in which case it must have a log.
    pub has_cluster: bool,
    /// The managers that found the group. Each of them has the same list. Once there is a log, the list is only used to find managers that
    /// have moved. If it is empty, this manager waits to be added.
    pub initial_managers: BTreeMap<u64, ManagerNode>,
    /// The configured list of initial managers, if this manager found its id itself (`discovery`). Otherwise empty.
    pub discovered_through: BTreeMap<u64, ManagerNode>,
    /// The host:port that this manager advertises to the others.
    pub internal_address: String,
    pub raft: RaftSettings,
    pub connector: Connector,
}

/// The default heartbeat interval of nodes.
const DEFAULT_INTERVAL: Duration = Duration::from_millis(100);

/// Raft's timing and the length of its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSettings {
    pub heartbeat: Duration,
    pub election_timeout_min: Duration,
    /// The value that the protocol calls the election timeout.
    pub election_timeout_max: Duration,
    /// Entries after which a snapshot is made. The log before it can then be removed.
    pub snapshot_every: u64,
    /// Entries kept behind a snapshot, for members that are only a little behind.
    pub log_kept: u64,
    /// Bytes of entries after which a snapshot is made sooner, unless the last snapshot is larger.
    pub snapshot_every_bytes: u64,
    /// The maximum size of the entries that are kept behind a snapshot.
    pub log_kept_bytes: u64,
}

impl Default for RaftSettings {
    fn default() -> RaftSettings {
        RaftSettings {
            heartbeat: Duration::from_millis(50),
            election_timeout_min: Duration::from_millis(150),
            election_timeout_max: Duration::from_millis(300),
            snapshot_every: 10_000,
            log_kept: 2_000,
            snapshot_every_bytes: MANAGER_LOG_BYTES_MAX,
            log_kept_bytes: MANAGER_LOG_KEPT_BYTES_MAX,
        }
    }
}

impl RaftSettings {
    /// Returns the smallest `election_timeout_max` for this round trip to a majority.
    ///
    /// A heartbeat is sent when the previous one has its response, and renews the leader's lease (the maximum election timeout) from its send
    /// time. Just before the next response, that send time is two round trips and the pauses between heartbeats ago.
    pub(super) fn min_timeout(&self, round_trip: Duration) -> Duration {
        2 * round_trip + 2 * self.heartbeat
    }

    /// Returns settings that fit this round trip to a majority, or `None` if the current ones do.
    pub fn for_round_trip(&self, round_trip: Duration) -> Option<RaftSettings> {
        if self.min_timeout(round_trip) <= self.election_timeout_max {
            return None;
        }
        // Two rounds of votes fit into the shortest timeout, with some time for the disks.
        let steps = (round_trip.mul_f32(2.5).as_millis() as u64).div_ceil(50);
        let shortest = Duration::from_millis(50 * steps).max(self.election_timeout_min);
        Some(RaftSettings {
            election_timeout_min: shortest,
            election_timeout_max: 2 * shortest,
            ..self.clone()
        })
    }

    /// Returns the shortest node lease that these settings allow, at the default heartbeat interval.
    pub(super) fn min_lease(&self) -> Duration {
        2 * self.election_timeout_max + 2 * DEFAULT_INTERVAL
    }

    pub(super) fn openraft(&self) -> Result<Arc<Config>, String> {
        let config = Config {
            cluster_name: "understudy".to_string(),
            // The call timeouts that openraft derives from these values do not apply; see `runtime`.
            heartbeat_interval: self.heartbeat.as_millis() as u64,
            election_timeout_min: self.election_timeout_min.as_millis() as u64,
            election_timeout_max: self.election_timeout_max.as_millis() as u64,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.log_kept,
            // A member gets a snapshot only if the entries that it needs are purged.
            replication_lag_threshold: u64::MAX / 2,
            // The log also limits the bytes of one message.
            max_payload_entries: 64,
            backoff: Some("20ms 40ms ...200ms".to_string()),
            enable_pre_vote: Some(true),
            // openraft sees a follower's log shrink only while the follower is readmitted; see `acknowledged`.
            allow_log_reversion: Some(true),
            // By default a restarted leader would campaign at once, without a pre-vote.
            enable_leader_restore: Some(false),
            // A leader that is removed hands over first, see `Group::remove_manager`.
            removed_leader_step_down: StepDownPolicy::Never,
            ..Config::default()
        };
        let config = config.validate().map_err(|error| error.to_string())?;
        Ok(Arc::new(config))
    }
}

impl std::fmt::Debug for GroupConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupConfig")
            .field("id", &self.id)
            .field("folder", &self.dir)
            .field("initial_managers", &self.initial_managers)
            .field("raft", &self.raft)
            .finish_non_exhaustive()
    }
}
