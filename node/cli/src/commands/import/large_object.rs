//! Loads an object that has grown beyond the size of one request, with two requests.

use std::cmp::Reverse;
use std::slice;
use understudy_client::v1::{self, op};
use understudy_client::{Error, Namespace, Outcome, Written, check};
use understudy_proto::limits::{
    COMPONENTS_PER_OBJECT_MAX, OPS_PER_REQUEST_MAX, RECORD_BYTES_MAX, REQUEST_BYTES_MAX,
};

/// The size that a component adds to a record besides its name and value.
const COMPONENT_OVERHEAD: usize = 32;
/// Covers the object's key and its expiry time in a record.
const OBJECT_OVERHEAD: usize = 16 * 1024;
/// The first request takes up to this many of the largest components, if the rest then fills the second one better.
const SKIPPED_MAX: usize = 16;

/// Leaves the operations of the first request in `ops`, and returns those of the second one. Changes nothing unless two
/// requests are needed and both will succeed, because the first one replaces the old object.
pub fn split(ops: &mut Vec<v1::Op>) -> Vec<v1::Op> {
    let (mut components, others): (Vec<_>, Vec<_>) = match check::request(ops, &[]) {
        Ok(_) => return Vec::new(),
        Err(_) => ops
            .iter()
            .cloned()
            .partition(|op| component_name(op).is_some()),
    };
    components.sort_by_cached_key(|op| Reverse(size(op)));
    let (clear, expire): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|op| !matches!(op.kind, Some(op::Kind::Expire(_))));
    for skipped in (0..=SKIPPED_MAX).filter(|_| components.len() <= COMPONENTS_PER_OBJECT_MAX) {
        let (mut first, mut second, mut bytes) = (clear.clone(), Vec::new(), 0);
        for (index, op) in components.iter().enumerate() {
            // The first request needs a component, so that the second one can test for the object.
            let is_needed = index + 1 == components.len() && first.len() == clear.len();
            if index < skipped
                || is_needed
                || bytes + size(op) > REQUEST_BYTES_MAX
                || second.len() + 1 == OPS_PER_REQUEST_MAX
            {
                first.push(op.clone());
            } else {
                bytes += size(op);
                second.push(op.clone());
            }
        }
        first.extend(expire.iter().cloned());
        let contents =
            |ops: &[v1::Op]| Some(check::request(ops, &[]).ok()? + COMPONENT_OVERHEAD * ops.len());
        // The second record counts the old and the new contents.
        if contents(&first)
            .zip(contents(&second))
            .is_some_and(|(old, added)| 2 * old + added + OBJECT_OVERHEAD <= RECORD_BYTES_MAX / 2)
        {
            *ops = first;
            return second;
        }
    }
    Vec::new()
}

fn size(op: &v1::Op) -> usize {
    check::request(slice::from_ref(op), &[]).unwrap_or(REQUEST_BYTES_MAX)
}

fn component_name(op: &v1::Op) -> Option<&bytes::Bytes> {
    match op.kind.as_ref()? {
        op::Kind::SetComponent(op::SetComponent { name, .. })
        | op::Kind::Add(op::Add { name, .. }) => Some(name),
        _ => None,
    }
}

/// Sends the second request, which takes effect only on the result of the first one.
pub async fn complete(
    namespace: &Namespace,
    first: Written,
    ops: Vec<v1::Op>,
) -> Result<Written, Error> {
    let Some(key) = ops
        .first()
        .and_then(check::op_key)
        .cloned()
        .filter(|_| first.applied())
    else {
        return Ok(first);
    };
    let second = namespace
        .transaction()
        .wire(ops.clone(), [])
        .if_pair(key.clone(), first.pair)
        .await?;
    // An earlier import with the same request id may have completed the object.
    if first.duplicate
        && matches!(second.outcome, Outcome::ConditionFailed { .. })
        && let Some(object) = namespace.get(key).await?
        && ops
            .iter()
            .filter_map(component_name)
            .all(|name| object.components.iter().any(|it| it.name == name))
    {
        return Ok(first);
    }
    Ok(second)
}

#[cfg(test)]
mod tests {
    use super::super::table::object_ops;
    use super::*;

    #[test]
    fn only_an_object_that_can_be_stored_is_split() {
        let uneven = [vec![1_040_000; 2], vec![820_000; 5]].concat();
        for (sizes, is_split) in [
            (uneven, true),
            (vec![1; 1_000], true),
            (vec![1; 999], false),
            (vec![1; 1_100], false),
            (vec![1_000_000; 7], false),
        ] {
            let values = sizes
                .iter()
                .enumerate()
                .map(|(n, size)| (format!("c{n}").into(), vec![0; *size].into()));
            let mut ops = object_ops(&"k".into(), values.collect(), false).unwrap();
            let second = split(&mut ops);
            assert_eq!(
                (!second.is_empty(), ops.len() + second.len()),
                (is_split, sizes.len() + 1)
            );
        }
    }
}
