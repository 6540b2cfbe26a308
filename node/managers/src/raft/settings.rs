//! What a manager group is started with: who is in it, its Raft timing, when its log is cut.

use super::types::ManagerNode;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use understudy_ports::connector::Connector;
use understudy_proto::limits::{MANAGER_LOG_BYTES_MAX, MANAGER_LOG_KEPT_BYTES_MAX};

/// Everything that [`super::Group::start`] needs.
#[derive(Clone)]
pub struct GroupConfig {
    /// This manager's id: never that of another manager, also not of a removed one.
    pub id: u64,
    /// The data folder; the log is in `raft/` inside it, snapshots in `snapshot/`.
    pub folder: PathBuf,
    /// The folder says that it is of a cluster, so there has to be a log.
    pub has_cluster: bool,
    /// The managers that form the group at its first start, the same list in each one's config. Once the
    /// folder holds a log it only tells where to look for those that answer nowhere else. Empty: this manager waits until it is added.
    pub initial_managers: BTreeMap<u64, ManagerNode>,
    /// Where the others reach this manager, host:port, as it says itself.
    pub internal_address: String,
    pub raft: RaftSettings,
    pub connector: Connector,
}

/// The nodes' heartbeat interval when nobody sets one.
const USUAL_INTERVAL: Duration = Duration::from_millis(100);

/// Raft's timing and the length of its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSettings {
    pub heartbeat: Duration,
    pub election_timeout_min: Duration,
    /// "The election timeout" of the protocol is always this one.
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
    /// The shortest `election_timeout_max` for a majority so far away.
    ///
    /// A heartbeat is sent when the one before it was answered, and renews the leader's lease (the longest election timeout)
    /// from when it was sent: just before the next answer that is two round trips ago, and some time between heartbeats.
    pub(super) fn least_timeout(&self, round_trip: Duration) -> Duration {
        2 * round_trip + 2 * self.heartbeat
    }

    /// The settings for a majority so far away; `None`: these are.
    pub fn fitting(&self, round_trip: Duration) -> Option<RaftSettings> {
        if self.least_timeout(round_trip) <= self.election_timeout_max {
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

    /// The shortest lease of the nodes beside these settings, with their usual heartbeat interval.
    pub(super) fn least_lease(&self) -> Duration {
        2 * self.election_timeout_max + 2 * USUAL_INTERVAL
    }

    pub(super) fn openraft(&self) -> Result<Arc<Config>, String> {
        let config = Config {
            cluster_name: "understudy".to_string(),
            // The limits that openraft derives from these for its calls do not hold, see `runtime`.
            heartbeat_interval: self.heartbeat.as_millis() as u64,
            election_timeout_min: self.election_timeout_min.as_millis() as u64,
            election_timeout_max: self.election_timeout_max.as_millis() as u64,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.log_kept,
            // A member further behind than the log reaches gets a snapshot anyway; never one that is nearer.
            replication_lag_threshold: u64::MAX / 2,
            // One message holds at most so many entries, and no more bytes than the log gives at a time.
            max_payload_entries: 64,
            backoff: "20ms 40ms ...200ms".to_string(),
            enable_pre_vote: Some(true),
            // openraft hears of a log that became shorter only when its manager is being taken in again, see `acknowledged`.
            allow_log_reversion: Some(true),
            // Unset means true: a restarted leader would lead on without a new term.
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
            .field("folder", &self.folder)
            .field("initial_managers", &self.initial_managers)
            .field("raft", &self.raft)
            .finish_non_exhaustive()
    }
}
