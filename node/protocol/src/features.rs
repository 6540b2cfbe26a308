//! The features added since release 558b942, and the cluster feature level that enables each.
//!
//! A member (a manager or a data node) can read everything that its version supports. It never writes, sends or
//! proposes anything above the cluster's level, because another member may not support it. The leader raises the level
//! once all members support the new one (`control/features.rs`), and the level is never lowered. So a member can read
//! any new data that it receives, even before it learns of the new level.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $level:literal,)*) => {
        /// A feature that its level and all higher ones enable. Check it with `may_use` of the tables or store.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature { $($(#[$doc])* $name,)* }

        impl Feature {
            const ALL: &[Feature] = &[$(Feature::$name,)*];

            /// Returns the lowest level that enables the feature.
            pub const fn level(self) -> FeatureLevel {
                match self { $(Feature::$name => FeatureLevel($level),)* }
            }
        }
    };
}

// Each feature and its level, sorted by level. Levels are stored and sent, so a released level gets no further feature.
features! {
    /// Release 558b942, whose members report no level.
    Released = 1,
    /// Members report the level that they support, and the cluster has a level.
    Levels = 2,
    /// A store may keep the dedup entries of new records in the log only.
    EntriesInLog = 3,
    /// Records do not repeat values that are already in their operations.
    ShortRecords = 4,
    /// The managers can restore the tables of a backup.
    Restores = 5,
    /// The tables hold permissions and session owners.
    Access = 6,
    /// Members can read subscriber records, but do not write them yet.
    Distributions = 7,
    /// Updates may wait for the consent of the subscribers that are registered in the log.
    Consent = 8,
    /// The tables reject late commands, and remember values that were used before.
    StrictTables = 9,
    /// Primaries evaluate computed requests, which call a function.
    Calls = 9,
    /// Sessions restored from a backup keep their owners.
    RestoredOwners = 9,
    /// A store makes its writes durable in its own journal instead of RocksDB's write-ahead log.
    Journal = 10,
    /// A write may have an idempotency key in place of a session's request id.
    IdempotencyKeys = 11,
    /// A precondition may compare a counter with a bound.
    CounterBounds = 11,
    /// Objects may have a time to live.
    Expiry = 12,
    /// A namespace may have the policy that merges orphans, and a log may have merged records.
    Merge = 12,
    /// Nodes count keys and scan backwards for each other.
    RangeReads = 12,
    /// A store's journal has no objects that follow from its records, and RocksDB holds the log in runs of records.
    PackedLog = 13,
    /// Nodes send records and acknowledgements to each other in a packed form.
    PackedMessages = 13,
    /// A namespace may change its mode.
    ModeChanges = 14,
    /// A namespace may be restored into a running cluster.
    NamespaceRestores = 14,
    /// The etcd namespace may hold range tombstones and the remaining times of leases, and compaction trims its log.
    EtcdAtScale = 15,
    /// Dedup entries store the fate of an orphan.
    Fates = 16,
    /// A scrub also compares dedup entries.
    ScrubbedOutcomes = 16,
    /// Followers report a nearly full disk to their primary.
    LowSpaceReports = 16,
    /// The election timeout in the tables can fall.
    LowerElectionTimeout = 16,
    /// A request's conditions do not count towards the limit of its operations.
    SeparateConditions = 16,
    /// A restore passes its namespaces in several commands.
    StagedRestores = 16,
    /// A forced promotion in the etcd namespace begins a new era, in which etcd's revisions skip ahead.
    Eras = 16,
    /// A namespace may have transactions across shards, and a backup can raise the times of a shard's records.
    Transactions = 16,
    /// A node may ask another for a scan or a watch of only some shards.
    ShardLists = 16,
    /// Additions may have no result, a failed bound names a value that is no counter, and intents count the parts of their
    /// transaction. The messages of transactions have deadlines, exact refusals and relays.
    Ledgers = 17,
    /// A namespace may grow to more shards.
    Growth = 17,
    /// Replicas keep their logs for the holds of backups.
    LogHolds = 17,
    /// The records of transactions across shards have format 3.
    SlotRecords = 18,
    /// A store's journal has patches in place of large objects.
    JournalPatches = 18,
}

/// The level that a member supports, or that the cluster uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    pub const RELEASED: FeatureLevel = Feature::Released.level();
    /// The highest level that this version supports.
    pub const KNOWN: FeatureLevel = Feature::ALL[Feature::ALL.len() - 1].level();
    /// The level of each release, oldest first. The scenario tests and the simulator start from each of them.
    pub const OF_RELEASES: &[FeatureLevel] = &[
        FeatureLevel(1),
        FeatureLevel(8),
        FeatureLevel(10),
        FeatureLevel(15),
        FeatureLevel(16),
    ];

    /// Decodes a level from a message. Senders that report no level send 0.
    pub fn from_wire(level: u32) -> FeatureLevel {
        FeatureLevel(level).max(FeatureLevel::RELEASED)
    }

    pub fn has(self, feature: Feature) -> bool {
        self >= feature.level()
    }

    /// Returns whether this is release 558b942's level. That level is omitted when stored or sent, so the encoding
    /// stays as released.
    pub fn is_released(&self) -> bool {
        *self == FeatureLevel::RELEASED
    }
}

impl Default for FeatureLevel {
    fn default() -> FeatureLevel {
        FeatureLevel::RELEASED
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_levels_are_sorted_and_have_no_gaps() {
        let mut levels = Vec::from_iter(Feature::ALL.iter().map(|it| it.level().0));
        levels.dedup();
        assert_eq!(levels, Vec::from_iter(1..=FeatureLevel::KNOWN.0));
        for feature in Feature::ALL {
            assert!(feature.level().has(*feature) && FeatureLevel::KNOWN.has(*feature));
            assert!(!FeatureLevel(feature.level().0 - 1).has(*feature));
        }
        assert!(!FeatureLevel::RELEASED.has(Feature::Levels));
        assert_eq!(FeatureLevel::from_wire(0), FeatureLevel::RELEASED);
        assert_eq!(FeatureLevel::from_wire(9), FeatureLevel(9));
    }
}
