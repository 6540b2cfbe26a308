//! Ranges of objects, for scans.

use super::{STATE, read_object};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::Database;
use bytes::Bytes;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::object::Object;
use understudy_protocol::store::{Generation, Page, StoreError};

/// Which objects of a generation, in key order: those that begin with the prefix, from `start` on, before `end`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ObjectRange {
    pub prefix: Bytes,
    pub start: Bytes,
    pub end: Option<Bytes>,
}

/// A page of a scan, and the state that it is of.
#[derive(Debug)]
pub struct Scanned {
    pub page: Page<(Bytes, Object)>,
    pub generation: Generation,
    /// The objects of the page hold the log up to here, no more and no less.
    pub position: LogPosition,
}

impl Database {
    /// Objects of a range of the live generation after a key, until so many bytes or objects are reached, and where the copy stood
    /// at the same moment.
    pub fn scan(
        &self,
        shard: ShardId,
        range: &ObjectRange,
        after: Option<&[u8]>,
        objects_max: usize,
        bytes_max: usize,
    ) -> Result<Scanned, StoreError> {
        let frozen = self.frozen(shard, STATE);
        let meta = frozen.meta()?;
        let generation = meta.live.generation;
        // in_sync: the objects hold the log up to the commit point.
        let position = match meta.live.applied {
            Some(applied) => applied,
            None => frozen.end(&meta)?,
        };
        let mut page = Page {
            items: Vec::new(),
            done: true,
        };
        if let Some(within) = within(shard, generation, range, after) {
            page = frozen.page(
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

/// The stored keys of a range after a key; `None`: there are none.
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
