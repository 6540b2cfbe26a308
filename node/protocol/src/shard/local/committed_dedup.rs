//! Rolls dedup entries back to the commit point, for sending them in a snapshot or a delta.
//!
//! In an `in_sync` shard, the dedup entries on disk include uncommitted records, but the objects do not. The receiver
//! gets the uncommitted entries later, with their records.

use super::replica::LocalReplica;
use crate::dedup::DedupEntry;
use std::collections::BTreeMap;
use understudy_proto::RequestId;

impl LocalReplica {
    /// Rolls a page of entries back to the commit point. `entries` must be all entries with ids after `after`, up to
    /// and including `last`.
    pub fn entries_at_commit(
        &self,
        entries: Vec<(RequestId, DedupEntry)>,
        after: Option<RequestId>,
        last: Option<RequestId>,
    ) -> Vec<(RequestId, DedupEntry)> {
        if self.uncommitted() == 0 {
            return entries;
        }
        let mut entries: BTreeMap<_, _> = entries.into_iter().collect();
        let in_page = |id: &RequestId| {
            after.is_none_or(|after| *id > after) && last.is_none_or(|last| *id <= last)
        };
        for record in self.live.uncommitted.records().rev() {
            let before = record.dedup_before().into_iter();
            for (id, before) in before.filter(|(id, _)| in_page(id)) {
                match before {
                    Some(entry) => entries.insert(id, entry),
                    None => entries.remove(&id),
                };
            }
        }
        entries.into_iter().collect()
    }

    /// Rolls the entries of specific ids back to the commit point. `None` means that the id has no entry.
    pub fn roll_back_to_commit(&self, entries: &mut BTreeMap<RequestId, Option<DedupEntry>>) {
        for record in self.live.uncommitted.records().rev() {
            for (id, before) in record.dedup_before() {
                if let Some(entry) = entries.get_mut(&id) {
                    *entry = before;
                }
            }
        }
    }
}
