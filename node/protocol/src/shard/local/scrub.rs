//! Summarizes objects for a *scrub*, which compares replicas by key, last write and digest.
//!
//! The dedup entries are compared after the objects, under keys that sort after those of all objects.

use super::replica::LocalReplica;
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::shard::effect::Context;
use crate::shard::message::ScrubEntry;
use crate::store::{Page, StoreError};
use bytes::Bytes;
use understudy_proto::{ClientId, RequestId, Sequence};

/// The prefix of the keys that stand for dedup entries. The request id follows.
pub const OUTCOMES: &[u8] = &[0xff, 0xff, 0xff];

pub fn is_in_outcomes(after: Option<&[u8]>) -> bool {
    after.is_some_and(|key| key.starts_with(OUTCOMES))
}

/// Returns the request whose dedup entry the key stands for.
pub fn request_of(key: &[u8]) -> Option<RequestId> {
    let (client, sequence) = key.strip_prefix(OUTCOMES)?.split_last_chunk()?;
    Some(RequestId {
        client: ClientId::from_slice(client)?,
        sequence: Sequence(u64::from_be_bytes(*sequence)),
    })
}

/// Reads the summaries after a key, each with its size. A page has either objects or dedup entries.
pub fn read_page(
    local: &LocalReplica,
    context: &Context<'_>,
    after: Option<&[u8]>,
    bytes_max: usize,
) -> Result<Page<(ScrubEntry, usize)>, StoreError> {
    let (stored, shard, generation) = (context.stored, local.shard(), local.generation());
    let (items, done) = if is_in_outcomes(after) {
        let page = stored.dedup_after(shard, generation, after.and_then(request_of), bytes_max)?;
        (
            page.items
                .iter()
                .map(|(id, it)| outcome_entry(*id, it))
                .collect(),
            page.done,
        )
    } else {
        let page = stored.objects_after(shard, generation, after, bytes_max)?;
        (
            page.items.iter().map(|(key, it)| entry(key, it)).collect(),
            page.done,
        )
    };
    Ok(Page { items, done })
}

pub fn outcome_entry(id: RequestId, entry: &DedupEntry) -> (ScrubEntry, usize) {
    let key: Bytes = [
        OUTCOMES,
        &id.client.to_bytes(),
        &id.sequence.0.to_be_bytes(),
    ]
    .concat()
    .into();
    let stored = entry.encode();
    let (size, digest) = (
        key.len() + stored.len(),
        xxhash_rust::xxh3::xxh3_64(&stored),
    );
    (
        ScrubEntry {
            key,
            pair: entry.position,
            digest,
        },
        size,
    )
}

/// Returns the object's summary, and the size of its key and value.
fn entry(key: &Bytes, object: &Object) -> (ScrubEntry, usize) {
    let stored = object.encode();
    let entry = ScrubEntry {
        key: key.clone(),
        pair: object.last.pair,
        digest: xxhash_rust::xxh3::xxh3_64(&stored),
    };
    (entry, key.len() + stored.len())
}

/// Returns one digest for a whole page, so that equal pages need not be listed.
pub fn digest(entries: &[ScrubEntry]) -> u64 {
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    for entry in entries {
        hash.update(&(entry.key.len() as u64).to_be_bytes());
        hash.update(&entry.key);
        hash.update(&entry.pair.epoch.0.to_be_bytes());
        hash.update(&entry.pair.version.0.to_be_bytes());
        hash.update(&entry.digest.to_be_bytes());
    }
    hash.digest()
}
