//! Reads ranges of objects for scans.

use super::{STATE_FAMILIES, read_object};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::Database;
use bytes::Bytes;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::object::Object;
use understudy_protocol::store::{Generation, Page, StoreError};

/// Selects the objects whose keys have the prefix and lie in `start..end`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ObjectRange {
    pub prefix: Bytes,
    pub start: Bytes,
    pub end: Option<Bytes>,
}

/// A page of a scan, with the state from which it was read.
#[derive(Debug)]
pub struct Scanned {
    pub page: Page<(Bytes, Object)>,
    pub generation: Generation,
    /// The page reflects exactly the log up to this position.
    pub position: LogPosition,
}

impl Database {
    /// Returns a page of the live generation's objects in the range after a key, with the replica's log position at the
    /// same moment.
    pub fn scan(
        &self,
        shard: ShardId,
        range: &ObjectRange,
        after: Option<&[u8]>,
        objects_max: usize,
        bytes_max: usize,
    ) -> Result<Scanned, StoreError> {
        let view = self.view(shard, STATE_FAMILIES);
        let meta = view.meta()?;
        let generation = meta.live.generation;
        // In an in_sync shard the objects reflect the log up to the commit point.
        let position = match meta.live.applied {
            Some(applied) => applied,
            None => view.end(&meta)?,
        };
        let mut page = Page {
            items: Vec::new(),
            done: true,
        };
        if let Some(within) = within(shard, generation, range, after) {
            page = view.page(
                Family::Objects,
                &within,
                bytes_max,
                objects_max,
                read_object,
            )?;
        }
        Ok(Scanned {
            page,
            generation,
            position,
        })
    }
}

/// Returns the stored keys for the part of the range after `after`, or `None` if that part is empty.
pub(super) fn within(
    shard: ShardId,
    generation: Generation,
    range: &ObjectRange,
    after: Option<&[u8]>,
) -> Option<KeyRange> {
    let mut within = keys::starting_with(&keys::object(shard, generation, &range.prefix));
    let start = keys::object(shard, generation, &range.start);
    within.from = within.from.max(start);
    if let Some(end) = &range.end {
        within.to = within.to.min(keys::object(shard, generation, end));
    }
    if let Some(key) = after {
        let next = keys::after(&keys::object(shard, generation, key));
        within.from = within.from.max(next);
    }
    (within.from < within.to).then_some(within)
}
