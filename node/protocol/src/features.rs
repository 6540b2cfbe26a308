//! What came since the first release, and from which feature level of the cluster on it is used.
//!
//! A member (a manager or a data node) reads all that its own version knows. What is newer than the cluster's level it does not
//! write, send or propose: some member may not know it. The leader raises the level once every member does
//! (`control/features.rs`), and nobody lowers it. So whoever gets something new can read it, also before it hears of the new level.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// What a level of the cluster allows, and every higher one. Ask `may_use` of the tables, or of the store.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature { $($(#[$doc])* $name,)* }

        impl Feature {
            pub const ALL: &'static [Feature] = &[$(Feature::$name,)*];
        }
    };
}

// One name for each level, from 1 on; a new one comes last. What else comes with the same release is a constant beside it, below.
features! {
    /// The first release, whose members tell no level.
    Released,
    /// Members tell what they know, and the cluster has a level.
    Levels,
    /// A store may leave the dedup entries of new records to the log.
    EntriesInLog,
    /// Records do not repeat the values that their operations give.
    ShortRecords,
    /// The managers take in the tables of a backup.
    Restores,
    /// The tables say who may do what, and whose a session is.
    Access,
    /// Members can read what a log says of subscribers, and nobody writes it yet.
    Distributions,
    /// Updates may wait for the consent of subscribers, which the log names.
    Consent,
    /// The tables refuse what is late, and know what was used before.
    StrictTables,
    /// A store makes its writes durable in a journal of its own, and not in RocksDB's log.
    Journal,
}

/// Primaries work requests out.
pub const CALLS: Feature = Feature::StrictTables;

/// Sessions of a backup keep their owners.
pub const RESTORED_OWNERS: Feature = Feature::StrictTables;

impl Feature {
    /// The lowest level that allows it.
    pub const fn level(self) -> FeatureLevel {
        FeatureLevel(self as u32 + 1)
    }
}

/// How many of the features are known to a member, or used in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    pub const RELEASED: FeatureLevel = Feature::Released.level();
    /// What this version knows.
    pub const KNOWN: FeatureLevel = FeatureLevel(Feature::ALL.len() as u32);

    /// As a message bears it: 0 where the sender's version tells none.
    pub fn told(level: u32) -> FeatureLevel {
        FeatureLevel(level).max(FeatureLevel::RELEASED)
    }

    pub fn has(self, feature: Feature) -> bool {
        self >= feature.level()
    }

    /// Left out of what is stored and sent, so that it is read as it always was.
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
        assert_eq!(FeatureLevel::told(0), FeatureLevel::RELEASED);
        assert_eq!(FeatureLevel::told(9), FeatureLevel(9));
    }
}
