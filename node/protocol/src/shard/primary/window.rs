//! Flow control of one stream: what was sent and not acknowledged, and how much that may be.
//!
//! | the stream | may have under way |
//! |---|---|
//! | before its first acknowledgement | one step. The copy may have subscribed again by now, and then drops all of it |
//! | of records that are read from the store | its share of what all such streams of the driver may have |
//! | of the newest records | the copy's credit |
//!
//! All shards share one ordered connection to a node. Without the share, copies that catch up would fill it for seconds, and pulses and new
//! records would wait behind them. A copy that is staging acknowledges nothing: it gets its share at once, and subscribes again for more.

use super::cached_record::CachedRecord;
use crate::shard::local::Steps;
use crate::time::{Duration, Instant};
use std::collections::VecDeque;
use understudy_proto::LogPosition;
use understudy_proto::limits::RECORDS_MESSAGE_BYTES_MAX;

/// A shard has a share for so many intervals after it last read from the store. So one whose copy is gone soon has none.
const SHARE_INTERVALS: u64 = 10;

#[derive(Debug)]
pub struct Window {
    /// What the copy is ready to hold.
    credit: u64,
    /// Positions with the bytes of their records.
    under_way: VecDeque<(LogPosition, u64)>,
    bytes: u64,
    /// The first acknowledgement is still to come.
    probing: bool,
}

impl Window {
    pub fn new(credit: u64, acknowledges: bool) -> Window {
        Window {
            credit,
            under_way: VecDeque::new(),
            bytes: 0,
            probing: acknowledges,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.under_way.is_empty()
    }

    /// Nothing more goes on this stream.
    pub fn close(&mut self) {
        self.credit = 0;
    }

    /// Whether an acknowledgement can make room.
    pub fn can_open(&self) -> bool {
        self.credit > 0 && !self.is_empty()
    }

    /// The bytes of the next message of the newest records. `None`: it has to wait.
    pub fn next_message(&self, steps: Steps) -> Option<usize> {
        let (most, message) = match self.probing {
            true => (steps.records_bytes as u64, steps.records_bytes),
            false => (u64::MAX, RECORDS_MESSAGE_BYTES_MAX),
        };
        (self.bytes < self.credit.min(most)).then_some(message)
    }

    /// Whether records may be read from the store for it.
    pub fn is_below(&self, share: u64) -> bool {
        self.bytes < share
    }

    pub fn sends(&mut self, records: &[CachedRecord]) {
        for cached in records {
            // Whatever is sent of it: the credit bounds what the copy has to hold, and that is the record.
            self.under_way
                .push_back((cached.record.pair, cached.size()));
            self.bytes += cached.size();
        }
    }

    pub fn acknowledges(&mut self, position: LogPosition) {
        self.probing = false;
        let has = |(pair, _): &(LogPosition, u64)| *pair <= position;
        while self.under_way.front().is_some_and(has) {
            let (_, size) = self.under_way.pop_front().expect("it has a front");
            self.bytes -= size;
        }
    }
}

/// A shard's part of what is read from the store for copies that catch up.
#[derive(Debug, Default)]
pub struct CatchUpShare {
    /// So many other shards have one that are driven together with this one.
    elsewhere: usize,
    until: Instant,
}

impl CatchUpShare {
    pub fn set_elsewhere(&mut self, shards: usize) {
        self.elsewhere = shards;
    }

    /// Of each stream. Never less than a step, so that all go on.
    pub fn bytes(&self, steps: Steps) -> u64 {
        let share = steps.catch_up_bytes / (self.elsewhere as u64 + 1);
        share.max(steps.records_bytes as u64)
    }

    pub fn on_read(&mut self, now: Instant, interval: Duration) {
        self.until = now + interval.scale(SHARE_INTERVALS, 1);
    }

    pub fn is_used(&self, now: Instant) -> bool {
        now < self.until
    }
}
