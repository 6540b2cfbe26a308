//! Which tables are newer, and what a manager makes of it that somebody has seen newer ones than it has.
//!
//! A revision alone does not tell: after a recovery two groups of managers may count on from the same tables. So each recovery has a
//! number, above those before it, and the tables of a later one are newer whatever their revision. A name holds it and not a setting:
//! managers of the first release keep names, too, and would forget a setting that they do not know.

use super::{Inventory, UNKNOWN};
use crate::tables::bindings::Binding;
use crate::tables::state::Tables;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use understudy_proto::ids::Revision;

/// To this name a recovery binds its number.
pub const RECOVERY: &str = "understudy/recovery";

const HOUR_MS: u64 = 3_600_000;

/// Of the managers' tables, in the order in which they came to be.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TablesVersion {
    /// 0: the managers were never recovered, or by a version that did not number it.
    pub recovery: u64,
    pub revision: Revision,
}

impl fmt::Display for TablesVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.recovery {
            0 => write!(f, "revision {}", self.revision),
            recovery => write!(f, "revision {} of recovery {recovery}", self.revision),
        }
    }
}

/// A leader of that term had tables of that revision.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(default)]
pub struct Led {
    /// 0: nothing is known.
    pub term: u64,
    pub revision: Revision,
    /// Drawn by the leader's process.
    pub process: u64,
}

/// Which tables somebody has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SeenTables {
    pub newest: TablesVersion,
    pub led: Led,
}

impl SeenTables {
    pub fn add(&mut self, other: SeenTables) {
        self.newest = self.newest.max(other.newest);
        self.led = self.led.max(other.led);
    }
}

impl From<TablesVersion> for SeenTables {
    fn from(newest: TablesVersion) -> SeenTables {
        let led = Led::default();
        SeenTables { newest, led }
    }
}

/// Terms that are remembered: a manager that was away for longer tells a later one from an earlier one all the same.
const TERMS_MAX: usize = 256;

/// At which revision the leaders of the managers began, by term. It follows from the log.
///
/// A later leader begins with everything that an earlier one had. Tables that were set back and went on since have passed what was
/// seen, but they began again below it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Terms(BTreeMap<u64, Revision>);

impl Terms {
    /// An entry of that term comes next, after tables of that revision.
    pub fn next(&mut self, term: u64, revision: Revision) {
        if self.0.last_key_value().is_none_or(|(last, _)| term > *last) {
            self.0.insert(term, revision);
        }
        while self.0.len() > TERMS_MAX {
            self.0.pop_first();
        }
    }

    /// Whether those who led since began with what that leader had.
    pub fn follow(&self, led: Led) -> bool {
        let later = self.0.range(led.term.saturating_add(1)..).next();
        later.is_none_or(|(_, begun)| *begun >= led.revision)
    }

    pub fn last(&self) -> u64 {
        self.0.last_key_value().map_or(0, |(term, _)| *term)
    }
}

/// What a manager knows when somebody has seen tables of some version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// Its own are as new.
    Known,
    /// Its own are older. A manager that follows may be a moment behind. If it leads, and a majority has confirmed that after it heard
    /// of them, they were set back.
    Newer,
    /// The managers were recovered without it.
    Recovered,
}

/// The number that a name holds.
pub fn recovery_bound(binding: Option<&Binding>) -> u64 {
    let bound = binding.and_then(|binding| binding.endpoints.first());
    bound.and_then(|bound| bound.parse().ok()).unwrap_or(0)
}

impl Tables {
    pub fn version(&self) -> TablesVersion {
        TablesVersion {
            recovery: recovery_bound(self.binding(RECOVERY)),
            revision: self.revision(),
        }
    }

    /// Managers that are about to join have no tables yet, and judge nothing.
    pub fn judge(&self, seen: TablesVersion) -> Seen {
        let own = self.version();
        if self.cluster().is_none() || seen <= own {
            Seen::Known
        } else if seen.recovery > own.recovery {
            Seen::Recovered
        } else {
            Seen::Newer
        }
    }

    /// `now_ms`: the time of day, so that two recoveries which know nothing of each other have two numbers. Epochs go by the second in
    /// the number. So where the clock has not passed that of the last one, the number is as far above it as epochs may be unknown, and
    /// still differs with the time.
    pub(super) fn next_recovery(&self, found: &[Inventory], now_ms: u64) -> u64 {
        let known = found.iter().filter_map(|found| found.tables.as_ref());
        let known = known.map(|known| known.recovery).max();
        let last = self.version().recovery.max(known.unwrap_or_default());
        match now_ms / 1_000 > last / 1_000 {
            true => now_ms,
            false => last + (UNKNOWN + 1) * 1_000 + now_ms % HOUR_MS,
        }
    }

    pub(super) fn number_recovery(&mut self, recovery: u64) {
        let binding = Binding {
            revision: self.revision,
            endpoints: vec![recovery.to_string()],
            lease_ms: None,
            expires_ms: None,
        };
        self.bindings.rows.insert(RECOVERY.to_string(), binding);
    }
}
