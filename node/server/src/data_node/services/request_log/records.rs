//! Tails the log of a shard whose primary is on this node.
//!
//! Records are returned in order and without gaps. If records are no longer kept, the reader fails with `COMPACTED` and
//! the first kept version. If a failover orphaned the reader's position, it fails with `FORKED` and the divergence
//! point.

use crate::data_node::node::{Node, stopping, store_failure};
use crate::shard::{ShardView, Tail, Waiter, may_touch};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, ShardId, Version};
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::shard::{LogView, ReadLevel, branch};
use understudy_protocol::store::{StoreError, Stored};

/// The number of bytes of records per message to a follower.
const MESSAGE_BYTES: usize = 256 * 1024;
/// The number of unrelated batches that one read may skip. On a busy node, a reader of one batch at a time would fall behind
/// other clients' large writes.
const SKIPPED_BATCHES_MAX: usize = 64;
/// The interval at which a reader of an idle log checks that the primary is still on this node.
const IDLE_POLL: Duration = Duration::from_secs(1);

/// A position in the log of a local primary, from which the next records can be read.
pub(crate) struct LogCursor {
    node: Arc<Node>,
    shard: ShardId,
    /// The cursor may skip records that touch no key with this prefix. With an empty prefix it skips none.
    prefix: Bytes,
    /// The last version that was returned.
    version: Version,
    /// The log position of `version`, once known. It must stay part of this log, even if another node was primary in
    /// between.
    last: Option<LogPosition>,
    /// The end of the log at the last check. It covers all writes acknowledged before that check.
    end: LogPosition,
}

/// A cursor that can wait for the log to grow.
pub(super) struct RecordReader {
    cursor: LogCursor,
    views: tokio::sync::watch::Receiver<LogView>,
    tail: Option<Arc<Tail>>,
    /// The time at which this node was last known to be the primary.
    checked_at: Instant,
}

impl LogCursor {
    /// Returns a cursor after this position, which `next` validates.
    pub fn after(
        node: Arc<Node>,
        shard: ShardId,
        position: LogPosition,
        prefix: Bytes,
    ) -> LogCursor {
        LogCursor {
            node,
            shard,
            prefix,
            version: position.version,
            last: Some(position),
            end: position,
        }
    }

    /// Returns the next durable records, or none if the cursor is at the end.
    pub async fn next(&mut self) -> Result<Vec<EncodedRecord>, Failure> {
        let mut view = self.checked_view().await?;
        while self.version < view.durable.version {
            if let Some(records) = self.read(&view).await? {
                return Ok(records);
            }
            // The log was trimmed, or replaced by a snapshot, between the check and the read.
            let newer = self.checked_view().await?;
            if (newer.base, newer.generation) == (view.base, view.generation) {
                let why = format!("the record after version {} is missing", self.version);
                return Err(self.on_unreadable(&StoreError::Corrupt(why)).await);
            }
            view = newer;
        }
        Ok(Vec::new())
    }

    /// Returns the current view of the log. Fails if the last returned record was orphaned, or if the next one is no
    /// longer kept.
    async fn checked_view(&mut self) -> Result<LogView, Failure> {
        let view = with_acked_end(self.node.host.view(self.shard, ReadLevel::Primary).await?);
        match self.last {
            Some(last) if !branch::contains(&view.epoch_starts, view.durable, last) => {
                return Err(forked(&view, last));
            }
            _ => check_kept(&view, self.version)?,
        }
        self.end = view.durable;
        Ok(view)
    }

    /// Reads the next durable records. Returns `None` if the store does not have them.
    async fn read(&mut self, view: &LogView) -> Result<Option<Vec<EncodedRecord>>, Failure> {
        let (shard, generation, end) = (self.shard, view.generation, view.durable);
        let (mut from, prefix) = (self.version.next(), self.prefix.clone());
        let read = self.node.read_store(move |database| {
            let mut skips_left = SKIPPED_BATCHES_MAX;
            loop {
                let mut records = database.records(shard, generation, from, MESSAGE_BYTES)?;
                let numbered = records.iter().zip(from.0..);
                let usable = numbered.take_while(|(record, version)| {
                    record.position.version.0 == *version && record.position <= end
                });
                records.truncate(usable.count());
                let is_unrelated = || !records.iter().any(|record| may_touch(record, &prefix));
                match records.last().map(|last| last.position) {
                    Some(last) if last < end && skips_left > 0 && is_unrelated() => {
                        (from, skips_left) = (last.version.next(), skips_left - 1);
                    }
                    _ => return Ok(records),
                }
            }
        });
        match read.await? {
            Ok(records) => {
                let Some(last) = records.last().map(|record| record.position) else {
                    return Ok(None);
                };
                (self.version, self.last) = (last.version, Some(last));
                Ok(Some(records))
            }
            Err(error) => Err(self.on_unreadable(&error).await),
        }
    }

    /// Reports corruption to the replica, so that a healthy one takes over. A damaged replica is primary only if there is none.
    /// A retry would then fail for ever, so the reader gets a gap up to the end of the log.
    async fn on_unreadable(&self, error: &StoreError) -> Failure {
        let view = self.node.host.view(self.shard, ReadLevel::Primary).await;
        self.node.host.corruption_reporter(self.shard)(error);
        if !matches!(error, StoreError::Corrupt(_)) || !view.is_ok_and(|it| it.is_damaged) {
            return store_failure(error);
        }
        let first = self.end.version.next();
        let message = format!(
            "the log cannot be read ({error}); begin at version {first}, and read the objects again"
        );
        Failure::no(Reason::Compacted, message).with("first", first.to_string())
    }
}

impl RecordReader {
    /// Opens a reader after the position `after`, or else at version `from`. `after` must be part of this log, and the
    /// next record must still be kept.
    pub async fn open(
        node: Arc<Node>,
        shard: ShardId,
        after: Option<LogPosition>,
        from: Version,
    ) -> Result<RecordReader, Failure> {
        let view = with_acked_end(node.host.view(shard, ReadLevel::Primary).await?);
        let at = match after {
            Some(position) if !branch::contains(&view.epoch_starts, view.durable, position) => {
                return Err(forked(&view, position));
            }
            Some(position) => position.version,
            None if from.0 == 0 => view.base.version,
            None => Version(from.0 - 1),
        };
        check_kept(&view, at)?;
        let views = node.host.follow(shard).await?;
        Ok(RecordReader {
            cursor: LogCursor {
                node,
                shard,
                prefix: Bytes::new(),
                version: at,
                last: after,
                end: view.durable,
            },
            views,
            tail: None,
            checked_at: Instant::now(),
        })
    }

    /// Makes the reader take new records from the data thread's memory, for as long as it keeps up.
    pub(super) async fn open_tail(&mut self) -> Result<(), Failure> {
        self.tail = self.cursor.node.host.tail(self.cursor.shard).await?;
        Ok(())
    }

    /// Lets the reader skip records that touch no key with this prefix.
    pub(super) fn set_prefix(&mut self, prefix: Bytes) {
        self.cursor.prefix = prefix;
    }

    pub fn end(&self) -> LogPosition {
        self.cursor.end
    }

    /// Returns the position of the last record that was read or skipped.
    pub fn last(&self) -> Option<LogPosition> {
        self.cursor.last
    }

    pub fn first(&self) -> Version {
        self.views.borrow().base.version.next()
    }

    /// Returns the next durable records, or none if the reader is at the end.
    pub async fn next(&mut self) -> Result<Vec<EncodedRecord>, Failure> {
        if let Some(records) = self.next_from_tail() {
            return Ok(records);
        }
        let records = self.cursor.next().await?;
        self.checked_at = Instant::now();
        Ok(records)
    }

    /// Returns `None` if the tail lacks the next record, or if the check of an idle primary is due.
    fn next_from_tail(&mut self) -> Option<Vec<EncodedRecord>> {
        let last = self.cursor.last?;
        let (records, committed) = self.tail.as_ref()?.take_after(last, MESSAGE_BYTES);
        match records.last() {
            Some(record) => {
                self.skip_to(record.position);
                (self.cursor.end, self.checked_at) =
                    (self.cursor.end.max(committed), Instant::now());
            }
            None if committed != last || self.checked_at.elapsed() >= IDLE_POLL => return None,
            None => {}
        }
        Some(records)
    }

    /// Waits until a record touches a key with the prefix, and skips the records before it. Times out after `IDLE_POLL`, or
    /// later if there are many waiters.
    pub(super) async fn until_touched(&mut self) -> Result<(), Failure> {
        let prefix = &self.cursor.prefix;
        let Some(at) = self.last().filter(|_| !prefix.is_empty()) else {
            return self.wait_for_change().await;
        };
        let waiter = Waiter::new(prefix.clone());
        let scout = self
            .cursor
            .node
            .host
            .add_waiter(self.cursor.shard, at, &waiter);
        let _ = timeout(scout.scaled_timeout(IDLE_POLL), waiter.until_woken()).await;
        let skippable = scout.skippable(at);
        self.skip_to(waiter.take_woken().pop().map_or(skippable, |(_, to)| to));
        Ok(())
    }

    /// Skips all records up to `upto`, which the caller knows to be irrelevant.
    fn skip_to(&mut self, upto: LogPosition) {
        (self.cursor.version, self.cursor.last) = (upto.version, Some(upto));
    }

    /// Waits until the log changes, for at most `IDLE_POLL`.
    async fn wait_for_change(&mut self) -> Result<(), Failure> {
        if let Some(tail) = &self.tail {
            let _ = timeout(IDLE_POLL, tail.wait_for_commit()).await;
            return Ok(());
        }
        match timeout(IDLE_POLL, self.views.changed()).await {
            Ok(Err(_)) => Err(stopping()),
            _ => Ok(()),
        }
    }
}

/// Returns the view with its end raised to the last acknowledged record. An `in_sync` shard acknowledges a write when
/// the commit point reaches it. The store records that point only with the next sync, or much later if the disk is
/// full. The records themselves are already stored, so they can be read.
pub(crate) fn with_acked_end(view: ShardView) -> LogView {
    LogView {
        durable: view.log.durable.max(view.report.committed),
        ..view.log
    }
}

/// Fails if the record after version `at` is no longer in the log.
fn check_kept(view: &LogView, at: Version) -> Result<(), Failure> {
    if at >= view.base.version {
        return Ok(());
    }
    let first = view.base.version.next();
    let message =
        format!("the log begins at version {first}; begin there, or read the objects again");
    Err(Failure::no(Reason::Compacted, message).with("first", first.to_string()))
}

fn forked(view: &LogView, position: LogPosition) -> Failure {
    let cut = branch::end_before(&view.epoch_starts, view.durable, position);
    let message = format!(
        "record {position} was cut off by a failover; read the objects again and begin at the log's end"
    );
    Failure::no(Reason::Forked, message).with("cut", cut.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_protocol::shard::effect::Report;

    #[test]
    fn acknowledged_records_are_visible_before_the_commit_point_is_stored() {
        let visible_end = |durable, committed| {
            let seen = ShardView {
                cut_off_tail: None,
                is_damaged: false,
                has_intents: false,
                age: None,
                log: LogView {
                    generation: 0,
                    base: LogPosition::ZERO,
                    durable,
                    epoch_starts: vec![LogPosition::new(1, 1)],
                },
                report: Report {
                    promise: 1.into(),
                    position: LogPosition::new(1, 9),
                    durable: LogPosition::new(1, 9),
                    checksum: 0,
                    orphans: 0,
                    complete: true,
                    followed: 1.into(),
                    serving: None,
                    applied: durable,
                    committed,
                },
            };
            with_acked_end(seen).durable
        };
        assert_eq!(
            visible_end(LogPosition::new(1, 4), LogPosition::new(1, 7)),
            LogPosition::new(1, 7)
        );
        assert_eq!(
            visible_end(LogPosition::new(1, 7), LogPosition::new(1, 7)),
            LogPosition::new(1, 7)
        );
    }
}
