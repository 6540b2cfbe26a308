//! Flow control of one stream: what was sent and not acknowledged, and how much that may be.
//!
//! | the stream | may have under way |
//! |---|---|
//! | before its first acknowledgement | one step. The copy may have subscribed again by now, and then drops all of it |
//! | before it, if the stream before got none | nothing. The way is slow, and each repeated subscription would make it slower |
//! | of records that are read from the store | its share of what all such streams from the driver to that node may have |
//! | of the newest records | the copy's credit |
//!
//! The last message may pass the bound. These bounds limit what the primary reads ahead and what the copy has to hold. How much of it is
//! in the network at a time, and in which order, is decided for all shards together in [`crate::flow`].
//!
//! Two kinds of copies subscribe again for more, and so get no smaller first step: one that is staging, for it acknowledges nothing, and one
//! of a version that takes what is held back for lost.

use super::cached_record::CachedRecord;
use crate::shard::local::Steps;
use std::collections::VecDeque;
use understudy_proto::LogPosition;
use understudy_proto::limits::RECORDS_MESSAGE_BYTES_MAX;

#[derive(Debug)]
pub struct Window {
    /// What the copy is ready to hold.
    credit: u64,
    /// Positions with the bytes of their records.
    under_way: VecDeque<(LogPosition, u64)>,
    bytes: u64,
    /// Until the first acknowledgement: so many bytes may go.
    first: Option<usize>,
    /// The last record that was read from the store.
    from_store: LogPosition,
}

impl Window {
    pub fn new(credit: u64) -> Window {
        Window {
            credit,
            under_way: VecDeque::new(),
            bytes: 0,
            first: None,
            from_store: LogPosition::ZERO,
        }
    }

    /// It opens fully with the first acknowledgement. `before`: of the copy's last stream.
    pub fn probing(credit: u64, steps: Steps, before: Option<&Window>) -> Window {
        let is_repeated = before.is_some_and(|before| before.first.is_some());
        Window {
            first: Some(if is_repeated { 0 } else { steps.records_bytes }),
            ..Window::new(credit)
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
        self.credit > 0 && (self.first.is_some() || !self.is_empty())
    }

    /// The bytes of the next message of the newest records. `None`: it has to wait.
    pub fn next_message(&self) -> Option<usize> {
        let most = self.first.map_or(u64::MAX, |first| first as u64);
        let message = self.first.unwrap_or(RECORDS_MESSAGE_BYTES_MAX);
        (self.bytes < self.credit.min(most)).then_some(message)
    }

    /// Whether records may be read from the store for it, while so many streams to its node have some under way. The share is never less
    /// than a step, so that all go on.
    pub fn is_below_share(&self, steps: Steps, streams: usize) -> bool {
        let share = steps.catch_up_bytes / streams.max(1) as u64;
        self.bytes < share.max(steps.records_bytes as u64)
    }

    /// Whether records from the store are under way, or may be with the first acknowledgement. Else the first stream that gets one would
    /// take all.
    pub fn has_share(&self) -> bool {
        let oldest = self.under_way.front();
        self.first == Some(0) || oldest.is_some_and(|(pair, _)| *pair <= self.from_store)
    }

    pub fn were_read(&mut self, records: &[CachedRecord]) {
        if let Some(last) = records.last() {
            self.from_store = last.record.pair;
        }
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
        self.first = None;
        let has = |(pair, _): &(LogPosition, u64)| *pair <= position;
        while self.under_way.front().is_some_and(has) {
            let (_, size) = self.under_way.pop_front().expect("it has a front");
            self.bytes -= size;
        }
    }
}
