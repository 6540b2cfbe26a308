//! Measures the log that a primary inherited, in bounded steps.
//!
//! The log is divided into parts of equally many records. The last record of each part is sampled for its age. The parts are
//! then counted from the newest to the oldest, so that a log over its size limit is trimmed without being read completely.
//! Bytes that were not counted yet, or cannot be read, count as 0. So no estimate can make a trim remove too much.

use super::TrimPoint;
use crate::record::Record;
use crate::shard::step::Step;
use crate::store::StoreError;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use understudy_proto::{LogPosition, Version};

const PARTS: u64 = 16;
/// The minimum charge for one read.
const READ_COST_BYTES: u64 = 8 * 1024;

#[derive(Debug)]
pub struct InheritedLog {
    pub end: LogPosition,
    /// The versions that are still to be sampled, and to be counted, oldest first.
    unsampled: VecDeque<u64>,
    uncounted: Vec<Range<u64>>,
    /// For each trim point, the counted bytes that directly follow it, and a time at which it had been written.
    points: BTreeMap<LogPosition, (u64, u64)>,
    /// The bytes and the number of all records that were read.
    read: (u64, u64),
}

impl InheritedLog {
    pub fn new(base: LogPosition, end: LogPosition) -> InheritedLog {
        let (first, records) = (base.version.0 + 1, end.version.0 - base.version.0);
        let start = |part| first + records * part / PARTS;
        let parts = (0..PARTS).map(|part| start(part)..start(part + 1));
        let uncounted: Vec<_> = parts.filter(|it| !it.is_empty()).collect();
        InheritedLog {
            end,
            unsampled: uncounted.iter().map(|it| it.end - 1).collect(),
            uncounted,
            points: BTreeMap::new(),
            read: (0, 0),
        }
    }

    /// Takes one sample, and counts about `budget` bytes in pages of `page_bytes`.
    pub fn measure(
        &mut self,
        step: &Step<'_>,
        mut budget: u64,
        page_bytes: u64,
    ) -> Result<(), StoreError> {
        if let Some(version) = self.unsampled.pop_front()
            && let Some((record, ..)) = self.read(step, &(version..version + 1), 1)?
        {
            self.points.entry(record.position).or_default().1 = record.time_ms;
        }
        while budget > 0
            && let Some(mut part) = self.uncounted.pop()
        {
            let Some((first, records, bytes)) = self.read(step, &part, page_bytes.min(budget))?
            else {
                continue;
            };
            self.points
                .entry(first.previous)
                .or_insert((0, first.time_ms))
                .0 = bytes;
            budget = budget.saturating_sub(bytes.max(READ_COST_BYTES));
            part.start = first.position.version.0 + records;
            self.uncounted.extend((!part.is_empty()).then_some(part));
        }
        Ok(())
    }

    /// Reads a page, and returns its first record, its number of records and its size. A corrupt page is skipped: code that
    /// needs its records will detect the damage, and otherwise the damage disappears when the log is trimmed.
    fn read(
        &mut self,
        step: &Step<'_>,
        versions: &Range<u64>,
        bytes_max: u64,
    ) -> Result<Option<(Record, u64, u64)>, StoreError> {
        let (shard, generation, from) = (
            step.shard(),
            step.local.generation(),
            Version(versions.start),
        );
        let mut page = match step
            .stored
            .records(shard, generation, from, bytes_max as usize)
        {
            Err(StoreError::Corrupt(_)) => return Ok(None),
            page => page?,
        };
        page.retain(|it| versions.contains(&it.position.version.0));
        let (bytes, records) = (
            page.iter().map(|it| it.bytes.len() as u64).sum(),
            page.len() as u64,
        );
        self.read = (self.read.0 + bytes, self.read.1 + records);
        let first = page.first().and_then(|it| Record::decode(&it.bytes).ok());
        Ok(first.map(|(first, _)| (first, records, bytes)))
    }

    /// Returns the trim points, oldest first. `later_bytes` is the size of the log after the inherited part.
    pub fn points(&self, later_bytes: u64) -> impl Iterator<Item = TrimPoint> {
        let total = self.bytes_after(LogPosition::ZERO) + later_bytes;
        self.points
            .iter()
            .scan(total, |left, (position, (bytes, written_ms))| {
                let bytes_after = std::mem::replace(left, *left - bytes);
                Some(TrimPoint {
                    position: *position,
                    bytes_after,
                    written_ms: *written_ms,
                })
            })
    }

    /// Returns the counted bytes after `position`.
    pub fn bytes_after(&self, position: LogPosition) -> u64 {
        self.points
            .range(position..)
            .map(|(_, (bytes, _))| bytes)
            .sum()
    }

    /// Estimates the bytes after `version`, for display only.
    pub fn estimate_bytes_after(&self, version: Version) -> u64 {
        let (bytes, records) = self.read;
        self.end
            .version
            .0
            .saturating_sub(version.0)
            .saturating_mul(bytes / records.max(1))
    }

    pub fn on_trimmed(&mut self, base: LogPosition) {
        self.unsampled.retain(|version| *version > base.version.0);
        self.uncounted.retain_mut(|part| {
            part.start = part.start.max(base.version.0 + 1);
            part.start < part.end
        });
        self.points.retain(|position, _| *position >= base);
    }
}
