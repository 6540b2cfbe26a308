//! Filters, sorts and limits the keys of a range request.

use crate::entry::Entry;
use crate::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::messages::etcdserverpb::{RangeRequest, RangeResponse};
use bytes::Bytes;

/// The fields of a key that a request can filter or sort by.
pub(crate) struct Fields<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub created: i64,
    pub modified: i64,
    pub version: i64,
}

/// Builds the response from the keys in the range, which are in key order.
pub fn select(entries: Vec<(Bytes, Entry)>, request: &RangeRequest) -> RangeResponse {
    let count = entries.len() as i64;
    let (chosen, more) = choose(entries.into_iter(), request, fields_of);
    let kvs = chosen.into_iter().map(|(key, entry)| {
        let mut kv = entry.into_key_value(&key);
        if request.keys_only {
            kv.value = Bytes::new();
        }
        kv
    });
    RangeResponse {
        header: None,
        kvs: kvs.collect(),
        more,
        count,
    }
}

/// Drops the entries that cannot change the keys or the `more` of a response that is sorted by value, whichever entries follow.
pub fn candidates(mut entries: Vec<(Bytes, Entry)>, request: &RangeRequest) -> Vec<(Bytes, Entry)> {
    let limit = if request.limit > 0 {
        request.limit.saturating_add(1)
    } else {
        i64::MAX
    };
    if request.sort_order() == SortOrder::None && !has_filter(request) {
        entries.truncate(limit as usize);
        return entries;
    }
    choose(
        entries.into_iter(),
        &RangeRequest {
            limit,
            ..request.clone()
        },
        fields_of,
    )
    .0
}

fn fields_of((key, entry): &(Bytes, Entry)) -> Fields<'_> {
    Fields {
        key,
        value: &entry.value,
        created: entry.created,
        modified: entry.modified,
        version: entry.version,
    }
}

/// Whether the request filters by revisions.
pub fn has_filter(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Returns the keys of the response in their order, and whether the limit cut off others. `found` is in key order.
pub(crate) fn choose<T>(
    found: impl DoubleEndedIterator<Item = T>,
    request: &RangeRequest,
    fields: impl Fn(&T) -> Fields<'_>,
) -> (Vec<T>, bool) {
    if request.count_only {
        return (Vec::new(), false);
    }
    let limit = match usize::try_from(request.limit) {
        Ok(limit) if limit > 0 => limit,
        _ => usize::MAX - 1,
    };
    let within = |value: i64, min: i64, max: i64| value >= min && (max == 0 || value <= max);
    let found = found.filter(|item| {
        let Fields {
            created, modified, ..
        } = fields(item);
        within(modified, request.min_mod_revision, request.max_mod_revision)
            && within(
                created,
                request.min_create_revision,
                request.max_create_revision,
            )
    });
    let (order, target) = (request.sort_order(), request.sort_target());
    let mut chosen: Vec<T> = match (target, order) {
        (SortTarget::Key, SortOrder::Descend) => found.rev().take(limit + 1).collect(),
        (SortTarget::Key, _) => found.take(limit + 1).collect(),
        // With a sort target but no order, etcd sorts only the first `limit + 1` keys.
        (_, SortOrder::None) if !has_filter(request) => found.take(limit + 1).collect(),
        _ => found.collect(),
    };
    let compare = |a: &T, b: &T| {
        let (a, b) = (fields(a), fields(b));
        let ascending = match target {
            SortTarget::Key => a.key.cmp(b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.created.cmp(&b.created),
            SortTarget::Mod => a.modified.cmp(&b.modified),
            SortTarget::Value => a.value.cmp(b.value),
        };
        let requested = match order {
            SortOrder::Descend => ascending.reverse(),
            _ => ascending,
        };
        requested.then_with(|| a.key.cmp(b.key))
    };
    let more = chosen.len() > limit;
    if more {
        chosen.select_nth_unstable_by(limit, compare);
        chosen.truncate(limit);
    }
    chosen.sort_unstable_by(compare);
    (chosen, more)
}
