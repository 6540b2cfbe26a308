//! The cluster-wide settings for leases and controllers, and their validation.
//!
//! These durations are replicated, and not in each process's configuration, so that the process that grants a lease and
//! the one that waits for its expiry agree. A longer lease applies at once. A shorter lease is granted at once, but
//! waits use `lease_longest` until the leader has seen the longer leases expire and lowers it.

use super::changes::Changes;
use super::refusal::{Refusal, expect_revision, invalid, not_allowed};
use super::watch::Changed;
use crate::features::{Feature, FeatureLevel};
use crate::time::Duration;
use serde::{Deserialize, Serialize};
use understudy_proto::ids::{ClusterId, Revision};

/// The longest lease that can be set.
pub const LEASE_MAX: Duration = Duration::from_millis(600_000);

/// The cluster-wide settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// `None` until the first manager founded the cluster.
    pub cluster: Option<ClusterId>,
    /// The revision of the last change to the settings.
    pub revision: Revision,
    /// The interval of heartbeats from nodes to managers and from primaries to replicas. Raft has its own interval.
    pub heartbeat_interval: Duration,
    /// The lease that the operator set. `None` derives it from the heartbeat interval.
    pub lease_set: Option<Duration>,
    /// The longest lease that may still be in force. At least [`ClusterSettings::lease`].
    pub lease_longest: Duration,
    /// The longest lease that was ever set. Never lowered. After a start, a replica's process waits this long before it
    /// can be sealed, because a primary that reaches no manager may request an old lease length from its witnesses
    /// indefinitely.
    pub lease_ever: Duration,
    /// The maximum of the managers' Raft election timeout. See `lower_election_timeout` in `control/term.rs`.
    pub election_timeout_max: Duration,
    /// How long a lazy failover waits for slower candidates after the first one was sealed.
    pub slower_candidates_wait: Duration,
    /// How long a node may be away before its replicas are replaced on other nodes.
    pub replace_after: Duration,
    /// The feature level that all members support and may use. Never lowered.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_released")]
    pub feature_level: FeatureLevel,
}

impl Default for ClusterSettings {
    fn default() -> ClusterSettings {
        ClusterSettings {
            cluster: None,
            revision: Revision::ZERO,
            heartbeat_interval: Duration::from_millis(100),
            lease_set: None,
            lease_longest: Duration::from_millis(1_000),
            lease_ever: Duration::from_millis(1_000),
            election_timeout_max: Duration::from_millis(300),
            slower_candidates_wait: Duration::from_millis(100),
            replace_after: Duration::from_millis(30_000),
            feature_level: FeatureLevel::RELEASED,
        }
    }
}

impl ClusterSettings {
    /// Returns the length of newly granted leases.
    pub fn lease(&self) -> Duration {
        let derived = self
            .heartbeat_interval
            .scale(5, 2)
            .max(Duration::from_millis(1_000));
        self.lease_set.unwrap_or(derived)
    }

    /// Returns the time without heartbeats after which a node is down and its failovers start. At least one lease.
    pub fn down_after(&self) -> Duration {
        self.lease().max(self.heartbeat_interval.scale(5, 2))
    }

    /// Returns the time without heartbeats after which a node is displayed as suspect.
    pub fn suspect_after(&self) -> Duration {
        self.down_after()
            .scale(1, 2)
            .max(self.heartbeat_interval.scale(3, 2))
    }

    /// Returns the margin for clock drift that a holder subtracts from its lease: 1 %, at least 5 ms.
    pub fn drift_allowance(lease: Duration) -> Duration {
        lease.scale(1, 100).max(Duration::from_millis(5))
    }

    /// Returns the settings with `change` applied, or the reason why they would be invalid.
    pub(super) fn with_change(&self, change: &SettingsChange) -> Result<ClusterSettings, Refusal> {
        let mut new = self.clone();
        new.heartbeat_interval = change.heartbeat_interval.unwrap_or(new.heartbeat_interval);
        match change.lease {
            Some(Duration::ZERO) => new.lease_set = None,
            Some(lease) => new.lease_set = Some(lease),
            None => {}
        }
        new.election_timeout_max = change
            .election_timeout_max
            .unwrap_or(new.election_timeout_max);
        new.slower_candidates_wait = change
            .slower_candidates_wait
            .unwrap_or(new.slower_candidates_wait);
        new.replace_after = change.replace_after.unwrap_or(new.replace_after);
        new.lease_longest = new.lease_longest.max(new.lease());
        new.lease_ever = new.lease_ever.max(new.lease());
        new.check(self)?;
        Ok(new)
    }

    /// Founds the cluster, unless it already has an id. Returns the cluster's id.
    pub(super) fn found(&mut self, id: ClusterId, changes: &mut Changes) -> ClusterId {
        if self.cluster.is_none() {
            self.cluster = Some(id);
            self.publish(changes);
        }
        self.cluster.unwrap_or(id)
    }

    pub(super) fn lower_lease_longest(
        &mut self,
        revision: Revision,
        to: Duration,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        expect_revision(Some(revision), self.revision)?;
        if to < self.lease() || to >= self.lease_longest {
            return Err(not_allowed("the longest lease is lowered to the lease"));
        }
        self.lease_longest = to;
        self.publish(changes);
        Ok(())
    }

    /// Gives the settings the command's revision, and records the change.
    pub(super) fn publish(&mut self, changes: &mut Changes) {
        assert!(
            self.lease_longest >= self.lease(),
            "lease_longest is shorter than the lease"
        );
        assert!(
            self.feature_level >= changes.level,
            "the feature level falls to {}",
            self.feature_level
        );
        self.revision = changes.revision;
        changes.push(Changed::Settings(Box::new(self.clone())));
    }

    fn check(&self, old: &ClusterSettings) -> Result<(), Refusal> {
        let ms = Duration::from_millis;
        if self.heartbeat_interval < ms(50) || self.heartbeat_interval > ms(60_000) {
            return Err(invalid("heartbeat_interval", "has to be 50 ms to 60 s"));
        }
        if self.election_timeout_max < old.election_timeout_max
            && !old.feature_level.has(Feature::LowerElectionTimeout)
        {
            return Err(invalid("election_timeout_max", "can only be raised"));
        }
        if self.election_timeout_max > ms(60_000) {
            return Err(invalid("election_timeout_max", "has to be at most 60 s"));
        }
        let minimum = self.election_timeout_max.scale(2, 1) + self.heartbeat_interval.scale(2, 1);
        if self.lease() < minimum {
            let why = "has to be at least 2 x election timeout max + 2 x heartbeat interval";
            return Err(invalid("lease", why));
        }
        if self.lease() > LEASE_MAX {
            return Err(invalid("lease", "has to be at most 10 minutes"));
        }
        if self.slower_candidates_wait > ms(60_000) {
            return Err(invalid("slower_candidates_wait", "has to be at most 60 s"));
        }
        Ok(())
    }
}

/// A partial update of the cluster settings. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsChange {
    pub heartbeat_interval: Option<Duration>,
    /// Zero resets the setting, so that the lease is derived from the heartbeat interval.
    pub lease: Option<Duration>,
    pub election_timeout_max: Option<Duration>,
    pub slower_candidates_wait: Option<Duration>,
    pub replace_after: Option<Duration>,
}
