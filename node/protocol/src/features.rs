//! The features added since release 558b942, and the cluster feature level that enables each.
//!
//! A member (a manager or a data node) can read everything that its version supports. It never writes, sends or
//! proposes anything above the cluster's level, because another member may not support it. The leader raises the level
//! once all members support the new one (`control/features.rs`), and the level is never lowered. So a member can read
//! any new data that it receives, even before it learns of the new level.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A feature that its level and all higher ones enable. Check it with `may_use` of the tables or store.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature { $($(#[$doc])* $name,)* }

        impl Feature {
            pub const ALL: &'static [Feature] = &[$(Feature::$name,)*];
        }
    };
}

// Each level has one name, starting at 1. Add new ones at the end. Other features of the same release are constants
// below.
features! {
    /// Release 558b942, whose members report no level.
    Released,
    /// Members report the level that they support, and the cluster has a level.
    Levels,
    /// A store may keep the dedup entries of new records in the log only.
    EntriesInLog,
    /// Records do not repeat values that are already in their operations.
    ShortRecords,
    /// The managers can restore the tables of a backup.
    Restores,
    /// The tables hold permissions and session owners.
    Access,
    /// Members can read subscriber records, but do not write them yet.
    Distributions,
    /// Updates may wait for the consent of the subscribers that are registered in the log.
    Consent,
    /// The tables reject late commands, and remember values that were used before.
    StrictTables,
    /// A store makes its writes durable in its own journal instead of RocksDB's write-ahead log.
    Journal,
    /// A write may have an idempotency key in place of a session's request id.
    IdempotencyKeys,
    /// Objects may have a time to live.
    Expiry,
    /// A store's journal has no objects that follow from its records, and RocksDB holds the log in runs of records.
    PackedLog,
    /// A namespace may change its mode, or be restored into a running cluster.
    Operations,
    /// The etcd namespace may hold range tombstones and the remaining times of leases, and compaction trims its log.
    EtcdAtScale,
    /// Dedup entries store the fate of an orphan.
    Fates,
    /// Additions may have no result, a failed bound names a value that is no counter, and intents count the parts of their
    /// transaction. The messages of transactions have deadlines, exact refusals and relays.
    Ledgers,
    /// The records of transactions across shards have format 3, and a store's journal has patches in place of large objects.
    SmallChanges,
}

/// A namespace may grow to more shards.
pub const GROWTH: Feature = Feature::Ledgers;

/// A scrub also compares dedup entries.
pub const SCRUBBED_OUTCOMES: Feature = Feature::Fates;

/// Followers report a nearly full disk to their primary.
pub const LOW_SPACE_REPORTS: Feature = Feature::Fates;

/// The election timeout in the tables can fall.
pub const LOWER_ELECTION_TIMEOUT: Feature = Feature::Fates;

/// A request's conditions do not count towards the limit of its operations.
pub const SEPARATE_CONDITIONS: Feature = Feature::Fates;

/// A restore passes its namespaces in several commands.
pub const STAGED_RESTORES: Feature = Feature::Fates;

/// A forced promotion in the etcd namespace begins a new era, in which etcd's revisions skip ahead.
pub const ERAS: Feature = Feature::Fates;

/// A namespace may have transactions across shards, and a backup can raise the times of a shard's records.
pub const TRANSACTIONS: Feature = Feature::Fates;

/// Nodes send records and acknowledgements to each other in a packed form.
pub const PACKED_MESSAGES: Feature = Feature::PackedLog;

/// A namespace may have the policy that merges orphans, and a log may have merged records.
pub const MERGE: Feature = Feature::Expiry;

/// Nodes count keys and scan backwards for each other.
pub const RANGE_READS: Feature = Feature::Expiry;

/// A precondition may compare a counter with a bound.
pub const COUNTER_BOUNDS: Feature = Feature::IdempotencyKeys;

/// Primaries evaluate computed requests, which call a function.
pub const CALLS: Feature = Feature::StrictTables;

/// Sessions restored from a backup keep their owners.
pub const RESTORED_OWNERS: Feature = Feature::StrictTables;

impl Feature {
    /// Returns the lowest level that enables the feature.
    pub const fn level(self) -> FeatureLevel {
        FeatureLevel(self as u32 + 1)
    }
}

/// The number of features that a member supports, or that the cluster uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    pub const RELEASED: FeatureLevel = Feature::Released.level();
    /// The highest level that this version supports.
    pub const KNOWN: FeatureLevel = FeatureLevel(Feature::ALL.len() as u32);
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
    fn a_level_has_its_feature_and_all_before() {
        for (before, feature) in Feature::ALL.iter().enumerate() {
            assert_eq!(feature.level().0 as usize, before + 1);
            assert!(feature.level().has(*feature) && FeatureLevel::KNOWN.has(*feature));
            assert!(!FeatureLevel(before as u32).has(*feature));
        }
        assert!(!FeatureLevel::RELEASED.has(Feature::Levels));
        assert_eq!(FeatureLevel::from_wire(0), FeatureLevel::RELEASED);
        assert_eq!(FeatureLevel::from_wire(9), FeatureLevel(9));
    }
}
