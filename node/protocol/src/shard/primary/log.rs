//! The log as its primary writes it: new records get their numbers here, and the newest are kept for the copies.

use super::cached_record::CachedRecord;
use super::deletions::{Deletions, Reached};
use super::trim_points::TrimPoints;
use crate::evaluate::Written;
use crate::policy::ReplicationFormat;
use crate::record::{Body, Record};
use crate::shard::branch;
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::message::{BranchMode, Subscribe};
use crate::store::StoreError;
use std::collections::VecDeque;
use understudy_proto::limits::RECORDS_MESSAGE_MAX;
use understudy_proto::{CopyId, Epoch, LogPosition};

/// Bytes of durable records that are kept in memory for copies that are a little behind.
const TAIL_BYTES_MAX: u64 = 2 * 1024 * 1024;

#[derive(Debug)]
pub struct Log {
    epoch: Epoch,
    /// The epoch-start record.
    start: LogPosition,
    /// The newest records, without a gap, up to the log's end. Empty: all copies were sent them.
    tail: VecDeque<CachedRecord>,
    tail_bytes: u64,
    /// In which form the namespace wants records sent, as it was last looked up.
    format: ReplicationFormat,
    trim_points: TrimPoints,
    deletions: Deletions,
    /// A copy whose log ends here, or before, needs a record that cannot be read.
    unreadable_after: Option<LogPosition>,
}

impl Log {
    /// `end`: where the log ended when this process became primary.
    pub fn after(local: &LocalCopy, context: &Context<'_>, epoch: Epoch, end: LogPosition) -> Log {
        let (base, start) = (local.base(), local.position());
        Log {
            epoch,
            start,
            tail: VecDeque::new(),
            tail_bytes: 0,
            format: context.clients.replication_format(local.shard()),
            trim_points: TrimPoints::new(
                base,
                end,
                start,
                context.wall_ms,
                local.settings().steps.trim_bytes,
            ),
            deletions: match local.row().oldest_open_cut.is_some() || local.orphans() > 0 {
                true => Deletions::after(end),
                false => Deletions::default(),
            },
            unreadable_after: None,
        }
    }

    /// Begins the epoch with a record that says so. With it comes the batch that carries it.
    pub fn begin(
        local: &mut LocalCopy,
        context: &Context<'_>,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Result<(Log, u64), StoreError> {
        let before = local.position();
        assert!(
            before.epoch < epoch,
            "{}: epoch {epoch} begins at {before}, which it already holds",
            local.shard()
        );
        let record = local.form(context, epoch, Body::EpochStart);
        let encoded = record.encode();
        let batch = local.append_epoch_start(context, record, encoded.clone(), out)?;
        let mut log = Log::after(local, context, epoch, before);
        log.push(CachedRecord::new(encoded));
        Ok((log, batch))
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The first record of the epoch.
    pub fn start(&self) -> LogPosition {
        self.start
    }

    pub fn format(&self) -> ReplicationFormat {
        self.format
    }

    pub fn set_format(&mut self, format: ReplicationFormat) {
        self.format = format;
    }

    pub fn trim_points(&self) -> &TrimPoints {
        &self.trim_points
    }

    /// Learns a little more of how old and how large the log is that was found.
    pub fn look_back(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
    ) -> Result<(), StoreError> {
        self.trim_points.look_back(local, context)
    }

    // ---- new records

    /// What the next record will be.
    pub fn next_pair(&self, local: &LocalCopy) -> LogPosition {
        local.next_pair(self.epoch)
    }

    /// Makes the next record, its dedup entry and what it wrote durable in one batch, and keeps it for the copies.
    pub fn append(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        record: Record,
        written: Written,
        out: &mut Vec<Effect>,
    ) -> u64 {
        let encoded = record.encode();
        // Where objects take records in later than they are sent there are none to send.
        let cached = match self.format == ReplicationFormat::Object && !local.is_in_sync() {
            true => CachedRecord::with_objects(&record, encoded.clone(), &written.after),
            false => CachedRecord::new(encoded.clone()),
        };
        let (pair, bytes) = (encoded.pair, encoded.bytes.len());
        self.deletions.note(&record);
        let batch = local.append(record, encoded, written, out);
        self.trim_points.note(pair, bytes, context.wall_ms);
        self.push(cached);
        batch
    }

    /// Logs something that no client asked for just now.
    pub fn append_own(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        body: Body,
        written: Written,
        out: &mut Vec<Effect>,
    ) -> LogPosition {
        let record = local.form(context, self.epoch, body);
        let pair = record.pair;
        self.append(local, context, record, written, out);
        pair
    }

    fn push(&mut self, cached: CachedRecord) {
        self.tail_bytes += cached.size();
        self.tail.push_back(cached);
    }

    // ---- for the copies

    /// Records after a position and up to another, as far as the memory reaches back; `None`: it does not.
    pub fn tail_after(
        &self,
        after: LogPosition,
        upto: LogPosition,
        bytes_max: usize,
    ) -> Option<Vec<CachedRecord>> {
        let first = self.tail.front()?.record.pair.version.0;
        let skip = (after.version.0 + 1).checked_sub(first)? as usize;
        let mut bytes = 0;
        let fits = |cached: &&CachedRecord| {
            bytes += cached.size();
            bytes <= bytes_max as u64 || bytes == cached.size()
        };
        let records = self
            .tail
            .iter()
            .skip(skip)
            .take_while(|cached| cached.record.pair <= upto);
        Some(
            records
                .take(RECORDS_MESSAGE_MAX)
                .take_while(fits)
                .cloned()
                .collect(),
        )
    }

    /// Keeps what is not durable, and of the rest a little for copies that were not sent it yet. `sent`: what all of them were. Who
    /// missed a message gets it from the store, but for the objects that go with a record: these only the memory has.
    pub fn shorten(&mut self, durable: LogPosition, sent: Option<LogPosition>) {
        let sent = sent.filter(|_| self.format != ReplicationFormat::Object);
        while let Some(front) = self.tail.front() {
            let pair = front.record.pair;
            let is_needed = sent.is_none_or(|sent| pair > sent);
            if pair > durable || (is_needed && self.tail_bytes <= TAIL_BYTES_MAX) {
                break;
            }
            self.tail_bytes -= front.size();
            self.tail.pop_front();
        }
    }

    /// Removes what lies before a record, when the copy may. See [`LocalCopy::trim_to`].
    pub fn trim_to(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        upto: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if local.trim_to(context, upto, out)? {
            self.trim_points.forget(upto);
        }
        Ok(())
    }

    // ---- looking back

    /// Learns what this log deleted after a record of it.
    pub fn reach_deletions(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        after: LogPosition,
    ) -> Result<Reached, StoreError> {
        self.deletions.reach(local, context, after)
    }

    pub fn deletions(&self) -> &Deletions {
        &self.deletions
    }

    /// No cut is open any more. Whoever has orphans all the same has the log read.
    pub fn forget_deletions(&mut self) {
        self.deletions = Deletions::default();
    }

    /// The running checksum after a record of this log.
    pub fn checksum_at(
        &self,
        local: &LocalCopy,
        context: &Context<'_>,
        pair: LogPosition,
    ) -> Result<Option<u64>, StoreError> {
        if let Some(checksum) = local.checksum_at_ends(pair) {
            return Ok(Some(checksum));
        }
        let mut tail = self.tail.iter().rev();
        if let Some(cached) = tail.find(|cached| cached.record.pair == pair) {
            return Ok(Some(cached.record.checksum));
        }
        match local.record(context, pair) {
            Ok(record) => Ok(record.map(|record| record.checksum)),
            // A sound copy that ends there may be all that still has what is damaged here, and could get no full copy.
            Err(error) => {
                local.endures(error.clone())?;
                local.checksum_by_next(context, pair).map(Some).ok_or(error)
            }
        }
    }

    /// A record of this log, durable or not; `None`: it was trimmed.
    pub fn record_at(
        &self,
        local: &LocalCopy,
        context: &Context<'_>,
        pair: LogPosition,
    ) -> Result<Option<Record>, StoreError> {
        let first = self
            .tail
            .front()
            .map_or(0, |cached| cached.record.pair.version.0);
        let at = pair.version.0.checked_sub(first);
        let cached = at.and_then(|at| self.tail.get(at as usize));
        let encoded = match cached.filter(|cached| cached.record.pair == pair) {
            Some(cached) => Some(cached.record.clone()),
            None => local.record(context, pair)?,
        };
        let Some(encoded) = encoded else {
            return Ok(None);
        };
        match Record::decode(&encoded.bytes) {
            Ok((record, _)) => Ok(Some(record)),
            Err(malformed) => Err(StoreError::Corrupt(format!(
                "shard {}: record {pair}: {malformed}",
                local.shard()
            ))),
        }
    }

    /// What a copy needs to go on from that record cannot be read. One that can take over does so when this primary breaks. For
    /// another one a damaged primary goes on, and gives it a full copy.
    pub fn cannot_feed(
        &mut self,
        local: &LocalCopy,
        copy: CopyId,
        after: LogPosition,
        error: StoreError,
    ) -> Result<(), StoreError> {
        if may_take_over(local, copy) {
            return Err(error);
        }
        local.endures(error)?;
        self.unreadable_after = self.unreadable_after.max(Some(after));
        Ok(())
    }

    /// Where a copy's log parts from this one, and what the copy must do.
    pub fn branch_of(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        subscribe: &Subscribe,
    ) -> Result<(LogPosition, BranchMode), StoreError> {
        let (theirs, their_end) = (&subscribe.epoch_starts, subscribe.position);
        let cut = branch::cut(local.epoch_starts(), local.position(), theirs, their_end);
        if cut < local.base() {
            return Ok((cut, BranchMode::Rebuild));
        }
        if cut != their_end {
            return Ok((cut, BranchMode::Undo));
        }
        let checksum = match self.checksum_at(local, context, cut) {
            Ok(checksum) => checksum,
            Err(error) => {
                self.cannot_feed(local, subscribe.copy, cut, error)?;
                None
            }
        };
        let is_fed = self.unreadable_after < Some(cut) || may_take_over(local, subscribe.copy);
        match is_fed && checksum == Some(subscribe.checksum) {
            true => Ok((cut, BranchMode::Records)),
            false => Ok((cut, BranchMode::Rebuild)),
        }
    }
}

/// Whether a failover may choose the copy, as far as the row here tells. That an in-sync set needs the copy does not make it a candidate.
fn may_take_over(local: &LocalCopy, copy: CopyId) -> bool {
    match local.in_sync_set() {
        Some(set) => set.members.contains(&copy) || set.eligible.contains(&copy),
        None => local.row().secondaries.contains(&copy),
    }
}
