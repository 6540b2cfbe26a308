//! Maps the position of an orphan to the record in this log that has the same write. The orphan is that write, logged
//! again on a branch that this log does not know. Orphans arrive in position order, so an orphan that depends on a
//! mapped one arrives after it.
//!
//! The map is dropped with the epoch, and its oldest entries are evicted first. A dependent orphan then becomes a
//! conflict, which is safe.

use std::collections::BTreeMap;
use understudy_proto::LogPosition;

const EQUIVALENTS_MAX: usize = 16_384;

/// A record of this log that has the same write as an orphan.
#[derive(Clone, Copy, Debug)]
pub struct Equivalent {
    pub position: LogPosition,
    /// Whether one of the two records was merged. They may then have left their objects in different states.
    pub is_merged: bool,
}

#[derive(Debug, Default)]
pub struct EquivalentRecords(BTreeMap<LogPosition, Equivalent>);

impl EquivalentRecords {
    pub fn insert(&mut self, orphan: LogPosition, equivalent: Equivalent) {
        self.0.insert(orphan, equivalent);
        if self.0.len() > EQUIVALENTS_MAX {
            self.0.pop_first();
        }
    }

    /// Returns the orphan's equivalent, if that is the record at `here`.
    pub fn between(&self, orphan: LogPosition, here: LogPosition) -> Option<Equivalent> {
        let equivalent = self.0.get(&orphan).copied();
        equivalent.filter(|it| it.position == here)
    }

    pub fn orphans_of(&self, here: LogPosition) -> impl Iterator<Item = &LogPosition> {
        let matching = self.0.iter().filter(move |(_, it)| it.position == here);
        matching.map(|(orphan, _)| orphan)
    }
}
