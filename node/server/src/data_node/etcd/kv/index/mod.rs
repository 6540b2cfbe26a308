//! The node's [`KeyIndex`], which serves large ranges and older revisions.
//!
//! The first such read creates the index. Each read loads what it still lacks (`load`), selects its keys, and then fetches
//! their values (`values`). While the index is in use, `upkeep` feeds it the log, so that no read finds it far behind.

mod load;
mod upkeep;
mod values;

pub use load::Pieces;
pub use upkeep::run;

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::RwLock;
use tokio::time::Instant;
use tonic::Status;
use understudy_etcd::Keys;
use understudy_etcd::index::KeyIndex;
use understudy_proto::{LogPosition, ShardId};

/// The limit of the index and of one response. etcd sends no larger message either.
pub const BYTES_MAX: usize = i32::MAX as usize;
/// A memory limit lowers that to this fraction of itself. The index keeps at least `BYTES_MIN`.
const MEMORY_DIVISOR: u64 = 4;
const BYTES_MIN: usize = 64 * 1024 * 1024;
const PAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The number of paged lists whose remaining keys need not be counted again.
const REMAINDERS_MAX: usize = 64;

#[derive(Debug)]
pub struct SharedIndex {
    bytes_max: usize,
    response_bytes_max: usize,
    state: RwLock<Option<Indexed>>,
}

/// An index, and the log that it was derived from.
#[derive(Debug)]
pub struct Indexed {
    pub keys: KeyIndex,
    shard: Option<ShardId>,
    /// The last record that was added.
    pub position: LogPosition,
    used_at: Mutex<Instant>,
    pub remainders: Arc<Remainders>,
}

#[derive(Debug, Default)]
pub struct Remainders(Mutex<VecDeque<Remainder>>);

/// The number of keys that a paged list has left.
#[derive(Debug)]
struct Remainder {
    keys: Keys,
    revision: i64,
    count: usize,
}

impl SharedIndex {
    pub fn new(memory_limit: Option<u64>) -> SharedIndex {
        let share = memory_limit.map_or(BYTES_MAX, |limit| (limit / MEMORY_DIVISOR) as usize);
        SharedIndex {
            bytes_max: share.clamp(BYTES_MIN, BYTES_MAX),
            response_bytes_max: share.min(BYTES_MAX),
            state: RwLock::default(),
        }
    }

    /// Whether the range is known to be too large for the primary to read in one step.
    pub fn is_large(&self, keys: &Keys) -> bool {
        let state = self.state.try_read();
        state.is_ok_and(|state| state.as_ref().is_some_and(|it| it.keys.is_large(keys)))
    }

    /// The size at which a page of a list ends early. The client continues because of `more`.
    pub fn page_bytes(&self) -> usize {
        PAGE_BYTES_MAX.min(self.response_bytes_max / 4)
    }

    /// Refuses an oversized response as etcd's gRPC server does.
    pub fn check_response_size(&self, bytes: usize) -> Result<(), Status> {
        match bytes <= self.response_bytes_max {
            true => Ok(()),
            false => Err(Status::resource_exhausted(format!(
                "grpc: trying to send message larger than max ({bytes} vs. {})",
                self.response_bytes_max
            ))),
        }
    }
}

impl Remainders {
    /// Returns the number of keys, if the range is the rest of a list.
    pub fn take(&self, keys: &Keys, revision: i64) -> Option<usize> {
        let mut all = self.0.lock();
        let at = all
            .iter()
            .position(|it| it.revision == revision && it.keys == *keys)?;
        Some(all.remove(at)?.count)
    }

    /// Remembers that `count` keys of the range follow the key `last`.
    pub fn keep(&self, keys: &Keys, last: &Bytes, revision: i64, count: usize) {
        let end = Bytes::copy_from_slice(&keys.bounds().1);
        let keys = Keys::Range([&last[..], &[0]].concat().into(), end);
        let mut all = self.0.lock();
        all.push_front(Remainder {
            keys,
            revision,
            count,
        });
        all.truncate(REMAINDERS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_memory_limit_bounds_responses() {
        const MIB: usize = 1024 * 1024;
        for (limit, largest) in [
            (None, BYTES_MAX),
            (Some(1 << 30), 256 * MIB),
            (Some(1 << 27), 32 * MIB),
        ] {
            let index = SharedIndex::new(limit);
            assert!(index.check_response_size(largest).is_ok());
            assert!(index.check_response_size(largest + 1).is_err());
        }
    }
}
