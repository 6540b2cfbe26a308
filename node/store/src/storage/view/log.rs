//! Reads the log in a `ReadView`: the runs in RocksDB (`runs.rs`), followed by the records of the in-memory layers.

use super::frozen::ReadView;
use crate::storage::decode::{corrupt, current, unknown_key};
use crate::storage::deferred::{ALL_VERSIONS, Versions};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::runs::{self, Run};
use bytes::Bytes;
use rocksdb::DBRawIterator;
use understudy_proto::{LogPosition, Version};
use understudy_protocol::codec::Malformed;
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::store::{Generation, Meta, PageBudget, StoreError};

/// A callback for a version and its unverified record. Returns whether to continue.
type Visit<'a> = &'a mut dyn FnMut(Version, &[u8]) -> Result<bool, StoreError>;

/// The place of a log's last record.
enum Last<'a> {
    Deferred(Version, &'a [u8]),
    /// In RocksDB, if it has any of these versions.
    Among(Versions),
}

impl ReadView<'_> {
    /// Returns the log position of the last record. Its epoch is the last one that started at or before it.
    pub fn end(&self, meta: &Meta) -> Result<LogPosition, StoreError> {
        let generation = meta.live.generation;
        let last = match self.last_deferred(generation) {
            Last::Deferred(version, _) => Some(version),
            Last::Among(versions) => {
                let (log_ends, state) = self.log_ends();
                let search =
                    |versions| self.last_stored(generation, versions, |version, _| Ok(version));
                log_ends.get(state, (self.shard(), generation), versions, search)?
            }
        };
        let Some(version) = last else {
            return Ok(meta.live.base);
        };
        let mut starts = meta.live.epoch_starts.iter().rev();
        let start = starts.find(|start| start.version <= version);
        let error = Malformed("a record before the first epoch");
        let start = start.ok_or_else(|| self.corrupt_record(generation, version, error))?;
        Ok(LogPosition { version, ..*start })
    }

    pub fn last_record(&self, generation: Generation) -> Result<Option<EncodedRecord>, StoreError> {
        self.last(generation, |version, bytes| {
            self.check_record(generation, version, bytes)
        })
    }

    pub fn record(
        &self,
        generation: Generation,
        version: Version,
    ) -> Result<Option<EncodedRecord>, StoreError> {
        let (only, mut found) = (version.0..version.0.saturating_add(1), None);
        self.each_record(generation, only, &mut |version, bytes| {
            found = Some(self.check_record(generation, version, bytes)?);
            Ok(false)
        })?;
        Ok(found)
    }

    /// Returns consecutive records from a version on, while they fit.
    pub fn records(
        &self,
        generation: Generation,
        from: Version,
        bytes_max: usize,
    ) -> Result<Vec<EncodedRecord>, StoreError> {
        let (mut budget, mut page) = (PageBudget::new(bytes_max), Vec::<EncodedRecord>::new());
        self.each_record(generation, from.0..u64::MAX, &mut |version, bytes| {
            let last = page.last().map(|record| record.position.version);
            if last.is_some_and(|last| last.next() != version) {
                let missing = Malformed("records before it are missing");
                return Err(self.corrupt_record(generation, version, missing));
            }
            let fits = budget.try_add(bytes.len());
            if fits {
                page.push(self.check_record(generation, version, bytes)?);
            }
            Ok(fits)
        })?;
        Ok(page)
    }

    /// Passes records to `emit` in pages. Returns false if `emit` stopped the read.
    pub fn record_pages(
        &self,
        generation: Generation,
        versions: Versions,
        bytes_max: usize,
        mut emit: impl FnMut(Vec<EncodedRecord>) -> bool,
    ) -> Result<bool, StoreError> {
        let (mut budget, mut page) = (PageBudget::new(bytes_max), Vec::new());
        let done = self.each_record(generation, versions, &mut |version, bytes| {
            if !budget.try_add(bytes.len()) {
                if !emit(std::mem::take(&mut page)) {
                    return Ok(false);
                }
                budget = PageBudget::new(bytes_max);
                budget.try_add(bytes.len());
            }
            page.push(self.check_record(generation, version, bytes)?);
            Ok(true)
        })?;
        Ok(done && (page.is_empty() || emit(page)))
    }

    /// Whether any generation has a record.
    pub fn has_records(&self) -> Result<bool, StoreError> {
        let has_last = |generation| Ok(self.last(generation, |_, _| Ok(()))?.is_some());
        let layers = self.overlay().logs();
        for log in layers.iter().flat_map(|logs| &logs.changed) {
            if has_last(log.generation)? {
                return Ok(true);
            }
        }
        if layers.iter().any(|logs| logs.dropped) {
            return Ok(false);
        }
        let mut stored = self.stored(Family::Log, &keys::of_shard(self.shard()), true);
        stored.seek_to_first();
        while let Some((key, _)) = current(&stored, Family::Log)? {
            let generation = keys::generation_of(key);
            let generation = generation.map_err(|e| unknown_key(Family::Log, key, e))?;
            if has_last(generation)? {
                return Ok(true);
            }
            stored.seek(keys::of_generation(self.shard(), generation).to);
        }
        Ok(false)
    }

    /// Applies `read` to the last record.
    fn last<T>(
        &self,
        generation: Generation,
        read: impl Fn(Version, &[u8]) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        match self.last_deferred(generation) {
            Last::Deferred(version, bytes) => read(version, bytes).map(Some),
            Last::Among(versions) => self.last_stored(generation, versions, read),
        }
    }

    fn last_deferred(&self, generation: Generation) -> Last<'_> {
        let mut versions = ALL_VERSIONS;
        for logs in self.overlay().logs() {
            if let Some((version, bytes)) = logs.records(generation, versions.clone()).next_back() {
                return Last::Deferred(Version(*version), bytes);
            }
            versions = logs.kept(generation, &versions);
        }
        Last::Among(versions)
    }

    /// Applies `read` to the last record in RocksDB that has one of these versions.
    fn last_stored<T>(
        &self,
        generation: Generation,
        mut versions: Versions,
        read: impl Fn(Version, &[u8]) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        if versions.is_empty() {
            return Ok(None);
        }
        let mut stored = self.runs(generation, &versions, true);
        let key = |version| keys::record(self.shard(), generation, Version(version));
        while !versions.is_empty() {
            runs::seek(&mut stored, versions.end - 1, key);
            let Some((start, value)) = current_run(&stored)? else {
                break;
            };
            let malformed = |error| self.corrupt_record(generation, Version(start), error);
            let (mut run, mut last) = (Run::of(value).map_err(malformed)?, None);
            for version in start..versions.end {
                match run.take_record().map_err(malformed)? {
                    Some(bytes) => last = Some((version, bytes)),
                    None => break,
                }
            }
            if let Some((version, bytes)) = last {
                let is_kept = version >= versions.start;
                return is_kept.then(|| read(Version(version), bytes)).transpose();
            }
            versions.end = start;
        }
        Ok(None)
    }

    /// Visits the records with these versions in ascending order. Returns false if `visit` stopped the read.
    fn each_record(
        &self,
        generation: Generation,
        mut versions: Versions,
        visit: Visit<'_>,
    ) -> Result<bool, StoreError> {
        let mut layers = Vec::new();
        for logs in self.overlay().logs() {
            layers.push(logs.records(generation, versions.clone()));
            versions = logs.kept(generation, &versions);
        }
        if !versions.is_empty() && !self.each_stored(generation, versions, visit)? {
            return Ok(false);
        }
        for (version, bytes) in layers.into_iter().rev().flatten() {
            if !visit(Version(*version), bytes)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn each_stored(
        &self,
        generation: Generation,
        versions: Versions,
        visit: Visit<'_>,
    ) -> Result<bool, StoreError> {
        let key = |version| keys::record(self.shard(), generation, Version(version));
        let first = key(versions.start);
        let mut stored = self.runs(generation, &versions, false);
        stored.seek(first);
        if stored.key() != Some(&first[..]) {
            runs::seek(&mut stored, versions.start, key);
            if current(&stored, Family::Log)?.is_none() {
                stored.seek(first);
            }
        }
        let mut rest = Vec::new();
        while let Some((start, value)) = current_run(&stored)? {
            let malformed = |error| self.corrupt_record(generation, Version(start), error);
            // No later key is at or below this version, so its record is valid without a look at the next key.
            let version = start.max(versions.start);
            let run = Run::of(value).and_then(|run| run.skip(version - start));
            let mut run = run.map_err(malformed)?;
            if let Some(bytes) = run.take_record().map_err(malformed)?
                && !visit(Version(version), bytes)?
            {
                return Ok(false);
            }
            run.rest().clone_into(&mut rest);
            stored.next();
            let end = current_run(&stored)?.map_or(versions.end, |(next, _)| next);
            let mut run = Run::resume(&rest);
            for version in version.saturating_add(1)..end {
                let Some(bytes) = run.take_record().map_err(malformed)? else {
                    break;
                };
                if !visit(Version(version), bytes)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Returns an iterator over the runs that may contain these versions.
    fn runs(&self, generation: Generation, versions: &Versions, fill: bool) -> DBRawIterator<'_> {
        let key = |version| keys::record(self.shard(), generation, Version(version)).to_vec();
        let mut range: KeyRange = keys::of_generation(self.shard(), generation);
        range.from = key(versions.start.saturating_sub(runs::RECORDS_MAX));
        if versions.end < u64::MAX {
            range.to = key(versions.end);
        }
        self.stored(Family::Log, &range, fill)
    }

    fn check_record(
        &self,
        generation: Generation,
        version: Version,
        bytes: &[u8],
    ) -> Result<EncodedRecord, StoreError> {
        let checked = EncodedRecord::check(self.shard(), Bytes::copy_from_slice(bytes));
        let checked = checked.and_then(|record| match record.position.version == version {
            true => Ok(record),
            false => Err(Malformed("record under another one's key")),
        });
        checked.map_err(|error| self.corrupt_record(generation, version, error))
    }

    pub fn corrupt_record(
        &self,
        generation: Generation,
        version: Version,
        error: Malformed,
    ) -> StoreError {
        let key = keys::record(self.shard(), generation, version);
        corrupt(Family::Log, &key, error)
    }
}

/// Returns the first version and the stored value of the iterator's run.
fn current_run<'a>(stored: &'a DBRawIterator<'_>) -> Result<Option<(u64, &'a [u8])>, StoreError> {
    let Some((key, value)) = current(stored, Family::Log)? else {
        return Ok(None);
    };
    let version = keys::parse_record(key).map_err(|e| unknown_key(Family::Log, key, e))?;
    Ok(Some((version.0, value)))
}
