//! Places to which a log could be trimmed: how old each is, and how much comes after it.
//!
//! A primary counts what it writes itself. Of the log that it found it looks at a few records, one at a time: where primaries change
//! more often than a log grows old or large, nothing would ever go else.
//!
//! A record that cannot be read is passed over. So a damaged record that no copy needs does no harm, and goes when the log is trimmed.

use crate::record::Record;
use crate::shard::effect::Context;
use crate::shard::local::LocalCopy;
use crate::store::StoreError;
use std::collections::VecDeque;
use understudy_proto::{LogPosition, Version};

/// There is one for every step in bytes of log, and every so long; trimming goes from one to the next.
const POINT_MS: u64 = 10 * 60 * 1_000;
/// Into so many parts the records divide that are looked at in what was found.
const PARTS_FOUND: u64 = 16;

#[derive(Debug)]
pub struct TrimPoints {
    found: FoundLog,
    /// (the record, the bytes of log up to it since this process became primary, the primary's time)
    points: VecDeque<(LogPosition, u64, u64)>,
    bytes: u64,
    step_bytes: u64,
}

/// The log as it was when this process became primary.
#[derive(Debug)]
struct FoundLog {
    end: LogPosition,
    /// What is still to be looked at, the oldest first.
    unseen: VecDeque<Version>,
    /// What was: the record, and its time.
    seen: VecDeque<(LogPosition, u64)>,
    /// Bytes and number of all records that were looked at.
    bytes: u64,
    records: u64,
}

/// A place as it counts now.
#[derive(Clone, Copy)]
struct Place {
    pair: LogPosition,
    bytes_after: u64,
    written_ms: u64,
}

impl TrimPoints {
    /// The log goes on with the record `start`. What was found lies after `base`, up to `end`.
    pub fn new(
        base: LogPosition,
        end: LogPosition,
        start: LogPosition,
        wall_ms: u64,
        step_bytes: u64,
    ) -> Self {
        TrimPoints {
            found: FoundLog::new(base, end),
            points: VecDeque::from([(start, 0, wall_ms)]),
            bytes: 0,
            step_bytes,
        }
    }

    /// Looks at one more record of what was found.
    pub fn look_back(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
    ) -> Result<(), StoreError> {
        self.found.look_back(local, context)
    }

    pub fn note(&mut self, pair: LogPosition, bytes: usize, wall_ms: u64) {
        self.bytes += bytes as u64;
        if self.points.back().is_none_or(|(_, upto, at)| {
            self.bytes - upto >= self.step_bytes || wall_ms.saturating_sub(*at) >= POINT_MS
        }) {
            self.points.push_back((pair, self.bytes, wall_ms));
        }
    }

    /// From the oldest on.
    fn places(&self) -> impl DoubleEndedIterator<Item = Place> {
        let found = self.found.seen.iter().map(|(pair, written_ms)| Place {
            pair: *pair,
            bytes_after: self.found.bytes_after(*pair) + self.bytes,
            written_ms: *written_ms,
        });
        let written = self.points.iter().map(|(pair, upto, written_ms)| Place {
            pair: *pair,
            bytes_after: self.bytes - upto,
            written_ms: *written_ms,
        });
        found.chain(written)
    }

    /// The last one that size or age want gone.
    pub fn wanted(&self, log_bytes: u64, log_age_ms: u64, wall_ms: u64) -> Option<LogPosition> {
        let is_old = |at: u64| wall_ms.saturating_sub(at) > log_age_ms;
        let goes = |place: &Place| place.bytes_after > log_bytes || is_old(place.written_ms);
        let last = self.places().take_while(goes).last();
        last.map(|place| place.pair)
    }

    /// The last one before a record.
    pub fn last_before(&self, end: LogPosition) -> Option<LogPosition> {
        let mut places = self.places().rev().map(|place| place.pair);
        places.find(|pair| *pair < end)
    }

    /// Whether anything is known yet of the size of the log after a record.
    pub fn tell_of(&self, pair: LogPosition) -> bool {
        pair >= self.found.end || self.found.records > 0
    }

    /// Bytes of log after a record, as far as the points tell.
    pub fn bytes_after(&self, pair: LogPosition) -> u64 {
        if pair < self.found.end {
            return self.found.bytes_after(pair) + self.bytes;
        }
        let mut places = self.places();
        places
            .find(|place| place.pair >= pair)
            .map_or(0, |place| place.bytes_after)
    }

    /// The log was trimmed to there.
    pub fn forget(&mut self, base: LogPosition) {
        self.found.forget(base);
        while self
            .points
            .front()
            .is_some_and(|(point, _, _)| *point <= base)
        {
            self.points.pop_front();
        }
    }
}

impl FoundLog {
    fn new(base: LogPosition, end: LogPosition) -> FoundLog {
        let (first, records) = (base.version.0, end.version.0 - base.version.0);
        let ends_of_parts = (1..=PARTS_FOUND).map(|part| first + records * part / PARTS_FOUND);
        let mut unseen: Vec<Version> = ends_of_parts.map(Version).collect();
        unseen.dedup();
        unseen.retain(|version| version.0 > first);
        FoundLog {
            end,
            unseen: unseen.into(),
            seen: VecDeque::new(),
            bytes: 0,
            records: 0,
        }
    }

    fn look_back(&mut self, local: &LocalCopy, context: &Context<'_>) -> Result<(), StoreError> {
        let Some(version) = self.unseen.pop_front() else {
            return Ok(());
        };
        let stored = context.stored;
        // Whoever needs a damaged record finds that out; here another one tells as much.
        let encoded = match stored.record(local.shard(), local.generation(), version) {
            Err(StoreError::Corrupt(_)) => None,
            read => read?,
        };
        if let Some(encoded) = encoded
            && let Ok((record, _)) = Record::decode(&encoded.bytes)
        {
            self.bytes += encoded.bytes.len() as u64;
            self.records += 1;
            self.seen.push_back((record.pair, record.time_ms));
        }
        Ok(())
    }

    /// As much as so many records of those that were looked at.
    fn bytes_after(&self, pair: LogPosition) -> u64 {
        let records = self.end.version.0.saturating_sub(pair.version.0);
        let bytes = u128::from(records) * u128::from(self.bytes) / u128::from(self.records.max(1));
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    fn forget(&mut self, base: LogPosition) {
        self.unseen.retain(|version| *version > base.version);
        self.seen.retain(|(pair, _)| *pair > base);
    }
}
