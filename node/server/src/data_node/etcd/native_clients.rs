//! Protects etcd's guarantees from clients that use Understudy's own API in the etcd namespace.

use super::NAMESPACE;
use std::collections::BTreeSet;
use understudy_etcd::TOMBSTONES;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{self, op::Kind};
use understudy_protocol::tables::Namespace;

pub fn check_native_write(
    namespace: &Namespace,
    request: &v1::ExecuteRequest,
) -> Result<(), Failure> {
    if namespace.name != NAMESPACE {
        return Ok(());
    }
    if namespace.is_distribution() && request.resolves.is_none() {
        check_whole_objects(&request.ops)?;
    }
    check_tombstones(&request.ops)
}

/// Refuses operations that change the tombstones. A tombstone or a sweep that runs again at a later revision would delete the
/// keys that were written in between. Deleting the object is allowed, so that the namespace can be emptied.
fn check_tombstones(ops: &[v1::Op]) -> Result<(), Failure> {
    let changes_tombstones = |op: &v1::Op| {
        understudy_wire::key_of(op).is_some_and(|key| key == TOMBSTONES)
            && !matches!(op.kind, Some(Kind::Get(_) | Kind::Delete(_)))
    };
    let why = "only the etcd API may write the state of its range deletions; resolve a conflict of such a deletion with --keep";
    match ops.iter().any(changes_tombstones) {
        true => Err(Failure::field("ops", why).with("take", "refused")),
        false => Ok(()),
    }
}

/// Refuses a change to a part of an object. Its record lacks the whole values, from which events and older revisions are built.
fn check_whole_objects(ops: &[v1::Op]) -> Result<(), Failure> {
    let mut replaced = BTreeSet::new();
    for kind in ops.iter().flat_map(|op| &op.kind) {
        match kind {
            Kind::Put(v1::op::Put { key, .. }) | Kind::Delete(v1::op::Delete { key }) => {
                replaced.insert(key);
            }
            Kind::Append(v1::op::Append { key, .. })
            | Kind::SetComponent(v1::op::SetComponent { key, .. })
            | Kind::RemoveComponent(v1::op::RemoveComponent { key, .. })
                if !replaced.contains(key) =>
            {
                let why = "etcd's watches cannot report a change to a part of an object; put the whole value";
                return Err(Failure::no(Reason::NotAllowed, why));
            }
            _ => {}
        }
    }
    Ok(())
}
