//! Lists the replicas in a store, and loads the state that each needs to start. A replica's data belongs to its *live*
//! generation, or to the *staged* one that a rebuild is filling.

use crate::storage::database::Database;
use crate::storage::decode::{corrupt, current, unknown_key};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::rocks::bounds;
use crate::storage::view::Order;
use std::collections::BTreeSet;
use understudy_proto::{ShardId, Version};
use understudy_protocol::codec::Malformed;
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::store::{Generation, MARKER, Meta, Saved, StoreError, Stored};

/// See [`Database::open_shard`].
pub(super) fn open_shard(database: &Database, shard: ShardId) -> Result<Saved, StoreError> {
    let orphans = count_orphans(database, shard)?;
    let Some(bytes) = database.get(Family::Meta, &keys::meta(shard))? else {
        return without_meta(database, shard, orphans);
    };
    let mut meta =
        Meta::decode(&bytes).map_err(|e| corrupt(Family::Meta, &keys::meta(shard), e))?;
    let staged = meta.staging.as_ref().map(|s| s.contents.generation);
    let staged_last = match staged.map(|generation| last_record(database, shard, generation)) {
        None => None,
        Some(Err(StoreError::Corrupt(what))) => {
            // Staged data can be fetched again. Its remains are dropped when the next rebuild starts.
            tracing::warn!(%shard, "store: discarding the corrupt staged data of a rebuild: {what}");
            meta.staging = None;
            None
        }
        Some(last) => last?,
    };
    Ok(Saved {
        last: last_record(database, shard, meta.live.generation)?,
        staged_last,
        orphans,
        meta,
    })
}

/// Returns a function that reads some records from a version on. After it has hit corruption, it returns records
/// one by one and skips unreadable ones.
pub(in crate::storage) fn readable_records(
    database: &Database,
    shard: ShardId,
    generation: Generation,
    bytes_max: usize,
) -> impl FnMut(Version) -> Result<Vec<EncodedRecord>, StoreError> {
    let mut one_by_one_upto = None;
    move |from| {
        let end = match one_by_one_upto {
            Some(end) => end,
            None => match database.records(shard, generation, from, bytes_max) {
                Err(error @ StoreError::Corrupt(_)) => {
                    let last = last_record(database, shard, generation)?.ok_or(error)?;
                    *one_by_one_upto.insert(last.position.version)
                }
                read => return read,
            },
        };
        for version in (from.0..=end.0).map(Version) {
            match database.record(shard, generation, version) {
                Ok(None) | Err(StoreError::Corrupt(_)) => {}
                read => return Ok(read?.into_iter().collect()),
            }
        }
        Ok(Vec::new())
    }
}

/// Loads a shard without metadata. Data without metadata is corruption, because the replica's promise would be
/// lost.
fn without_meta(database: &Database, shard: ShardId, orphans: u64) -> Result<Saved, StoreError> {
    for family in [Family::Objects, Family::Log, Family::Dedup] {
        if has_any(database, shard, family)? && !is_unborn(database, shard)? {
            let missing = Malformed("missing beside data");
            return Err(corrupt(Family::Meta, &keys::meta(shard), missing));
        }
    }
    Ok(Saved {
        meta: Meta::empty(),
        last: None,
        staged_last: None,
        orphans,
    })
}

/// Whether the shard is only a child that its parent's replica has written.
fn is_unborn(database: &Database, shard: ShardId) -> Result<bool, StoreError> {
    let marker = keys::object(shard, MARKER.0, MARKER.1);
    Ok(database.get(Family::Meta, &keys::meta(shard))?.is_none()
        && database.get(Family::Objects, &marker)?.is_some())
}

fn has_any(database: &Database, shard: ShardId, family: Family) -> Result<bool, StoreError> {
    let view = database.view(shard, &[family]);
    if family == Family::Log {
        return view.has_records();
    }
    let first = view.first(family, &keys::of_shard(shard), Order::Ascending, |_, _| {
        Ok(())
    })?;
    Ok(first.is_some())
}

fn last_record(
    database: &Database,
    shard: ShardId,
    generation: Generation,
) -> Result<Option<EncodedRecord>, StoreError> {
    database.view(shard, &[Family::Log]).last_record(generation)
}

/// See [`Database::shards`].
pub(super) fn shards(database: &Database) -> Result<Vec<ShardId>, StoreError> {
    // Read the deferred changes first, so that changes that are drained in between are found in RocksDB.
    let changed = BTreeSet::from_iter(database.deferred.changed());
    let (mut shards, mut undecided) = (BTreeSet::new(), Vec::from_iter(changed.clone()));
    for family in Family::ALL {
        let mut stored = Vec::new();
        match shards_in_rocksdb(database, family, &mut stored) {
            // The metadata lists every replica. The other families only add remains, such as those of an aborted restore.
            Err(StoreError::Corrupt(_)) if family != Family::Meta => {}
            listed => listed?,
        }
        shards.extend(
            stored
                .into_iter()
                .filter(|shard| !changed.contains(&(*shard, family))),
        );
    }
    // A log is only read if nothing else shows the shard, because its last record may be corrupt.
    undecided.sort_by_key(|(_, family)| *family == Family::Log);
    for (shard, family) in undecided {
        let is_undecided = shard != keys::NO_SHARD && !shards.contains(&shard);
        if is_undecided && has_any(database, shard, family)? {
            shards.insert(shard);
        }
    }
    shards.retain(|shard| is_unborn(database, *shard) != Ok(true));
    Ok(Vec::from_iter(shards))
}

fn shards_in_rocksdb(
    database: &Database,
    family: Family,
    shards: &mut Vec<ShardId>,
) -> Result<(), StoreError> {
    // Keys before the first shard id belong to no shard.
    let all = KeyRange {
        from: keys::meta(keys::FIRST_SHARD).to_vec(),
        to: keys::meta(keys::NO_SHARD).to_vec(),
    };
    let (handle, options) = (database.family(family), bounds(&all, true));
    let mut iterator = database.db.raw_iterator_cf_opt(handle, options);
    iterator.seek_to_first();

    while let Some((key, _)) = current(&iterator, family)? {
        let shard = keys::shard_of(key).map_err(|e| unknown_key(family, key, e))?;
        let shard = shard.expect("the range ends before NO_SHARD");
        shards.push(shard);
        iterator.seek(keys::of_shard(shard).to);
    }
    Ok(())
}

fn count_orphans(database: &Database, shard: ShardId) -> Result<u64, StoreError> {
    let mut count = 0;
    let view = database.view(shard, &[Family::Orphans]);
    view.each(Family::Orphans, &keys::of_shard(shard), &mut |_, _| {
        count += 1;
        Ok(true)
    })?;
    Ok(count)
}
