//! The deferred changes of one shard's logs. A log changes only at its two ends, so the effect of any sequence of
//! changes is a range of older records that remain, followed by new records.

use crate::storage::changes::{Change, Encoded, Entry, LogChange};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use understudy_protocol::store::Generation;

/// A half-open range of versions. It is empty if it does not start before its end.
pub(in crate::storage) type Versions = Range<u64>;

pub(in crate::storage) const ALL_VERSIONS: Versions = 0..u64::MAX;

#[derive(Clone, Debug, Default)]
pub(in crate::storage) struct Logs {
    /// True if the logs of all generations were dropped, before the changes in `changed`.
    pub dropped: bool,
    pub changed: Vec<Log>,
}

#[derive(Clone, Debug)]
pub(in crate::storage) struct Log {
    pub generation: Generation,
    /// The versions for which older data still counts. It ends at the lowest version that was appended or removed.
    pub(super) kept: Versions,
    /// True if records were removed at the end, so that older data may have versions after `kept`.
    pub(super) is_cut: bool,
    /// The new records with their versions, in ascending order. None is below the end of `kept`.
    pub(super) records: VecDeque<(u64, Bytes)>,
}

impl Logs {
    pub(super) fn apply(&mut self, round: &Encoded, entry: &Entry<'_>) {
        let (generation, change) = match entry.change() {
            Change::Put(put) => (put.generation, LogChange::Append(put.version, put.record)),
            Change::Log(generation, change) => (generation, change),
            Change::DropLogs => {
                self.dropped = true;
                return self.changed.clear();
            }
            Change::Key(..) | Change::Patch(..) | Change::Range(..) => {
                unreachable!("the log has its own changes")
            }
        };
        let log = self.of_mut(generation);
        match change {
            LogChange::Append(version, record) => {
                log.end_before(version.0);
                let record = round.bytes().slice_ref(record);
                log.records.push_back((version.0, record));
            }
            LogChange::Remove(version) => {
                log.is_cut |= version.0 < log.kept.end;
                log.end_before(version.0);
            }
            LogChange::Trim(upto) => log.trim(upto.0),
            LogChange::Drop => log.trim(u64::MAX),
        }
    }

    fn of(&self, generation: Generation) -> Option<&Log> {
        self.changed.iter().find(|log| log.generation == generation)
    }

    fn of_mut(&mut self, generation: Generation) -> &mut Log {
        let is_wanted = |log: &Log| log.generation == generation;
        let at = self.changed.iter().position(is_wanted).unwrap_or_else(|| {
            self.changed.push(Log {
                generation,
                kept: ALL_VERSIONS,
                is_cut: false,
                records: VecDeque::new(),
            });
            self.changed.len() - 1
        });
        &mut self.changed[at]
    }

    /// Returns the part of `versions` for which older data still counts.
    pub fn kept(&self, generation: Generation, versions: &Versions) -> Versions {
        let kept = match self.of(generation) {
            _ if self.dropped => 0..0,
            Some(log) => log.kept.clone(),
            None => ALL_VERSIONS,
        };
        versions.start.max(kept.start)..versions.end.min(kept.end)
    }

    /// Returns the new records with these versions.
    pub fn records(
        &self,
        generation: Generation,
        versions: Versions,
    ) -> impl DoubleEndedIterator<Item = &(u64, Bytes)> {
        self.of(generation).into_iter().flat_map(move |log| {
            let index = |version| log.records.partition_point(|(at, _)| *at < version);
            let (first, end) = (index(versions.start), index(versions.end));
            log.records.range(first.min(end)..end)
        })
    }
}

impl Log {
    fn end_before(&mut self, version: u64) {
        self.kept.end = self.kept.end.min(version);
        while self.records.back().is_some_and(|(at, _)| *at >= version) {
            self.records.pop_back();
        }
    }

    fn trim(&mut self, upto: u64) {
        self.kept.start = self.kept.start.max(upto.saturating_add(1));
        let count = self.records.partition_point(|(at, _)| *at <= upto);
        self.records.drain(..count);
    }
}
