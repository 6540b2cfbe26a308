//! Tracks the write batches that a replica has emitted, and which of them are durable.

use crate::store::Generation;
use std::collections::VecDeque;
use understudy_proto::LogPosition;

/// The end of the live log after a batch.
#[derive(Clone, Copy, Debug)]
pub struct LogEnd {
    pub position: LogPosition,
    /// The running checksum at `position`.
    pub checksum: u64,
    /// The position up to which the objects reflect the log: the commit point for `in_sync`, and `position` for `lazy`.
    pub visible: LogPosition,
}

/// The batches of one replica. They are numbered consecutively, and become durable in that order.
#[derive(Debug)]
pub struct Batches {
    emitted: u64,
    persisted: u64,
    /// The durable end of the live log.
    durable: LogEnd,
    /// The number of each in-flight batch, with the end of the log after it.
    ends: VecDeque<(u64, LogEnd)>,
    /// The live generation after the last emitted batch.
    generation: Generation,
    /// The last batch that removes records from the end of the log, or replaces the log.
    truncating_until: u64,
    /// The last batch that replaces the live contents.
    switching_until: u64,
}

impl Batches {
    pub fn new(durable: LogEnd, generation: Generation) -> Batches {
        Batches {
            emitted: 0,
            persisted: 0,
            durable,
            ends: VecDeque::new(),
            generation,
            truncating_until: 0,
            switching_until: 0,
        }
    }

    /// Registers the next batch, after which the live log ends at `end`. Returns whether the batch truncates or
    /// replaces the log.
    pub fn emit(&mut self, end: LogEnd, generation: Generation) -> bool {
        self.emitted += 1;
        let truncates = end.position < self.last_end().position;
        let switches = self.generation != generation;
        self.generation = generation;
        if switches {
            self.switching_until = self.emitted;
        }
        if truncates || switches {
            self.truncating_until = self.emitted;
        }
        self.ends.push_back((self.emitted, end));
        truncates || switches
    }

    /// Records that the next batch replaces the live contents without changing the generation, as a delta does.
    pub fn mark_next_as_switch(&mut self) {
        self.switching_until = self.next();
        self.truncating_until = self.next();
    }

    /// Switches an empty replica to contents that are durable already. The next batch must write their metadata.
    pub fn adopt(&mut self, end: LogEnd, generation: Generation) {
        (self.durable, self.generation) = (end, generation);
        self.ends.iter_mut().for_each(|(_, it)| *it = end);
        self.mark_next_as_switch();
    }

    /// Records that all batches up to `number` are durable.
    pub fn on_persisted(&mut self, number: u64) {
        self.persisted = number;
        while self.ends.front().is_some_and(|(batch, _)| *batch <= number) {
            (_, self.durable) = self.ends.pop_front().expect("the queue is not empty");
        }
    }

    /// The number of the last batch that was emitted.
    pub fn emitted(&self) -> u64 {
        self.emitted
    }

    /// The number of the last batch that is durable.
    pub fn persisted(&self) -> u64 {
        self.persisted
    }

    /// The number of the next batch.
    pub fn next(&self) -> u64 {
        self.emitted + 1
    }

    pub fn durable(&self) -> &LogEnd {
        &self.durable
    }

    /// Returns the end of the live log after all emitted batches.
    pub fn last_end(&self) -> LogEnd {
        self.ends.back().map_or(self.durable, |(_, end)| *end)
    }

    /// Whether a batch that replaces the live contents is not durable yet.
    pub fn is_switching(&self) -> bool {
        self.persisted < self.switching_until
    }

    /// Whether records that were removed from the log are still on disk.
    pub fn is_truncating(&self) -> bool {
        self.persisted < self.truncating_until
    }
}
