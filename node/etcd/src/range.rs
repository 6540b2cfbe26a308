//! Range requests that the primary evaluates.

use crate::entry::parse_number;
use crate::messages::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::namespace::{COMPACTED, Keys};
use crate::refusal::{self, Abort};
use crate::revision::is_skipped;
use crate::select::select;
use crate::state::Overlay;
use bytes::Bytes;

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
    if is_skipped(revision, newest) || (revision < newest && revision < compacted_revision(state)?)
    {
        return Err(refusal::COMPACTED.into());
    }
    Ok(())
}

pub fn range(state: &mut Overlay<'_>, request: &RangeRequest) -> Result<RangeResponse, Abort> {
    check_revision(state, request.revision)?;
    let entries = state.entries_to_return(&Keys::new(&request.key, &request.range_end))?;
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
