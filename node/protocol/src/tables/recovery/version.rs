//! Orders versions of the tables, and detects that a peer has seen newer tables than this manager has.
//!
//! A revision alone is not enough: after a recovery, two groups of managers may continue from the same tables. So each
//! recovery has an increasing number, and tables of a later recovery are newer regardless of their revision. The number
//! is stored in a binding, because managers of release 558b942 keep bindings but would drop an unknown setting.

use crate::tables::bindings::Binding;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use understudy_proto::ids::Revision;

/// The binding that holds the recovery number.
pub const RECOVERY: &str = "understudy/recovery";

/// A version of the tables, ordered by recovery and then by revision.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TablesVersion {
    /// The recovery number. 0 if the managers were never recovered, or only by a version that did not number
    /// recoveries.
    pub recovery: u64,
    pub revision: Revision,
}

impl TablesVersion {
    /// Returns the oldest version that a node accepts after this recovery has fenced it.
    pub fn fence(recovery: u64) -> TablesVersion {
        TablesVersion {
            recovery,
            revision: Revision::ZERO,
        }
    }
}

impl fmt::Display for TablesVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.recovery {
            0 => write!(f, "revision {}", self.revision),
            recovery => write!(f, "revision {} of recovery {recovery}", self.revision),
        }
    }
}

/// An observation that the leader of a Raft term had tables of this revision.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(default)]
pub struct LeaderMark {
    /// 0 if no leader is known.
    pub term: u64,
    pub revision: Revision,
    /// A random id of the leader's process.
    pub process: u64,
}

/// The newest tables and the newest leader that a process has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SeenTables {
    pub newest: TablesVersion,
    pub leader: LeaderMark,
}

impl SeenTables {
    pub fn add(&mut self, other: SeenTables) {
        self.newest = self.newest.max(other.newest);
        self.leader = self.leader.max(other.leader);
    }
}

impl From<TablesVersion> for SeenTables {
    fn from(newest: TablesVersion) -> SeenTables {
        let leader = LeaderMark::default();
        SeenTables { newest, leader }
    }
}

/// The maximum number of remembered terms. A manager that was away for longer can still distinguish later terms from
/// earlier ones.
const TERMS_MAX: usize = 256;

/// The revision at which each Raft term began, derived from the log.
///
/// A later leader starts with everything that an earlier leader had. Tables that were rolled back may have passed an
/// observed revision again, but one of their terms began below it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Terms(BTreeMap<u64, Revision>);

impl Terms {
    /// Records that the next entry has this term, while the tables have this revision.
    pub fn record(&mut self, term: u64, revision: Revision) {
        if self.0.last_key_value().is_none_or(|(last, _)| term > *last) {
            self.0.insert(term, revision);
        }
        while self.0.len() > TERMS_MAX {
            self.0.pop_first();
        }
    }

    /// Whether the next term after the observed leader's began at or above that leader's revision.
    pub fn is_consistent_with(&self, leader: LeaderMark) -> bool {
        let later = self.0.range(leader.term.saturating_add(1)..).next();
        later.is_none_or(|(_, start)| *start >= leader.revision)
    }

    /// Whether tables with these terms, which end at `revision`, can have had the observed leader.
    pub fn admit(&self, revision: Revision, leader: LeaderMark) -> bool {
        // The leader began with every change of an earlier term.
        let from_earlier_terms = match self.0.range(leader.term..).next() {
            _ if self.0.range(..leader.term).next().is_none() => Revision::ZERO,
            Some((_, start)) => *start,
            None => revision,
        };
        self.is_consistent_with(leader) && from_earlier_terms <= leader.revision
    }

    pub fn last(&self) -> u64 {
        self.0.last_key_value().map_or(0, |(term, _)| *term)
    }
}

/// The result of comparing a manager's tables with a version that a peer has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The manager's tables are at least as new.
    Known,
    /// The peer has seen newer tables. A follower may just be lagging. A leader whose leadership a majority confirms
    /// afterwards was rolled back.
    Newer,
    /// The managers were recovered without this manager.
    Recovered,
}

/// Parses the recovery number from its binding; 0 if there is none.
pub fn recovery_number(binding: Option<&Binding>) -> u64 {
    let bound = binding.and_then(|binding| binding.endpoints.first());
    bound.and_then(|bound| bound.parse().ok()).unwrap_or(0)
}
