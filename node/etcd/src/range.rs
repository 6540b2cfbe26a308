//! Range requests: selects, sorts and limits keys.

use crate::entry::{Entry, parse_number};
use crate::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::messages::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::namespace::{COMPACTED, Keys};
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use bytes::Bytes;
use std::cmp::Ordering;

/// Returns the revision up to which a client has compacted the history.
pub fn compacted_revision(state: &mut Overlay<'_>) -> Result<i64, Abort> {
    let found = state.read_internal(&Bytes::from_static(COMPACTED))?;
    Ok(found.as_ref().and_then(parse_number).unwrap_or(0))
}

/// Checks that a revision is neither in the future nor compacted. 0 means the newest.
///
/// This package knows only the newest state. For an older one, the caller that has the log must undo the later changes.
pub fn check_revision(state: &mut Overlay<'_>, revision: i64) -> Result<(), Abort> {
    if revision <= 0 {
        return Ok(());
    }
    let newest = state.visible_revision();
    if revision > newest {
        return Err(refusal::FUTURE_REVISION.into());
    }
    if revision < newest && revision < compacted_revision(state)? {
        return Err(refusal::COMPACTED.into());
    }
    Ok(())
}

pub fn range(state: &mut Overlay<'_>, request: &RangeRequest) -> Result<RangeResponse, Abort> {
    check_revision(state, request.revision)?;
    let entries = state.entries(&Keys::new(&request.key, &request.range_end))?;
    let header = ResponseHeader {
        revision: state.visible_revision(),
        ..ResponseHeader::default()
    };
    if request.revision > 0
        && entries
            .iter()
            .any(|(_, entry)| entry.modified > request.revision)
    {
        return Err(refusal::COMPACTED.into());
    }
    Ok(RangeResponse {
        header: Some(header),
        ..select(entries, request)
    })
}

/// Builds the response from the keys in the range, which are in key order.
pub fn select(mut entries: Vec<(Bytes, Entry)>, request: &RangeRequest) -> RangeResponse {
    let count = entries.len() as i64;
    if request.count_only {
        return RangeResponse {
            count,
            ..RangeResponse::default()
        };
    }
    let limit = usize::try_from(request.limit)
        .ok()
        .filter(|limit| *limit > 0);
    let has_bounds = request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0;
    let mut order = request.sort_order();
    if let (Some(limit), SortOrder::None, false) = (limit, order, has_bounds) {
        // With a sort target but no order, etcd sorts only the first `limit + 1` keys.
        entries.truncate(limit + 1);
    }
    let at_least = |bound: i64, value: i64| bound == 0 || value >= bound;
    let at_most = |bound: i64, value: i64| bound == 0 || value <= bound;
    entries.retain(|(_, entry)| {
        at_least(request.min_mod_revision, entry.modified)
            && at_most(request.max_mod_revision, entry.modified)
            && at_least(request.min_create_revision, entry.created)
            && at_most(request.max_create_revision, entry.created)
    });
    if order == SortOrder::None && request.sort_target() != SortTarget::Key {
        order = SortOrder::Ascend;
    }
    sort(&mut entries, order, request.sort_target());
    let more = limit.is_some_and(|limit| entries.len() > limit);
    entries.truncate(limit.unwrap_or(usize::MAX));
    let kvs = entries.into_iter().map(|(key, entry)| {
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

fn sort(entries: &mut [(Bytes, Entry)], order: SortOrder, target: SortTarget) {
    let compare = |(a_key, a): &(Bytes, Entry), (b_key, b): &(Bytes, Entry)| -> Ordering {
        match target {
            SortTarget::Key => a_key.cmp(b_key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.created.cmp(&b.created),
            SortTarget::Mod => a.modified.cmp(&b.modified),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    };
    match order {
        SortOrder::None => {}
        SortOrder::Ascend => entries.sort_by(compare),
        SortOrder::Descend => entries.sort_by(|a, b| compare(b, a)),
    }
}
