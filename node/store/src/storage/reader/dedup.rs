//! Range reads of dedup entries in id order. They merge the *recent* entries, which are only in memory, with the
//! *flushed* ones in the `dedup` column family.

use crate::storage::database::Database;
use crate::storage::decode::{read_entry, read_id};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::view::Order;
use understudy_proto::{ClientId, RequestId, ShardId, Version};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::record::expiry::{SESSIONS_END, client_state_id};
use understudy_protocol::store::{Generation, OldEntries, Page, PageBudget, StoreError};

/// The minimum size of a dedup entry with its id.
const ENTRY_BYTES_MIN: usize = 48;
/// The bytes that a merge reads from each source per step. The amount grows from the lower bound to the upper.
const MERGE_BYTES: std::ops::RangeInclusive<usize> = 4 * 1024..=64 * 1024;

/// See [`Database::newest_client`].
pub(super) fn newest_client(
    database: &Database,
    shard: ShardId,
    generation: Generation,
) -> Result<Option<ClientId>, StoreError> {
    let end = client_state_id(SESSIONS_END);
    let mut range = keys::of_generation(shard, generation);
    range.to = keys::after(&keys::dedup(shard, generation, end));
    let flushed = last_flushed(database, shard, &range)?;
    let newest = flushed.max(
        database
            .dedup_memtable
            .last_before((shard, generation), end),
    );
    Ok(newest.map(|id| id.client))
}

pub(super) fn last_flushed(
    database: &Database,
    shard: ShardId,
    range: &KeyRange,
) -> Result<Option<RequestId>, StoreError> {
    let view = database.view(shard, &[Family::Dedup]);
    view.first(Family::Dedup, range, Order::Descending, |key, _| {
        read_id(key)
    })
}

fn flushed_after(
    database: &Database,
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
    database.page(shard, Family::Dedup, &range, bytes_max, read_entry)
}

/// Returns a page of the dedup entries after `after`, up to and including `last`, from memory and from the family.
pub(super) fn dedup_between(
    database: &Database,
    shard: ShardId,
    generation: Generation,
    mut after: Option<RequestId>,
    last: Option<RequestId>,
    bytes_max: usize,
) -> Result<Page<(RequestId, DedupEntry)>, StoreError> {
    let mut step = bytes_max.max(*MERGE_BYTES.start());
    loop {
        let count = step / ENTRY_BYTES_MIN;
        // Read the memory first, so that an entry that is flushed in between appears in both.
        let replica = (shard, generation);
        let recent = database.dedup_memtable.after(replica, after, last, count);
        let limit = if recent.is_empty() { bytes_max } else { step };
        let flushed = flushed_after(database, shard, generation, after, last, limit)?;
        if recent.is_empty() {
            return Ok(flushed);
        }
        let last_recent = recent.last().filter(|_| recent.len() == count);
        let last_flushed = flushed.items.last().filter(|_| !flushed.done);
        let ends = [
            last_recent.map(|(id, _)| *id),
            last_flushed.map(|(id, _)| *id),
        ];
        // Beyond this id, one of the two sources may have unread entries.
        let upto = ends.into_iter().flatten().min();
        let page = merged(flushed.items, recent, upto, bytes_max);
        if page.done || !page.items.is_empty() {
            return Ok(page);
        }
        after = upto;
        // Recent deletions hid every entry of this step. Each read of the family has a fixed cost, so read more at
        // once.
        step = step.max((step * 4).min(*MERGE_BYTES.end()));
    }
}

/// Implements `Stored::old_dedup`. Most entries are too young, and are neither copied nor decoded.
pub(super) fn old_entries(
    database: &Database,
    (shard, generation): (ShardId, Generation),
    after: RequestId,
    upto: Version,
    bytes_max: usize,
) -> Result<OldEntries, StoreError> {
    // Read the memory first, so that an entry that is flushed in between appears in both.
    let count = bytes_max.div_ceil(ENTRY_BYTES_MIN);
    let mut recent = database
        .dedup_memtable
        .after((shard, generation), Some(after), None, count);
    let mut next = recent
        .last()
        .filter(|_| recent.len() == count)
        .map(|(id, _)| *id);
    let mut range = keys::of_generation(shard, generation);
    range.from = keys::after(&keys::dedup(shard, generation, after));
    if let Some(id) = next {
        range.to = keys::after(&keys::dedup(shard, generation, id));
    }
    let (mut flushed, mut scanned) = (Vec::new(), 0);
    let (mut found_bytes, mut scanned_bytes) = (0, 0);
    let view = database.view(shard, &[Family::Dedup]);
    view.sweep(Family::Dedup, &range, &mut |key, value| {
        // An entry without a version is corrupt, which decoding reports.
        if DedupEntry::version_of(value) <= Some(upto) {
            let (bytes, item) = read_entry(key, value)?;
            found_bytes += bytes;
            flushed.push(item);
        }
        scanned += 1;
        scanned_bytes += ENTRY_BYTES_MIN.max(value.len());
        let is_full = found_bytes.max(scanned_bytes / OldEntries::SCAN_FACTOR) >= bytes_max;
        if is_full {
            next = Some(read_id(key)?);
        }
        Ok(!is_full)
    })?;
    recent.retain(|(id, _)| next.is_none_or(|next| *id <= next));
    scanned += recent.len();
    let mut items = merged(flushed, recent, next, usize::MAX).items;
    items.retain(|(_, entry)| entry.position.version <= upto);
    Ok(OldEntries {
        items,
        scanned,
        next,
    })
}

/// Merges both sources into a page, up to an id. Entries in memory override flushed ones.
fn merged(
    flushed: Vec<(RequestId, DedupEntry)>,
    recent: Vec<(RequestId, Option<DedupEntry>)>,
    upto: Option<RequestId>,
    bytes_max: usize,
) -> Page<(RequestId, DedupEntry)> {
    // The sort is stable, and merges the two sorted parts in linear time.
    let mut all = recent;
    all.extend(flushed.into_iter().map(|(id, entry)| (id, Some(entry))));
    all.sort_by_key(|(id, _)| *id);
    all.dedup_by_key(|(id, _)| *id);
    let mut budget = PageBudget::new(bytes_max);
    let mut items = Vec::new();
    for (id, entry) in all {
        if upto.is_some_and(|upto| id > upto) {
            break;
        }
        let Some(entry) = entry else { continue };
        if !budget.try_add(ENTRY_BYTES_MIN + entry.outcome.size()) {
            return Page { items, done: false };
        }
        items.push((id, entry));
    }
    let done = upto.is_none();
    Page { items, done }
}
