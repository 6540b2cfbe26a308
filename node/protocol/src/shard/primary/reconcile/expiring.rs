//! Recognizes the orphans that affect only expiring objects, such as sessions and rate limits. Those objects are usually
//! gone before an operator could resolve a conflict, so such an orphan is discarded instead.

use crate::consent::is_open_key;
use crate::object::Object;
use crate::record::RequestBody;
use crate::record::change::{Change, ObjectChange};
use crate::request::Op;
use bytes::Bytes;
use std::collections::BTreeSet;

/// Whether each object that the request wrote has an expiry time afterwards, or is an expiring object that the request
/// deleted and that is absent here too. `lookup` returns the current state of an object.
pub fn affects_only_expiring<E>(
    body: &RequestBody,
    lookup: impl Fn(&Bytes) -> Result<Option<Object>, E>,
) -> Result<bool, E> {
    let is_written = |change: &&ObjectChange| change.is_write() && !is_open_key(&change.key);
    let mut written = body.changes.iter().filter(is_written).peekable();
    if written.peek().is_none() {
        return targets_only_expiring(&body.ops, lookup);
    }
    for change in written {
        let is_expiring = match change.expiry() {
            (_, Some(_)) => true,
            (Some(_), None) => only_removes(change) && lookup(&change.key)?.is_none(),
            (None, None) => false,
        };
        if !is_expiring {
            return Ok(false);
        }
    }
    Ok(true)
}

fn only_removes(change: &ObjectChange) -> bool {
    let visible = change.visible_components();
    let mut changes = visible.iter().map(|component| &component.change);
    !visible.is_empty() && changes.all(|change| matches!(change, Change::Set { new: None, .. }))
}

/// Decides for a request that wrote nothing, whose record shows no expiry times. Each object that it tried to write must
/// get a time from the request, or have one now.
fn targets_only_expiring<E>(
    ops: &[Op],
    lookup: impl Fn(&Bytes) -> Result<Option<Object>, E>,
) -> Result<bool, E> {
    let writes = |op: &&Op| !matches!(op, Op::Get { .. }) && !is_open_key(op.key());
    let sets_time = |op: &&Op| matches!(op, Op::Expire { at_ms: 1.., .. });
    let targets: BTreeSet<_> = ops.iter().filter(writes).map(Op::key).collect();
    let timed: BTreeSet<_> = ops.iter().filter(sets_time).map(Op::key).collect();
    for key in targets.difference(&timed) {
        if lookup(key)?.is_none_or(|object| object.expires_at_ms().is_none()) {
            return Ok(false);
        }
    }
    Ok(!targets.is_empty())
}
