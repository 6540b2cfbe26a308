//! Fetches the values of the keys that a read has selected in the index.
//!
//! A value is in the store until a write replaces it, and from then on in that write's record. An object from the store is
//! therefore used only if it has the expected revision.

use super::load::{LOG_PAGE_BYTES, Pieces};
use crate::data_node::etcd::object::{before_and_after, revision_of, side_of};
use crate::data_node::etcd::status::failed;
use crate::data_node::etcd::{NAMESPACE, kv::KvService};
use bytes::Bytes;
use std::collections::BTreeMap;
use tonic::Status;
use understudy_etcd::index::{Hit, View};
use understudy_etcd::{Entry, Keys};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::KEYS_PER_READ_MAX;
use understudy_proto::{LogPosition, v1};
use understudy_protocol::store::Stored;
use understudy_wire as wire;

/// The size of the keys and values of one read from the store, not counting the last one.
const BATCH_BYTES: usize = 512 * 1024;
/// Records that are at most this far apart are read together.
const NEARBY_VERSIONS: i64 = 16;

/// A selected key, and its value once that is fetched.
struct Slot {
    hit: Hit,
    value: Option<Bytes>,
}

impl KvService {
    /// Returns the entries of `hits`, which were selected in `view`.
    pub(in crate::data_node::etcd::kv) async fn fetch_values(
        &self,
        hits: Vec<Hit>,
        view: &View,
        mut committed: LogPosition,
    ) -> Result<Vec<(Bytes, Entry)>, Status> {
        let slots = hits.into_iter().map(|hit| Slot { hit, value: None });
        let mut slots: Vec<Slot> = slots.collect();
        self.fetch_from_replica(&mut slots, committed).await;
        let changed = self.fetch_from_primary(&mut slots, &mut committed).await;
        let changed = changed.map_err(failed)?;
        if !changed.is_empty() {
            // Only the changes are needed.
            let no_keys = Keys::Range(Bytes::new(), Bytes::new());
            let mut pieces = Pieces::of(&no_keys, view.revision, committed);
            let locate = self.read_piece(&mut pieces, |index, _| {
                for Slot { hit, .. } in changed {
                    hit.replaced_at = index.keys.replaced_at(&hit.key, view);
                }
            });
            locate.await?;
            committed = pieces.committed;
        }
        let fetched = self.fetch_from_log(&mut slots, committed).await;
        fetched.map_err(failed)?;
        let entries = slots.into_iter().map(|Slot { hit, value }| {
            // Only a forced promotion or a restore during the read removes a value without a record.
            let why = "the log was replaced during the read";
            let value = value.ok_or_else(|| failed(Failure::no(Reason::Compacted, why)))?;
            Ok((hit.key, hit.summary.with_value(value)))
        });
        entries.collect()
    }

    /// Fetches what the local replica has. After a failed read, the primary serves the rest.
    async fn fetch_from_replica(&self, slots: &mut [Slot], committed: LogPosition) {
        let Some((shard, generation)) = self.shard.replica_with(committed).await else {
            return;
        };
        for batch in batches(slots) {
            let keys = keys_of(&batch);
            let read = self.shard.node.read_replica(shard, move |database| {
                let objects = keys
                    .iter()
                    .map(|key| database.object(shard, generation, key));
                objects.collect::<Result<Vec<_>, _>>()
            });
            let Ok(Ok(objects)) = read.await else {
                return;
            };
            for (Slot { hit, value }, object) in batch.into_iter().zip(objects) {
                let entry = object.and_then(|object| Entry::from_object(&hit.key, &object).ok());
                let entry = entry.filter(|entry| entry.modified == hit.summary.modified);
                *value = entry.map(|entry| entry.value);
            }
        }
    }

    /// Fetches the current values, and raises `committed` to the state that was read. Returns the keys that were written
    /// after their selection. Such a key keeps the current value only if no record has the old one, which is the case
    /// after a native write to a part of the object.
    async fn fetch_from_primary<'a>(
        &self,
        slots: &'a mut [Slot],
        committed: &mut LogPosition,
    ) -> Result<Vec<&'a mut Slot>, Failure> {
        let (identity, mut changed) = (self.shard.own_principal(), Vec::new());
        for batch in batches(slots) {
            let request = v1::ReadRequest {
                namespace: NAMESPACE.to_string(),
                keys: keys_of(&batch),
                ..v1::ReadRequest::default()
            };
            let response = self.shard.objects.read_for(&identity, request).await?;
            *committed = wire::to_log_position(response.token).max(*committed);
            for (slot, found) in batch.into_iter().zip(response.objects) {
                let state = found.object.as_ref().and_then(side_of);
                let modified = state.as_ref().map(|state| state.modified);
                slot.value = state.map(|state| state.value);
                if modified != Some(slot.hit.summary.modified) {
                    changed.push(slot);
                }
            }
        }
        Ok(changed)
    }

    async fn fetch_from_log(
        &self,
        slots: &mut [Slot],
        committed: LogPosition,
    ) -> Result<(), Failure> {
        let mut wanted: BTreeMap<i64, Vec<&mut Slot>> = BTreeMap::new();
        for slot in slots {
            if let Some(revision) = slot.hit.replaced_at {
                wanted.entry(revision).or_default().push(slot);
            }
        }
        while let Some((first, last)) = first_run(&wanted) {
            let bytes = if first == last { 1 } else { LOG_PAGE_BYTES };
            let records = self.shard.read_records(first, last, committed, bytes);
            for record in records.await? {
                for slot in wanted.remove(&revision_of(record.pair)).unwrap_or_default() {
                    slot.value = old_value(&record, &slot.hit.key);
                }
            }
        }
        Ok(())
    }
}

/// Returns the first and the last revision of the first group of nearby records.
fn first_run<T>(wanted: &BTreeMap<i64, T>) -> Option<(i64, i64)> {
    let first = *wanted.keys().next()?;
    let pairs = wanted
        .keys()
        .zip(wanted.keys().skip(1))
        .take(KEYS_PER_READ_MAX);
    let nearby = pairs.take_while(|(one, next)| *next - *one <= NEARBY_VERSIONS);
    Some((first, nearby.last().map_or(first, |(_, last)| *last)))
}

/// The value is copied, so that the response does not keep the whole record in memory.
fn old_value(record: &v1::LogRecord, key: &Bytes) -> Option<Bytes> {
    let at = record
        .changes
        .binary_search_by(|change| change.key.cmp(key));
    let (before, _) = before_and_after(&record.changes[at.ok()?], revision_of(record.pair))?;
    Some(Bytes::copy_from_slice(&before?.value))
}

/// Groups the keys whose values are still to be read from a store.
fn batches(slots: &mut [Slot]) -> Vec<Vec<&mut Slot>> {
    let (mut batches, mut bytes) = (Vec::<Vec<&mut Slot>>::new(), 0);
    let is_open = |slot: &&mut Slot| slot.value.is_none() && slot.hit.replaced_at.is_none();
    for slot in slots.iter_mut().filter(is_open) {
        let size = slot.hit.key.len() + slot.hit.summary.value_bytes;
        match batches.last_mut() {
            Some(batch) if bytes < BATCH_BYTES && batch.len() < KEYS_PER_READ_MAX => {
                batch.push(slot);
                bytes += size;
            }
            _ => {
                batches.push(vec![slot]);
                bytes = size;
            }
        }
    }
    batches
}

fn keys_of(batch: &[&mut Slot]) -> Vec<Bytes> {
    batch.iter().map(|slot| slot.hit.key.clone()).collect()
}
