//! Holds each entry back until no condition can belong to it, and ends the input at a condition.
//!
//! In the format of `txn`, a condition guards all operations, also those above it. An import would run them one by one,
//! without the condition. So an entry is released only when more has been read than a transaction can have, or the input
//! has ended. A pipe may never end, so its entries are also released after a short time.

use super::entries::{BudgetedEntry, Kind};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use understudy_proto::limits::{OPS_PER_REQUEST_MAX, REQUEST_BYTES_MAX};

/// More than the encoded operations of the largest transaction.
pub const HELD_BYTES_MAX: usize = REQUEST_BYTES_MAX + REQUEST_BYTES_MAX / 4;
/// The time for which an entry from a pipe waits for later ones.
const PIPE_WAIT: Duration = Duration::from_secs(1);

pub struct Lookahead {
    /// `None` after the last entry.
    entries: Option<mpsc::Receiver<BudgetedEntry>>,
    is_pipe: bool,
    /// The entries with their times of arrival, oldest first.
    held: VecDeque<(BudgetedEntry, Instant)>,
    held_bytes: usize,
}

impl Lookahead {
    pub fn new(entries: mpsc::Receiver<BudgetedEntry>, is_pipe: bool) -> Lookahead {
        Lookahead {
            entries: Some(entries),
            is_pipe,
            held: VecDeque::new(),
            held_bytes: 0,
        }
    }

    /// Returns the next entry. A cancelled call loses none.
    pub async fn next(&mut self) -> Option<BudgetedEntry> {
        while self.held.len() <= OPS_PER_REQUEST_MAX
            && self.held_bytes <= HELD_BYTES_MAX
            && let Some((entry, share)) = self.receive().await
        {
            if entry.kind == Kind::Condition {
                return Some(self.end_at((entry, share)));
            }
            self.held_bytes += share.num_permits();
            self.held.push_back(((entry, share), Instant::now()));
        }
        let ((entry, share), _) = self.held.pop_front()?;
        self.held_bytes -= share.num_permits();
        Some((entry, share))
    }

    /// Returns `None` at the end of the input, or if the oldest entry has waited long enough.
    async fn receive(&mut self) -> Option<BudgetedEntry> {
        let next = self.entries.as_mut()?.recv();
        match self.held.front().filter(|_| self.is_pipe) {
            Some((_, arrived)) => timeout_at(*arrived + PIPE_WAIT, next).await.ok()?,
            None => next.await,
        }
    }

    /// Discards the held entries and the rest of the input, and returns the condition with its error.
    fn end_at(&mut self, (mut condition, share): BudgetedEntry) -> BudgetedEntry {
        let first = self.held.front();
        let first = first.map_or(condition.line, |((entry, _), _)| entry.line);
        condition.ops = Err(format!(
            "a condition needs a transaction, so nothing from line {first} on was run; run it with its operations in `understudy txn`"
        ));
        self.held.clear();
        (self.entries, self.held_bytes) = (None, 0);
        (condition, share)
    }
}

#[cfg(test)]
mod tests {
    use super::super::entries::Entry;
    use super::*;
    use std::sync::Arc;
    use tokio::sync::Semaphore;

    const DEBIT: &str = r#"{"op": "add", "key": "a", "delta": -1}"#;

    fn entry(number: u64, text: &str) -> BudgetedEntry {
        let share = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        (Entry::parse(number, number, Ok(text.into()), None), share)
    }

    #[tokio::test]
    async fn no_operation_within_reach_of_a_condition_is_released() {
        for condition in [
            r#"{"if": "at_least", "key": "a", "bound": 1}"#,
            r#"{"if": "at_leest", "key": "a", "bound": 1}"#,
            r#"{"key": "a", "if" : "absent""#,
        ] {
            for (above, released) in [(0, 0), (1, 0), (1_000, 0), (1_003, 3)] {
                let (sender, entries) = mpsc::channel(2_000);
                let lines = [vec![DEBIT; above], vec![condition, DEBIT]].concat();
                for (number, text) in (1..).zip(lines) {
                    sender.try_send(entry(number, text)).unwrap();
                }
                let (mut lookahead, mut all) = (Lookahead::new(entries, false), Vec::new());
                while let Some((entry, _)) = lookahead.next().await {
                    all.push(entry.ops);
                }
                let why = all.pop().unwrap().unwrap_err();
                assert!(why.contains(&format!("line {} on", released + 1)), "{why}");
                assert_eq!(all.len(), released);
            }
        }
    }

    #[tokio::test]
    async fn an_entry_of_an_open_pipe_is_released() {
        let (sender, entries) = mpsc::channel(1);
        sender.try_send(entry(1, DEBIT)).unwrap();
        let (entry, _) = Lookahead::new(entries, true).next().await.unwrap();
        assert!(entry.ops.is_ok());
    }
}
