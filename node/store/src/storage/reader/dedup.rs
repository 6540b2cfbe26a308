//! Dedup entries in the order of their ids: those in memory, merged with those that are flushed.

use super::{Order, corrupt, unknown};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::Database;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::{ClientId, RequestId, ShardId};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::store::{Generation, Page, PageBudget, StoreError};

/// What a dedup entry takes at least, with its id.
const FILED_BYTES_MIN: usize = 48;
/// So much is read of both at least, and then more and more, when entries in memory are merged with those that are flushed.
const LOOKED_AT_BYTES: std::ops::RangeInclusive<usize> = 4 * 1024..=64 * 1024;

impl Database {
    /// The client with the newest id of all that have an entry in the generation; ids begin with the time.
    pub fn newest_client(
        &self,
        shard: ShardId,
        generation: Generation,
    ) -> Result<Option<ClientId>, StoreError> {
        let flushed = self.last_flushed(shard, &keys::of_generation(shard, generation))?;
        let newest = flushed.max(self.dedup_memtable.last((shard, generation)));
        Ok(newest.map(|id| id.client))
    }

    pub(super) fn last_flushed(
        &self,
        shard: ShardId,
        range: &KeyRange,
    ) -> Result<Option<RequestId>, StoreError> {
        let frozen = self.frozen(shard, &[Family::Dedup]);
        frozen.first(Family::Dedup, range, Order::Falling, |key, _| read_id(key))
    }

    fn flushed_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<RequestId>,
        upto: Option<RequestId>,
        bytes_max: usize,
    ) -> Result<Page<(RequestId, DedupEntry)>, StoreError> {
        let mut range = keys::of_generation(shard, generation);
        if let Some(id) = after {
            range.from = keys::after(&keys::dedup(shard, generation, id));
        }
        if let Some(id) = upto {
            range.to = keys::after(&keys::dedup(shard, generation, id));
        }
        self.page(shard, Family::Dedup, &range, bytes_max, read_entry)
    }

    /// Dedup entries after an id and up to another one, from memory and from the family.
    pub(super) fn dedup_between(
        &self,
        shard: ShardId,
        generation: Generation,
        mut after: Option<RequestId>,
        last: Option<RequestId>,
        bytes_max: usize,
    ) -> Result<Page<(RequestId, DedupEntry)>, StoreError> {
        let mut looked = bytes_max.max(*LOOKED_AT_BYTES.start());
        loop {
            let most = looked / FILED_BYTES_MIN;
            // First what is in memory: what is flushed meanwhile is then in both.
            let of = (shard, generation);
            let told = self.dedup_memtable.after(of, after, last, most);
            let wanted = if told.is_empty() { bytes_max } else { looked };
            let flushed = self.flushed_after(shard, generation, after, last, wanted)?;
            if told.is_empty() {
                return Ok(flushed);
            }
            let last_told = told.last().filter(|_| told.len() == most);
            let last_flushed = flushed.items.last().filter(|_| !flushed.done);
            let ends = [
                last_told.map(|(id, _)| *id),
                last_flushed.map(|(id, _)| *id),
            ];
            // Beyond it one of the two may have more.
            let upto = ends.into_iter().flatten().min();
            let page = merged(flushed.items, told, upto, bytes_max);
            if page.done || !page.items.is_empty() {
                return Ok(page);
            }
            after = upto;
            // Much of both cancels out, and each look into the family costs the same.
            looked = looked.max((looked * 4).min(*LOOKED_AT_BYTES.end()));
        }
    }
}

/// A page of both, up to an id; what is told takes the place of what is flushed.
fn merged(
    flushed: Vec<(RequestId, DedupEntry)>,
    told: Vec<(RequestId, Option<DedupEntry>)>,
    upto: Option<RequestId>,
    bytes_max: usize,
) -> Page<(RequestId, DedupEntry)> {
    let flushed = flushed.into_iter().map(|(id, entry)| (id, Some(entry)));
    let mut all: BTreeMap<RequestId, Option<DedupEntry>> = flushed.collect();
    all.extend(told);
    let mut budget = PageBudget::new(bytes_max);
    let mut items = Vec::new();
    for (id, entry) in all {
        if upto.is_some_and(|upto| id > upto) {
            break;
        }
        let Some(entry) = entry else { continue };
        if !budget.takes(FILED_BYTES_MIN + entry.outcome.size()) {
            return Page { items, done: false };
        }
        items.push((id, entry));
    }
    let done = upto.is_none();
    Page { items, done }
}

fn read_id(key: &[u8]) -> Result<RequestId, StoreError> {
    keys::parse_dedup(key).map_err(|e| unknown(Family::Dedup, key, e))
}

pub(in crate::storage) fn read_entry(
    key: &[u8],
    value: &[u8],
) -> Result<(usize, (RequestId, DedupEntry)), StoreError> {
    let id = read_id(key)?;
    let entry = DedupEntry::decode(Bytes::copy_from_slice(value))
        .map_err(|e| corrupt(Family::Dedup, key, e))?;
    // The id's 24 bytes and the value, without shard and generation.
    Ok((24 + value.len(), (id, entry)))
}
