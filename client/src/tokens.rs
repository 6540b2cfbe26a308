//! A session's read tokens for one shard: the log positions that a replica must have to serve the next session read.
//!
//! One position is not enough. After a failover, a write is acknowledged in the new epoch with a higher position,
//! although the failover may have discarded an earlier write of the session. So the highest position of each epoch is
//! kept until a session read that required all of them succeeds. That read proves that one log contains them all, and
//! the position in its response replaces them.

use std::collections::BTreeMap;
use understudy_proto::{Epoch, LogPosition, Version};

/// The log positions that the next session read requires, one per epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardTokens(BTreeMap<Epoch, Version>);

impl ShardTokens {
    /// Records the position from any response other than that of a session read.
    pub fn raise(&mut self, position: LogPosition) {
        if position == LogPosition::ZERO {
            return;
        }
        let version = self.0.entry(position.epoch).or_default();
        *version = position.version.max(*version);
    }

    /// Records that a session read which required `required` was served at the position `response`.
    pub fn settle(&mut self, required: &[LogPosition], response: LogPosition) {
        for position in required {
            if self
                .0
                .get(&position.epoch)
                .is_some_and(|v| *v <= position.version)
            {
                self.0.remove(&position.epoch);
            }
        }
        self.raise(response);
    }

    /// Returns the newest position, or (0, 0) if there is none.
    pub fn newest(&self) -> LogPosition {
        self.0
            .last_key_value()
            .map_or(LogPosition::ZERO, |(epoch, version)| LogPosition {
                epoch: *epoch,
                version: *version,
            })
    }

    /// Returns all positions, oldest first.
    pub fn pairs(&self) -> Vec<LogPosition> {
        self.0
            .iter()
            .map(|(epoch, version)| LogPosition {
                epoch: *epoch,
                version: *version,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_epoch_does_not_replace_the_token_of_an_earlier_one() {
        let mut tokens = ShardTokens::default();
        tokens.raise(LogPosition::new(1, 4));
        tokens.raise(LogPosition::new(1, 9));
        tokens.raise(LogPosition::new(1, 7));
        tokens.raise(LogPosition::new(2, 8));
        assert_eq!(tokens.newest(), LogPosition::new(2, 8));
        assert_eq!(
            tokens.pairs(),
            [LogPosition::new(1, 9), LogPosition::new(2, 8)]
        );
        let required = tokens.pairs();
        tokens.settle(&required, LogPosition::new(2, 11));
        assert_eq!(tokens.pairs(), [LogPosition::new(2, 11)]);
    }

    #[test]
    fn a_token_raised_during_a_read_is_required_by_the_next_read() {
        let mut tokens = ShardTokens::default();
        tokens.raise(LogPosition::new(1, 4));
        let required = tokens.pairs();
        tokens.raise(LogPosition::new(1, 6));
        tokens.settle(&required, LogPosition::new(2, 8));
        assert_eq!(
            tokens.pairs(),
            [LogPosition::new(1, 6), LogPosition::new(2, 8)]
        );
    }

    #[test]
    fn a_new_session_requires_no_position() {
        let mut tokens = ShardTokens::default();
        tokens.settle(&[], LogPosition::ZERO);
        assert_eq!(tokens.newest(), LogPosition::ZERO);
        assert_eq!(tokens.pairs(), []);
    }
}
