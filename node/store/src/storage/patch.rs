//! A *patch* describes the stored form of an object by its previous one, the *base*. The journal then takes only the changed
//! components of a large object. `deferred` explains why the base is always at hand.
//!
//! ```text
//! patch   steps
//! step    new bytes (bytes) | base bytes to skip (varint) | base bytes to copy (varint)
//! ```

use super::changes::{Change, Changes, Encoded};
use super::keys::Family;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;
use understudy_protocol::codec::{Put, SliceReader};
use understudy_protocol::object::Object;

/// A smaller object fits into the block that a frame takes anyway.
const OBJECT_BYTES_MIN: usize = 2 * 1024;

/// Returns the keys of the large objects that the round sets.
pub(super) fn large_objects(round: &Encoded) -> impl Iterator<Item = &[u8]> {
    let objects = round.entries().filter(|it| it.family == Family::Objects);
    objects.filter_map(|entry| match entry.change() {
        Change::Key(key, Some(value)) if value.len() >= OBJECT_BYTES_MIN => Some(key),
        _ => None,
    })
}

/// Returns the round with patches in place of objects, or `None` if no patch is short enough. `bases` has the objects that
/// may be patched, with their values before the round if those may serve as bases.
pub(super) fn rewrite(
    round: &Encoded,
    mut bases: BTreeMap<&[u8], Option<Bytes>>,
) -> Option<Encoded> {
    let mut patches = BTreeMap::new();
    for entry in round.entries() {
        match entry.change() {
            Change::Key(key, value) if entry.family == Family::Objects => {
                let Some(base) = bases.get_mut(key) else {
                    continue;
                };
                let old = std::mem::replace(base, value.map(|it| round.bytes().slice_ref(it)));
                let patch = old.zip(value).and_then(|(old, new)| diff(&old, new));
                patches.extend(patch.map(|patch| (entry.offset, (key, patch))));
            }
            Change::Put(put) => drop(bases.remove(&put.object_key(entry.shard)[..])),
            Change::Range(..) => bases.clear(),
            _ => {}
        }
    }
    (!patches.is_empty()).then(|| {
        let mut out = Changes::default();
        for entry in round.entries() {
            match patches.get(&entry.offset) {
                Some((key, patch)) => out.patch(key, patch),
                None => out.copy(&entry),
            }
        }
        out.finish()
    })
}

/// Returns `None` if the patch would not save half of the bytes.
fn diff(base: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    let copies = common_parts(base, new);
    let copied: usize = copies.iter().map(|(from, _)| from.len()).sum();
    if copied <= new.len() / 2 {
        return None;
    }
    let (mut patch, mut base_end, mut new_end) = (Vec::new(), 0, 0);
    let end = (base.len()..base.len(), new.len());
    for (from, to) in copies.into_iter().chain([end]) {
        patch.put_bytes_field(&new[new_end..to]);
        patch.put_varint((from.start - base_end) as u64);
        patch.put_varint(from.len() as u64);
        (base_end, new_end) = (from.end, to + from.len());
    }
    Some(patch)
}

/// Finds the unchanged components, and the values that were appended to. Returns their places in `base` with their offsets in
/// `new`, in ascending order.
fn common_parts(base: &[u8], new: &[u8]) -> Vec<(Range<usize>, usize)> {
    let mut copies: Vec<(Range<usize>, usize)> = Vec::new();
    let mut olds = Object::stored_components(base).peekable();
    for component in Object::stored_components(new) {
        while olds.next_if(|old| old.name < component.name).is_some() {}
        let Some(old) = olds.next_if(|old| old.name == component.name) else {
            continue;
        };
        let (from, to) = if base[old.whole.clone()] == new[component.whole.clone()] {
            (old.whole, component.whole.start)
        } else if new[component.data.clone()].starts_with(&base[old.data.clone()]) {
            (old.data, component.data.start)
        } else {
            continue;
        };
        match copies.last_mut() {
            Some((last, at)) if last.end == from.start && *at + last.len() == to => {
                last.end = from.end
            }
            _ => copies.push((from, to)),
        }
    }
    copies
}

/// Returns `None` if the patch is malformed, or is for a base of another length.
pub(super) fn apply(base: &[u8], patch: &[u8]) -> Option<Bytes> {
    let mut out = Vec::with_capacity(base.len() + patch.len());
    let (mut base, mut patch) = (SliceReader::new(base), SliceReader::new(patch));
    while !patch.is_empty() {
        out.extend_from_slice(patch.bytes_field()?);
        base.take(patch.varint()?.try_into().ok()?)?;
        out.extend_from_slice(base.take(patch.varint()?.try_into().ok()?)?);
    }
    base.is_empty().then(|| out.into())
}

#[cfg(test)]
mod tests;
