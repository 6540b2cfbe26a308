//! Reads the orphans of a local replica: those in its orphan log, and those that it has not undone yet.

use crate::data_node::node::{Node, store_failure};
use crate::shard::ShardView;
use std::collections::BTreeMap;
use understudy_proto::failure::Failure;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::record::Record;
use understudy_protocol::shard::branch;
use understudy_protocol::store::{Orphan, StoreError, Stored};
use understudy_store::storage::Database;

/// The number of bytes per disk read.
const READ_BYTES: usize = 256 * 1024;

pub(super) struct OrphanReader {
    shard: ShardId,
    /// `None` while the replica has no contents.
    view: Option<ShardView>,
    /// The position after which the next page begins. `None` after the last page.
    after: Option<LogPosition>,
}

impl OrphanReader {
    pub(super) async fn open(node: &Node, shard: ShardId, after: LogPosition) -> OrphanReader {
        let view = node.host.view_contents(shard).await.ok();
        OrphanReader {
            shard,
            view,
            after: Some(after),
        }
    }

    /// Returns the last position that the orphan's log shares with the primary's, if that is known.
    pub(super) fn cut_of(&self, orphan: &Orphan) -> Option<LogPosition> {
        let ShardView {
            log, cut_off_tail, ..
        } = self.view.as_ref()?;
        let shared = branch::divergence_point(
            &log.epoch_starts,
            log.durable,
            &orphan.epoch_starts,
            orphan.record.position,
        );
        Some(cut_off_tail.map_or(shared, |(cut, _)| cut.min(shared)))
    }

    /// Returns the next orphans in the order of their positions. A page may be empty.
    pub(super) async fn next_page(
        &mut self,
        node: &Node,
    ) -> Result<Option<Vec<(Orphan, Record)>>, Failure> {
        let Some(after) = self.after else {
            return Ok(None);
        };
        let (shard, view) = (self.shard, self.view.clone());
        let reading = node.read_replica(shard, move |database| {
            // The log is read first, because an undo moves records from there to the orphan log.
            let tail = view.map_or(Ok(Vec::new()), |view| {
                read_tail(database, shard, &view, after)
            })?;
            let undone = database.orphans(shard, Some(after), READ_BYTES)?;
            let ends = [tail.last(), undone.items.last().filter(|_| !undone.done)];
            let end = ends
                .into_iter()
                .flatten()
                .map(|it| it.record.position)
                .min();
            let mut page = BTreeMap::new();
            for orphan in tail.into_iter().chain(undone.items) {
                let (record, _) = Record::decode(&orphan.record.bytes)
                    .map_err(|malformed| StoreError::Corrupt(malformed.to_string()))?;
                if !record.is_internal() && end.is_none_or(|end| record.position <= end) {
                    page.insert(record.position, (orphan, record));
                }
            }
            Ok((page.into_values().collect(), end))
        });
        let (page, end) = reading.await?.map_err(|error| store_failure(&error))?;
        self.after = end;
        Ok(Some(page))
    }
}

fn read_tail(
    database: &Database,
    shard: ShardId,
    view: &ShardView,
    after: LogPosition,
) -> Result<Vec<Orphan>, StoreError> {
    let Some((cut, upto)) = view.cut_off_tail else {
        return Ok(Vec::new());
    };
    // The position may belong to another branch.
    let (starts, after) = (&view.log.epoch_starts, after.max(cut));
    let from = branch::end_before(starts, upto, after)
        .min(after)
        .version
        .next();
    let records = database.records(shard, view.log.generation, from, READ_BYTES)?;
    let records = records
        .into_iter()
        .filter(|it| after < it.position && it.position <= upto);
    Ok(records
        .map(|record| Orphan {
            record,
            epoch_starts: starts.clone(),
        })
        .collect())
}
