//! The recent states of a relay: their positions, and the keys that were deleted between them.
//!
//! The history is bounded. Forgetting a state is safe, because a subscriber at that state then gets the full key list.

use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use understudy_proto::limits::SUBSCRIBER_RECORDS_MAX;
use understudy_proto::{Epoch, LogPosition, Version};

/// The number of states to remember. Each state is at least one record, so a relay reaches as far back as a node.
const STATES_MAX: usize = SUBSCRIBER_RECORDS_MAX as usize;
/// All deleted keys of a delta go into one message.
const DELETED_KEYS_MAX: usize = 10_000;
const DELETED_BYTES_MAX: usize = 1024 * 1024;
/// The number of epochs to remember. A subscriber from an earlier epoch gets all objects again.
const EPOCHS_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct History {
    /// Ascending. The newest state is never dropped.
    states: VecDeque<LogPosition>,
    /// Each key that was deleted after the first state, with the first state that lacked it. Ascending by that state.
    deleted: VecDeque<(LogPosition, Bytes)>,
    deleted_bytes: usize,
    /// The relay's last state in each epoch.
    epochs: BTreeMap<Epoch, Version>,
}

impl History {
    pub fn starting_at(at: LogPosition) -> History {
        let mut history = History::default();
        history.push(at, []);
        history
    }

    /// Adds the next state, with the keys of the previous state that it lacks.
    pub fn push(&mut self, at: LogPosition, deleted: impl IntoIterator<Item = Bytes>) {
        self.states.push_back(at);
        for key in deleted {
            self.deleted_bytes += key.len();
            self.deleted.push_back((at, key));
        }
        while self.states.len() > STATES_MAX
            || self.deleted.len() > DELETED_KEYS_MAX
            || self.deleted_bytes > DELETED_BYTES_MAX
        {
            self.drop_oldest_state();
        }
        self.epochs.insert(at.epoch, at.version);
        if self.epochs.len() > EPOCHS_MAX {
            self.epochs.pop_first();
        }
    }

    fn drop_oldest_state(&mut self) {
        self.states.pop_front();
        let first = self.states[0];
        let unneeded = self.deleted.partition_point(|(at, _)| *at <= first);
        for (_, key) in self.deleted.drain(..unneeded) {
            self.deleted_bytes -= key.len();
        }
    }

    /// Whether the position is known to precede or equal one of the relay's states. An epoch has one primary, so a position implies all
    /// earlier positions of its epoch. A later position may belong to an abandoned branch.
    pub fn is_in_log(&self, at: LogPosition) -> bool {
        let last = self.epochs.get(&at.epoch);
        at == LogPosition::ZERO || last.is_some_and(|last| at.version <= *last)
    }

    /// The keys that were deleted since the state at `at`; some may exist again. `None`: the relay did not have that state, or has
    /// forgotten it.
    pub fn deleted_since(&self, at: LogPosition) -> Option<impl Iterator<Item = &Bytes>> {
        self.states.binary_search(&at).ok()?;
        let first = self.deleted.partition_point(|(state, _)| *state <= at);
        Some(self.deleted.range(first..).map(|(_, key)| key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(version: usize) -> LogPosition {
        LogPosition::new(1, version as u64)
    }

    #[test]
    fn only_positions_up_to_the_last_state_of_an_epoch_are_known_to_be_in_the_log() {
        let mut history = History::starting_at(at(40));
        history.push(at(57), []);
        history.push(LogPosition::new(3, 71), []);
        let is_in_log = |(epoch, version)| history.is_in_log(LogPosition::new(epoch, version));
        assert_eq!([(1, 1), (1, 57), (3, 58)].map(is_in_log), [true; 3]);
        assert_eq!([(1, 58), (2, 58), (3, 72)].map(is_in_log), [false; 3]);
    }

    #[test]
    fn each_limit_drops_the_oldest_states_with_their_deletions() {
        let count = |history: &History, version| Some(history.deleted_since(at(version))?.count());
        for (keys, length) in [(DELETED_KEYS_MAX, 1), (2, DELETED_BYTES_MAX / 2)] {
            let key = Bytes::from(vec![b'k'; length]);
            let mut history = History::starting_at(at(1));
            history.push(at(2), [key.clone()]);
            history.push(at(3), vec![key.clone(); keys]);
            assert_eq!((count(&history, 1), count(&history, 2)), (None, Some(keys)));
            history.push(at(4), vec![key; keys + 1]);
            assert_eq!((count(&history, 3), count(&history, 4)), (None, Some(0)));
        }
        let mut history = History::starting_at(at(1));
        (2..=STATES_MAX + 1).for_each(|version| history.push(at(version), []));
        assert_eq!((count(&history, 1), count(&history, 2)), (None, Some(0)));
    }
}
