//! Passes the keys of new records from a data thread to the [scouts](super::scouts) of its primaries, when the records
//! become visible to readers. No record is read back from the store, and no other thread wakes unless a key matches.

use super::scouts::{RecordKeys, Scout};
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use understudy_proto::{LogPosition, ShardId, v1};
use understudy_protocol::record::{EncodedRecord, PutView};
use understudy_protocol::store::Batch;
use understudy_protocol::time::{Duration, Instant};
use understudy_wire as wire;
use understudy_wire::log_record::log_record;

/// The interval at which a scout is checked for waiters, and its primary for a lease.
const CHECK_INTERVAL: Duration = Duration::from_millis(1_000);

/// The feeds of one data thread.
#[derive(Default)]
pub(super) struct ScoutFeeds {
    feeds: FxHashMap<ShardId, ScoutFeed>,
    /// The shards with a feed that were stepped since the last `publish`.
    stepped: Vec<ShardId>,
    checked_at: Instant,
}

/// Dropping a feed ends its scout. The waiters then read the log themselves, and get the reason as an error.
pub(super) struct ScoutFeed {
    scout: Arc<Scout>,
    /// The records that were appended, but are not visible yet.
    pending: VecDeque<RecordKeys>,
    /// Whether the shard is in `ScoutFeeds::stepped`.
    is_stepped: bool,
}

impl ScoutFeed {
    pub fn new(scout: Arc<Scout>) -> ScoutFeed {
        ScoutFeed {
            scout,
            pending: VecDeque::new(),
            is_stepped: false,
        }
    }
}

impl Drop for ScoutFeed {
    fn drop(&mut self) {
        self.scout.end();
    }
}

impl ScoutFeeds {
    pub fn add(&mut self, shard: ShardId, feed: ScoutFeed) {
        self.feeds.insert(shard, feed);
        self.on_step(shard);
    }

    #[inline]
    pub fn on_persist(&mut self, batch: &Batch) {
        if let Some(feed) = self.feeds.get_mut(&batch.shard)
            && feed.scout.needs_keys()
        {
            let records = batch.changes.iter().filter_map(|change| change.appended());
            feed.pending
                .extend(records.filter_map(|(_, record)| keys_of(record)));
        }
    }

    /// Notes that the shard's log may have changed.
    #[inline]
    pub fn on_step(&mut self, shard: ShardId) {
        if let Some(feed) = self.feeds.get_mut(&shard)
            && !std::mem::replace(&mut feed.is_stepped, true)
        {
            self.stepped.push(shard);
        }
    }

    /// Advances the scouts of the stepped shards. `visible_end` returns `None` unless the shard's primary is on this thread.
    #[inline]
    pub fn publish(&mut self, visible_end: impl Fn(ShardId) -> Option<LogPosition>) {
        while let Some(shard) = self.stepped.pop() {
            let Some((feed, end)) = self.feeds.get_mut(&shard).zip(visible_end(shard)) else {
                self.feeds.remove(&shard);
                continue;
            };
            feed.is_stepped = false;
            let visible = feed.pending.iter().take_while(|it| it.position <= end);
            let count = visible.count();
            feed.scout.advance(feed.pending.drain(..count), end);
        }
    }

    /// Ends the scouts that have no waiters, and those whose primary no longer serves.
    pub fn check(&mut self, now: Instant, is_serving: impl Fn(ShardId) -> bool) {
        if now.since(self.checked_at) >= CHECK_INTERVAL {
            self.checked_at = now;
            self.feeds
                .retain(|shard, feed| is_serving(*shard) && feed.scout.check_used());
        }
    }
}

/// Returns `None` for a malformed record, which its readers then report.
fn keys_of(record: &EncodedRecord) -> Option<RecordKeys> {
    // The keys are copied, because a slice would keep the record's values in memory.
    let keys = match PutView::parse(&record.bytes) {
        Some(put) => vec![Bytes::copy_from_slice(put.key)],
        None => {
            let decoded = log_record(record).ok()?;
            let keys = BTreeSet::from_iter(touched_keys(&decoded)).into_iter();
            keys.map(|key| Bytes::copy_from_slice(key)).collect()
        }
    };
    Some(RecordKeys {
        position: record.position,
        keys,
    })
}

/// Returns false only if the record certainly touches no key with the prefix.
pub fn may_touch(record: &EncodedRecord, prefix: &[u8]) -> bool {
    let has_prefix = |found: RecordKeys| found.keys.iter().any(|key| key.starts_with(prefix));
    prefix.is_empty() || keys_of(record).is_none_or(has_prefix)
}

/// Returns the keys that the request named, tested or changed. A key may occur more than once.
pub fn touched_keys(record: &v1::LogRecord) -> impl Iterator<Item = &Bytes> {
    let named = record.ops.iter().filter_map(wire::key_of);
    let tested = record.preconditions.iter().map(|tested| &tested.key);
    let changed = record.changes.iter().map(|change| &change.key);
    named.chain(tested).chain(changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::Waiter;
    use understudy_protocol::store::StoreChange;
    use understudy_protocol::testing::History;

    const SHARD: ShardId = ShardId(1);

    /// Returns the records that start an epoch, and put these keys.
    fn log(keys: &[&'static str]) -> Vec<EncodedRecord> {
        let mut history = History::new(SHARD);
        history.start_epoch();
        for key in keys {
            history.put(*key, vec![0; 10_000]);
        }
        history.records
    }

    fn watched(at: LogPosition, prefix: &'static str) -> (ScoutFeeds, Waiter) {
        let (scout, waiter) = (Arc::new(Scout::new(SHARD, at)), Waiter::new(prefix.into()));
        scout.add_waiter(at, &waiter);
        let mut feeds = ScoutFeeds::default();
        feeds.add(SHARD, ScoutFeed::new(scout));
        (feeds, waiter)
    }

    #[test]
    fn the_keys_of_a_record_do_not_keep_it_in_memory() {
        let record = log(&["key"]).pop().unwrap();
        let keys = keys_of(&record).unwrap().keys;
        assert_eq!(keys[..], ["key"]);
        assert!(!record.bytes.as_ptr_range().contains(&keys[0].as_ptr()));
    }

    #[test]
    fn a_matching_record_wakes_its_waiter_only_when_it_is_visible() {
        let log = log(&["other", "mine"]);
        let (mut feeds, waiter) = watched(log[0].position, "mi");
        let append = |record: &EncodedRecord| StoreChange::AppendRecord {
            generation: 0,
            record: record.clone(),
        };
        feeds.on_persist(&Batch {
            shard: SHARD,
            number: 1,
            changes: log[1..].iter().map(append).collect(),
        });
        feeds.publish(|_| Some(log[1].position));
        assert_eq!(waiter.take_woken(), []);
        feeds.on_step(SHARD);
        feeds.publish(|_| Some(log[2].position));
        assert_eq!(waiter.take_woken(), [(SHARD, log[1].position)]);
    }

    #[test]
    fn the_loss_of_the_role_or_the_lease_wakes_all_waiters() {
        let at = LogPosition::new(1, 1);
        let (mut feeds, waiter) = watched(at, "a");
        feeds.publish(|_| None);
        assert_eq!(waiter.take_woken(), [(SHARD, at)]);

        let (mut feeds, waiter) = watched(at, "a");
        feeds.check(Instant::ZERO + CHECK_INTERVAL, |_| true);
        assert_eq!(waiter.take_woken(), []);
        feeds.check(Instant::ZERO + CHECK_INTERVAL + CHECK_INTERVAL, |_| false);
        assert_eq!(waiter.take_woken(), [(SHARD, at)]);
    }
}
