//! *Runs*, the form in which RocksDB holds a log: consecutive records, concatenated under the key of the first one.
//! A record begins with its length. Before format 13 every run has one record.
//!
//! A run ends where the next key begins, even if it has more bytes. So the last records of a log are removed without
//! reading anything: the keys from the first removed version on are deleted, and the next run or [`END`] takes that
//! version's key.
//!
//! The record with a version is therefore in the run with the highest key up to that version, or it does not exist.

use super::keys;
use rocksdb::DBRawIterator;
use understudy_protocol::codec::Malformed;

/// The size up to which records are joined. A larger record is a run of its own.
pub(super) const BYTES_MAX: usize = 32 * 1024;
/// No run has more records. Reads rely on this, so it is part of the format.
pub(super) const RECORDS_MAX: u64 = 1_024;
/// The stored value of a run without records, which only ends the run before it.
pub(super) const END: &[u8] = &[0; 4];

/// The size of a record's header.
const RECORD_BYTES_MIN: usize = 30;

/// The remaining records of a run. Their checksums are not verified here.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run<'a>(&'a [u8]);

impl<'a> Run<'a> {
    pub fn of(stored: &'a [u8]) -> Result<Run<'a>, Malformed> {
        match stored {
            [] => Err(Malformed("truncated")),
            END => Ok(Run(&[])),
            _ => Ok(Run(stored)),
        }
    }

    /// Continues with bytes that [`Run::rest`] returned.
    pub fn resume(rest: &'a [u8]) -> Run<'a> {
        Run(rest)
    }

    pub fn rest(self) -> &'a [u8] {
        self.0
    }

    pub fn take_record(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let length = length_of(self.0).ok_or(Malformed("truncated"))?;
        let (record, rest) = self.0.split_at_checked(length).ok_or(Malformed("length"))?;
        self.0 = rest;
        Ok(Some(record))
    }

    /// Skips `count` records, or all if there are fewer.
    pub fn skip(mut self, count: u64) -> Result<Run<'a>, Malformed> {
        for _ in 0..count {
            if self.take_record()?.is_none() {
                break;
            }
        }
        Ok(self)
    }
}

fn length_of(record: &[u8]) -> Option<usize> {
    let length = (u32::from_be_bytes(*record.first_chunk()?) as usize).checked_add(4)?;
    (length >= RECORD_BYTES_MIN).then_some(length)
}

/// Whether the record can be found again in a run. Otherwise it is stored alone, so that it hides no other record.
pub(super) fn is_delimited(record: &[u8]) -> bool {
    length_of(record) == Some(record.len())
}

/// Moves the iterator to the last run that starts at or before a version. `key` returns the key of a version.
///
/// RocksDB's backward search also reads the block before its result, which may be corrupt and belong to another shard.
/// A binary search with forward seeks then finds the run. That still fails if the block after the run is corrupt,
/// because the run's end is then unknown.
pub(super) fn seek(stored: &mut DBRawIterator<'_>, version: u64, key: impl Fn(u64) -> [u8; 20]) {
    let target = key(version);
    stored.seek_for_prev(target);
    if stored.status().is_ok() {
        return;
    }
    let may_start_from = |from| {
        stored.seek(key(from));
        stored.status().is_err() || stored.key().is_some_and(|found| *found <= target[..])
    };
    match search(version, may_start_from) {
        Search::AtLastProbe => {}
        // No key follows this one.
        Search::NoRun => stored.seek(keys::meta(keys::NO_SHARD)),
        Search::Misled => stored.seek_for_prev(target),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Search {
    /// The last probe found the run, or failed.
    AtLastProbe,
    NoRun,
    /// A probe failed, and succeeded when it was repeated. The search may therefore have passed the run.
    Misled,
}

/// Searches for the last run that starts at or before `version`. `may_start_from` probes whether a run starts between
/// its argument and `version`, and also returns true if the read fails.
fn search(version: u64, mut may_start_from: impl FnMut(u64) -> bool) -> Search {
    let (mut low, mut high) = (0, version);
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        match may_start_from(middle) {
            true => low = middle,
            false => high = middle - 1,
        }
    }
    match (may_start_from(low), low) {
        (true, _) => Search::AtLastProbe,
        (false, 0) => Search::NoRun,
        (false, _) => Search::Misled,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_read_errors_never_hide_a_run() {
        const VERSION: u64 = 20;
        for start in (0..=VERSION).map(Some).chain([None]) {
            // Each bit makes one probe fail.
            for failures in 0..1u32 << 6 {
                let (mut probes, mut last) = (0, (0, false));
                let result = search(VERSION, |from| {
                    let fails = failures >> probes & 1 == 1;
                    (probes, last) = (probes + 1, (from, fails));
                    fails || start.is_some_and(|start| from <= start)
                });
                let is_right = match result {
                    Search::AtLastProbe => last.1 || Some(last.0) == start,
                    Search::NoRun => start.is_none(),
                    Search::Misled => failures != 0,
                };
                assert!(is_right, "{result:?} for {start:?} and {failures:06b}");
            }
        }
    }
}
