//! The naming table: the namespaces with their settings, and the row of each shard.
//!
//! A namespace's shards have consecutive ids. Ids are never reused, not even for a recreated namespace.
//!
//! This file reads the table. The modules below it apply the commands, and may read the membership if they are passed it.

mod growth;
mod lost_stores;
mod namespace_restore;
mod namespaces;
mod recovered_modes;
mod recovery;
mod restore;
mod rows;

use super::apply::{COUNTER_MAX, EPOCH_MARGIN};
use super::growth::{EarlierLayout, Growth};
use super::namespace_restore::PendingRestore;
use super::recovery::REVISION_MARGIN;
use super::refusal::{Refusal, check_name, invalid};
use super::row::ShardRow;
use crate::features::{Feature, FeatureLevel};
use crate::policy::{ConflictPolicy, DedupRetention, LogRetention, ReplicationFormat};
use crate::time::Duration;
use crate::transaction::Layout;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use understudy_proto::ids::{Epoch, NamespaceId, ReplicaId, Revision, ShardId};
use understudy_proto::limits;

/// Determines when a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationMode {
    /// When the write is durable on the primary. Replication follows asynchronously.
    #[default]
    Lazy,
    /// When the write is durable on every member of the in-sync set.
    InSync,
}

/// The settings that the operator chooses for a namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamespaceSettings {
    /// The number of replicas of each shard, including the primary.
    pub copies: u32,
    /// After a change, each shard keeps its old mode until a hand-over (`mode.rs`).
    #[serde(rename = "policy")]
    pub mode: ReplicationMode,
    /// In mode in_sync, nothing commits while the in-sync set is smaller than this. At most `copies`.
    pub min_in_sync: u32,
    /// The sites allowed for replicas, in order of preference; empty allows all.
    pub sites: Vec<String>,
    #[serde(rename = "forward")]
    pub replication_format: ReplicationFormat,
    pub conflicts: ConflictPolicy,
    pub dedup_entries_per_client: u32,
    pub dedup_age_ms: u64,
    /// The primary goes to the site where most updates come from.
    pub primary_near_writers: bool,
    /// The bytes of log that each primary retains beyond what its replicas need; `None` uses the node's setting.
    /// Omitted when unset, so that the encoding stays the same for older versions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_bytes: Option<u64>,
    /// Like `log_bytes`, as an age.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_age_ms: Option<u64>,
    /// While true, objects whose time to live is over are kept. Omitted when false, like `log_bytes`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub expiry_paused: bool,
    /// Allows transactions across shards. It needs mode in_sync in every shard, and is never cleared (`mode.rs`). Omitted
    /// when false, like `log_bytes`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub transactions: bool,
}

impl Default for NamespaceSettings {
    fn default() -> NamespaceSettings {
        NamespaceSettings {
            copies: 3,
            mode: ReplicationMode::Lazy,
            min_in_sync: 2,
            sites: Vec::new(),
            replication_format: ReplicationFormat::default(),
            conflicts: ConflictPolicy::default(),
            dedup_entries_per_client: limits::DEDUP_ENTRIES_PER_CLIENT as u32,
            dedup_age_ms: limits::DEDUP_AGE_MS,
            primary_near_writers: false,
            log_bytes: None,
            log_age_ms: None,
            expiry_paused: false,
            transactions: false,
        }
    }
}

impl NamespaceSettings {
    pub(super) fn check(&self) -> Result<(), Refusal> {
        if self.copies == 0 || self.copies > limits::COPIES_MAX {
            return Err(invalid("copies", "has to be 1 to 7"));
        }
        if self.min_in_sync == 0 || self.min_in_sync > limits::COPIES_MAX {
            return Err(invalid("min_in_sync", "has to be 1 to 7"));
        }
        if self.mode == ReplicationMode::InSync && self.min_in_sync > self.copies {
            return Err(invalid("min_in_sync", "has to be at most copies"));
        }
        if self.transactions && self.mode != ReplicationMode::InSync {
            return Err(invalid("transactions", "can be set only in mode in_sync"));
        }
        if self.sites.len() > 64 {
            return Err(invalid("sites", "has more than 64"));
        }
        for site in &self.sites {
            check_name("sites", site)?;
        }
        if self.dedup_entries_per_client == 0 {
            return Err(invalid("dedup_entries_per_client", "has to be at least 1"));
        }
        let bytes = limits::LOG_BYTES_MIN..=limits::LOG_BYTES_MAX;
        if self.log_bytes.is_some_and(|value| !bytes.contains(&value)) {
            return Err(invalid(
                "log_bytes",
                "has to be 262144 (256 KiB) to 1099511627776 (1 TiB)",
            ));
        }
        let age = limits::LOG_AGE_MS_MIN..=limits::LOG_AGE_MS_MAX;
        if self.log_age_ms.is_some_and(|value| !age.contains(&value)) {
            return Err(invalid(
                "log_age_ms",
                "has to be 1000 (a second) to 315360000000 (ten years)",
            ));
        }
        Ok(())
    }

    /// Returns the feature level that a member needs to read these settings.
    pub fn required_level(&self) -> FeatureLevel {
        match self.transactions {
            true => Feature::Transactions.level(),
            false => level_for(Some(self.conflicts), self.expiry_paused),
        }
    }

    /// Returns how many dedup entries are retained per client, and for how long.
    pub fn dedup_retention(&self) -> DedupRetention {
        DedupRetention {
            entries: self.dedup_entries_per_client,
            age: Duration(self.dedup_age_ms.saturating_mul(1_000)),
        }
    }

    /// Returns the value for `ShardRow::min_in_sync`.
    pub(super) fn row_min_in_sync(&self) -> Option<u32> {
        (self.mode == ReplicationMode::InSync).then_some(self.min_in_sync)
    }

    /// Returns the site's index in the order of preference. Unlisted sites come last.
    pub fn site_rank(&self, site: &str) -> usize {
        let named = self.sites.iter().position(|s| s == site);
        named.unwrap_or(self.sites.len())
    }

    pub fn allows_site(&self, site: &str) -> bool {
        self.sites.is_empty() || self.sites.iter().any(|s| s == site)
    }
}

fn level_for(conflicts: Option<ConflictPolicy>, mentions_expiry: bool) -> FeatureLevel {
    let merge = (conflicts == Some(ConflictPolicy::Merge)).then_some(Feature::Merge.level());
    let expiry = mentions_expiry.then_some(Feature::Expiry.level());
    merge.max(expiry).unwrap_or_default()
}

/// A partial update of a namespace's settings. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamespaceChange {
    pub copies: Option<u32>,
    pub min_in_sync: Option<u32>,
    pub sites: Option<Vec<String>>,
    pub replication_format: Option<ReplicationFormat>,
    pub conflicts: Option<ConflictPolicy>,
    pub dedup_entries_per_client: Option<u32>,
    pub dedup_age_ms: Option<u64>,
    pub primary_near_writers: Option<bool>,
    pub log_bytes: Option<u64>,
    pub log_age_ms: Option<u64>,
    /// Omitted when unset, so that the command and its fingerprint stay the same for older versions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_paused: Option<bool>,
    /// Omitted when unset, like `expiry_paused`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<ReplicationMode>,
    /// Omitted when unset, like `expiry_paused`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transactions: Option<bool>,
}

impl NamespaceChange {
    /// Returns the feature level that a manager needs to read the fields that this change sets.
    pub fn required_level(&self) -> FeatureLevel {
        match (self.transactions, self.mode) {
            (Some(_), _) => Feature::Transactions.level(),
            (None, Some(_)) => Feature::ModeChanges.level(),
            (None, None) => level_for(self.conflicts, self.expiry_paused.is_some()),
        }
    }

    pub fn apply_to(self, old: NamespaceSettings) -> NamespaceSettings {
        NamespaceSettings {
            copies: self.copies.unwrap_or(old.copies),
            mode: self.mode.unwrap_or(old.mode),
            min_in_sync: self.min_in_sync.unwrap_or(old.min_in_sync),
            sites: self.sites.unwrap_or(old.sites),
            replication_format: self.replication_format.unwrap_or(old.replication_format),
            conflicts: self.conflicts.unwrap_or(old.conflicts),
            dedup_entries_per_client: self
                .dedup_entries_per_client
                .unwrap_or(old.dedup_entries_per_client),
            dedup_age_ms: self.dedup_age_ms.unwrap_or(old.dedup_age_ms),
            primary_near_writers: self
                .primary_near_writers
                .unwrap_or(old.primary_near_writers),
            log_bytes: self.log_bytes.or(old.log_bytes),
            log_age_ms: self.log_age_ms.or(old.log_age_ms),
            expiry_paused: self.expiry_paused.unwrap_or(old.expiry_paused),
            transactions: self.transactions.unwrap_or(old.transactions),
        }
    }
}

impl Namespace {
    /// Whether the namespace may have subscribers: a single log orders all its changes, and no failover loses them.
    pub fn is_distribution(&self) -> bool {
        self.settings.mode == ReplicationMode::InSync && self.shards == 1 && self.growth.is_none()
    }
}

/// One application's objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespace {
    pub id: NamespaceId,
    pub revision: Revision,
    pub name: String,
    pub first_shard: ShardId,
    /// Fixed for this id. A namespace that grows gets a new id.
    pub shards: u32,
    pub settings: NamespaceSettings,
    /// For a namespace that has grown or was restored under a new id, the id that it had at first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<NamespaceId>,
    /// The growth in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growth: Option<Growth>,
    /// The layouts from which the namespace has grown, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<EarlierLayout>,
}

impl Namespace {
    /// Returns the id that goes into the fingerprints of requests. A restore and a growth keep it, so that a retry still
    /// matches its dedup entry.
    pub fn fingerprint_id(&self) -> NamespaceId {
        self.origin.unwrap_or(self.id)
    }

    /// Returns how much log the shards retain.
    pub fn log_retention(&self) -> LogRetention {
        LogRetention {
            bytes: self.settings.log_bytes,
            age: self.settings.log_age_ms.map(Duration::from_millis),
            shards: self.shards,
        }
    }

    /// Whether a transaction may span shards. With a single shard, the setting has no effect.
    pub fn has_transactions(&self) -> bool {
        self.settings.transactions && self.shards > 1
    }

    pub fn layout(&self) -> Layout {
        Layout {
            first: self.first_shard,
            shards: self.shards,
        }
    }

    pub fn shard_range(&self) -> RangeInclusive<ShardId> {
        self.first_shard..=ShardId(self.first_shard.0 + u64::from(self.shards) - 1)
    }

    /// Returns the id of the shard with this zero-based index.
    pub fn shard(&self, number: u32) -> Option<ShardId> {
        (number < self.shards).then(|| ShardId(self.first_shard.0 + u64::from(number)))
    }

    /// The ids of all its shards, in order.
    pub fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        let first = self.first_shard.0;
        (first..first + u64::from(self.shards)).map(ShardId)
    }
}

/// Namespaces and shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Naming {
    pub(super) revision: Revision,
    last_namespace: NamespaceId,
    last_shard: ShardId,
    namespaces: BTreeMap<NamespaceId, Namespace>,
    names: BTreeMap<String, NamespaceId>,
    shards: BTreeMap<ShardId, ShardRow>,
    /// The highest epoch of any deleted shard. New shards start above it, so that a client's log positions from a
    /// deleted namespace never match records of a recreated one.
    #[serde(default, skip_serializing_if = "is_zero")]
    spent_epoch: Epoch,
    /// The stores that the operator declared lost. No open cut waits for them.
    lost: BTreeSet<ReplicaId>,
    /// Inclusive ranges of shard ids that a recovery left out because their namespaces are unknown. Their replicas are
    /// never deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unknown: Vec<(ShardId, ShardId)>,
    /// The starting revision of the latest restore, while that restore is unfinished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restore: Option<Revision>,
    /// The namespaces that this restore has passed ahead of its last step.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    staged: BTreeMap<NamespaceId, (Namespace, Vec<super::saved::RestoredRow>)>,
    /// The unfinished restores of single namespaces. Their names and ids are in no other field.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    restores: BTreeMap<NamespaceId, PendingRestore>,
}

fn is_zero(epoch: &Epoch) -> bool {
    *epoch == Epoch::ZERO
}

impl Naming {
    /// Raises `spent_epoch` above the epochs of shards that were deleted before that field existed. The revision bounds
    /// those epochs: each epoch took a command, and each restore adds [`EPOCH_MARGIN`].
    pub(super) fn skip_unrecorded_epochs(&mut self, revision: Revision) {
        if self.last_namespace.0 > self.namespaces.len() as u64 {
            let restored = (revision.0 / REVISION_MARGIN).saturating_mul(EPOCH_MARGIN);
            let spent = restored.saturating_add(revision.0).min(COUNTER_MAX);
            self.spent_epoch = self.spent_epoch.max(Epoch(spent));
        }
    }

    pub(super) fn by_name(&self, name: &str) -> Option<&Namespace> {
        self.namespaces.get(self.names.get(name)?)
    }

    pub(super) fn namespace(&self, id: NamespaceId) -> Option<&Namespace> {
        self.namespaces.get(&id)
    }

    pub(super) fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        self.names.values().filter_map(|id| self.namespace(*id))
    }

    pub(super) fn shards(&self) -> &BTreeMap<ShardId, ShardRow> {
        &self.shards
    }

    pub(super) fn lost(&self) -> &BTreeSet<ReplicaId> {
        &self.lost
    }

    pub(super) fn last_namespace(&self) -> NamespaceId {
        self.last_namespace
    }

    pub(super) fn last_shard(&self) -> ShardId {
        self.last_shard
    }

    /// Returns the epoch with which a new shard starts.
    pub(super) fn first_epoch(&self) -> Epoch {
        self.spent_epoch.next()
    }

    pub(super) fn restores(&self) -> impl Iterator<Item = &PendingRestore> {
        self.restores.values()
    }

    /// Returns the namespaces that are being restored.
    fn reserved(&self) -> impl Iterator<Item = &Namespace> {
        self.restores.values().map(|it| &it.reservation.namespace)
    }

    pub(super) fn is_reserved(&self, shard: ShardId) -> bool {
        self.reserved().any(|it| it.shard_range().contains(&shard))
    }

    pub(super) fn restore_by_name(&self, name: &str) -> Option<&PendingRestore> {
        let mut restores = self.restores.values();
        restores.find(|it| it.reservation.namespace.name == name)
    }

    /// Whether a growth has replaced the shard. That is certain even after a recovery of the managers.
    pub(super) fn is_replaced(&self, shard: ShardId) -> bool {
        let mut earlier = self.namespaces.values().flat_map(|it| &it.earlier);
        earlier.any(|it| {
            (it.first_shard.0..it.first_shard.0 + u64::from(it.shards)).contains(&shard.0)
        })
    }

    pub(super) fn is_deleted(&self, shard: ShardId) -> bool {
        let mut unknown = self.unknown.iter();
        let is_unknown = unknown.any(|(first, last)| (*first..=*last).contains(&shard));
        (!is_unknown || self.is_replaced(shard))
            && shard <= self.last_shard
            && shard > ShardId::ZERO
            && !self.is_reserved(shard)
            && !self.shards.contains_key(&shard)
    }
}
