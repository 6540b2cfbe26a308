//! Loads what a read needs into the index: newer records, older records, and the keys of its range.
//!
//! Loading proceeds in short steps, each of which leaves the index valid. Other reads run between the steps, and a read
//! that its client cancels leaves its progress to the retry.
//!
//! The scanned keys are a cache. A read goes through its range in pieces, and a full index forgets the pieces that are done.

use super::Indexed;
use crate::data_node::etcd::kv::KvService;
use crate::data_node::etcd::kv::tombstones::{added_tombstones, removed_tombstones};
use crate::data_node::etcd::object::{before_and_after, entry_of, revision_of, writes_of};
use crate::data_node::etcd::status::{failed, status};
use bytes::Bytes;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Status;
use understudy_etcd::index::{KeyIndex, Summary};
use understudy_etcd::revision;
use understudy_etcd::{COMPACTED, Keys, ObjectState, refusal, to_user_key};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::ReadLevel::Primary;
use understudy_proto::{LogPosition, v1};
use understudy_wire as wire;

pub(super) const LOG_PAGE_BYTES: usize = 256 * 1024;
/// The number of revisions by which one step extends the history.
const STEP_REVISIONS: i64 = 2_048;
/// Steps wait for the primary. Without one, the reads in line would otherwise time out one after the other.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);

/// A read's way through its range.
pub struct Pieces {
    start: Bytes,
    /// The first key of the next piece.
    next: Bytes,
    end: Bytes,
    /// The read needs all revisions from this one to `committed`.
    revision: i64,
    pub committed: LogPosition,
}

enum Step {
    Newer,
    Older,
    Scan(Bytes),
    /// The next piece is loaded up to this key.
    Read(Bytes),
}

impl Pieces {
    pub fn of(keys: &Keys, revision: i64, committed: LogPosition) -> Pieces {
        let (start, end) = keys.bounds();
        Pieces {
            next: start.clone(),
            start,
            end,
            revision,
            committed,
        }
    }

    pub fn is_done(&self) -> bool {
        self.next >= self.end
    }

    fn next_step(&self, index: &Indexed) -> Step {
        let rest = Keys::Range(self.next.clone(), self.end.clone());
        match index.keys.first_gap(&rest) {
            _ if index.position < self.committed => Step::Newer,
            _ if index.keys.oldest() > self.revision => Step::Older,
            Some((from, to)) if from == self.next => Step::Scan(to),
            Some((from, _)) => Step::Read(from),
            None => Step::Read(self.end.clone()),
        }
    }
}

impl KvService {
    /// Calls `read` with the next piece, and with an index that has it. An empty range has one piece.
    pub(in crate::data_node::etcd::kv) async fn read_piece<T>(
        &self,
        pieces: &mut Pieces,
        read: impl FnOnce(&Indexed, &Keys) -> T,
    ) -> Result<T, Status> {
        let mut has_overflowed = false;
        let mut state = acquire(self.index.state.read()).await?;
        loop {
            if let Some(index) = &*state {
                *index.used_at.lock() = Instant::now();
                if index.shard == self.shard.shard_id()
                    && let Step::Read(end) = pieces.next_step(index)
                {
                    let start = std::mem::replace(&mut pieces.next, end.clone());
                    pieces.committed = index.position;
                    return Ok(read(index, &Keys::Range(start, end)));
                }
            }
            drop(state);
            let mut loading = acquire(self.index.state.write()).await?;
            let loaded = self.load_step(&mut loading, pieces).await;
            loaded.map_err(failed)?;
            // An empty index may have room, because it loads only the changes that this read needs.
            let limit = self.index.bytes_max;
            if loading
                .take_if(|index| index.keys.bytes() > limit)
                .is_some()
                && std::mem::replace(&mut has_overflowed, true)
            {
                return Err(Status::resource_exhausted(format!(
                    "the keys that have changed since this revision need more than {limit} bytes of memory; read a newer revision, or raise the node's memory limit"
                )));
            }
            // In a full index, the next step of another read would unload this piece.
            state = loading.downgrade();
        }
    }

    /// Makes room in a nearly full index. The ranges of other reads stay, unless they fill half of it.
    fn make_room(&self, index: &mut KeyIndex, pieces: &Pieces) {
        let limit = self.index.bytes_max;
        if index.bytes() > limit / 8 * 7 {
            if pieces.start < pieces.next {
                index.unload(&pieces.start, &pieces.next);
            }
            if index.bytes() > limit / 2 {
                index.unload(&Bytes::new(), &Bytes::from_static(&[u8::MAX; 2]));
            }
        }
    }

    async fn load_step(&self, state: &mut Option<Indexed>, needs: &Pieces) -> Result<(), Failure> {
        let is_current = |it: &&mut Indexed| it.shard == self.shard.shard_id();
        let Some(index) = state.as_mut().filter(is_current) else {
            *state = Some(self.new_index().await?);
            return Ok(());
        };
        self.make_room(&mut index.keys, needs);
        let is_valid = match needs.next_step(index) {
            Step::Read(_) => true,
            Step::Newer => self.load_newer(index, needs.committed).await?,
            Step::Older => return self.load_older(index, needs.revision).await,
            Step::Scan(to) => self.load_keys(index, &needs.next, &to).await?,
        };
        if !is_valid {
            *state = None;
        }
        Ok(())
    }

    async fn new_index(&self) -> Result<Indexed, Failure> {
        let (shard, identity) = (self.shard.shard_id(), self.shard.own_principal());
        let any_key = Bytes::from_static(COMPACTED);
        let now = self.shard.read(&identity, &any_key, Primary).await?;
        let mut keys = KeyIndex::new(revision::of(now.position));
        for tombstone in now.tombstones() {
            keys.add_tombstone(tombstone, None);
        }
        Ok(Indexed {
            keys,
            shard,
            position: now.position,
            used_at: Mutex::new(Instant::now()),
            remainders: Default::default(),
        })
    }

    /// Adds the records up to `committed`. Returns false if the log does not continue the index, because the log was
    /// trimmed, or a forced promotion has replaced records.
    pub(super) async fn load_newer(
        &self,
        index: &mut Indexed,
        committed: LogPosition,
    ) -> Result<bool, Failure> {
        match self.append_records(index, committed).await {
            Err(failure) if failure.reason == Reason::Compacted => Ok(false),
            result => result,
        }
    }

    async fn append_records(
        &self,
        index: &mut Indexed,
        committed: LogPosition,
    ) -> Result<bool, Failure> {
        let end = revision::of(committed);
        let read = |from, bytes| self.shard.read_records(from, end, committed, bytes);
        while index.position < committed {
            let last = index.position;
            let page = read(revision::of(last) + 1, LOG_PAGE_BYTES).await?;
            let epoch = page
                .first()
                .map(|next| wire::to_log_position(next.pair).epoch);
            if epoch != Some(last.epoch) {
                let again = read(revision::of(last), 1).await?;
                let found = again.first().map(|it| wire::to_log_position(it.pair));
                if page.is_empty() || found != Some(last) {
                    return Ok(false);
                }
            }
            for record in &page {
                add_record(&mut index.keys, record);
                index.position = wire::to_log_position(record.pair);
            }
        }
        Ok(true)
    }

    async fn load_older(&self, index: &mut Indexed, revision: i64) -> Result<(), Failure> {
        // `upkeep` shortens the history only at twice this size, so it does not undo these steps.
        if index.keys.history_bytes() > self.index.bytes_max / 4 {
            let why = "the index has no room for the changes since that revision";
            return Err(Failure::no(Reason::Compacted, why));
        }
        let (shard, last, committed) = (&self.shard, index.keys.oldest(), index.position);
        let start = revision.max(last - STEP_REVISIONS);
        if start > revision {
            // Fail early if the log no longer reaches back that far.
            let first = revision + 1;
            shard.read_records(first, first, committed, 1).await?;
        }
        let (mut older, mut next) = (KeyIndex::new(start), start + 1);
        while next <= last {
            let page = shard.read_records(next, last, committed, LOG_PAGE_BYTES);
            for record in page.await? {
                add_record(&mut older, &record);
                next += 1;
            }
        }
        index.keys.prepend(older);
        Ok(())
    }

    async fn load_keys(
        &self,
        index: &mut Indexed,
        from: &Bytes,
        to: &Bytes,
    ) -> Result<bool, Failure> {
        let identity = self.shard.own_principal();
        let (found, end) = self.shard.scan_page(&identity, from, to).await?;
        let after_scan = self.shard.newest(&identity).await?;
        if !self.load_newer(index, after_scan).await? {
            return Ok(false);
        }
        let found = found.into_iter();
        let found = found.filter_map(|(key, state)| Some((key, summary_of(state)?)));
        index.keys.add_scan(from, &end, found);
        Ok(true)
    }
}

async fn acquire<Guard>(lock: impl Future<Output = Guard>) -> Result<Guard, Status> {
    timeout(LOCK_TIMEOUT, lock)
        .await
        .map_err(|_| status(refusal::TIMEOUT))
}

fn summary_of(state: ObjectState) -> Option<Summary> {
    entry_of(state).as_ref().map(Summary::of)
}

fn add_record(index: &mut KeyIndex, record: &v1::LogRecord) {
    let revision = revision_of(record.pair);
    for tombstone in added_tombstones(record) {
        index.add_tombstone(tombstone, None);
    }
    for tombstone in removed_tombstones(record) {
        index.add_tombstone(tombstone, Some(revision));
    }
    for change in writes_of(record).filter(|change| to_user_key(&change.key).is_some()) {
        match before_and_after(change, revision) {
            Some((before, after)) => {
                let (before, after) = (before.and_then(summary_of), after.and_then(summary_of));
                index.add_change(&change.key, revision, before, after);
            }
            None => index.add_partial_change(&change.key, revision),
        }
    }
}
