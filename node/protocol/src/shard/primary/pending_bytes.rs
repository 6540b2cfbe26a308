//! Limits the memory of the writes that a primary holds: uncommitted records with the objects that they change,
//! outcomes that are not sent yet, and writes that wait for a hand-over. A count cannot do that, because a small append
//! to a large value keeps two large values in memory.
//!
//! All primaries of a driver share one limit. A shard may hold as many bytes as are still free. So a shard that cannot
//! commit takes about half of the limit, and leaves room for the others. The pending writes of a node's other drivers can
//! count against the limit too, like those of another shard.
//!
//! # Why the invariants hold
//!
//! The limit only refuses a request before it has any effect, or postpones a record that the primary logs on its own
//! initiative. The limit on the number of pending records does the same. A shard without pending writes always has
//! room, so other shards cannot stall it (I13).

use crate::evaluate::Written;
use crate::shard::local::LocalReplica;
use std::collections::VecDeque;
use understudy_proto::{LogPosition, Version};

/// The approximate memory of a pending write, apart from its keys and values.
const OVERHEAD_BYTES: usize = 512;
/// Each shard may use this fraction of the limit, however much the others hold.
const GUARANTEED_DIVISOR: usize = 64;
/// The maximum capacity that an empty queue retains.
const CAPACITY_KEPT: usize = 64;

/// The memory that the records of a primary's epoch take, with the objects that they change.
#[derive(Debug, Default)]
pub struct LoggedBytes {
    total: u64,
    /// The version and size of each uncommitted record, oldest first.
    records: VecDeque<(Version, usize)>,
    uncommitted: usize,
}

impl LoggedBytes {
    /// Returns the sum over all records so far. Its increase limits the work of one step.
    pub fn total(&self) -> u64 {
        self.total
    }

    pub fn uncommitted(&self) -> usize {
        self.uncommitted
    }

    pub fn on_logged(&mut self, local: &LocalReplica, position: LogPosition, bytes: usize) {
        let bytes = with_overhead(bytes);
        self.total += bytes as u64;
        if local.is_in_sync() {
            self.records.push_back((position.version, bytes));
            self.uncommitted += bytes;
        }
    }

    pub fn on_committed(&mut self, upto: Version) {
        while let Some((version, bytes)) = self.records.front()
            && *version <= upto
        {
            self.uncommitted -= bytes;
            self.records.pop_front();
        }
        if self.records.is_empty() {
            self.records.shrink_to(CAPACITY_KEPT);
        }
    }
}

/// Returns the memory of a pending write whose keys and values have this size.
pub fn with_overhead(bytes: usize) -> usize {
    bytes + OVERHEAD_BYTES
}

/// Returns the size of the old and the new states of the written objects.
pub fn object_bytes(written: &Written) -> usize {
    let after = written.after.iter().map(|(_, object)| object);
    let states = written.before.iter().chain(after).flatten();
    states.map(|object| object.size()).sum()
}

/// Whether a shard that holds `own` bytes may take another write, while the driver's other shards hold `others`.
pub fn has_room(own: usize, others: usize, limit: usize) -> bool {
    let free = limit.saturating_sub(own + others);
    own <= free.max(limit / GUARANTEED_DIVISOR)
}
