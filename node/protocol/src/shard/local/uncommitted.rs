//! The uncommitted records of an `in_sync` replica, and the object states that result from them. The states are tracked
//! only where requests are run: at a primary, and at a follower that reruns operations.
//!
//! These records are in the log, but are not applied to the stored objects yet. The next write sees their changes, but
//! reads do not.

use crate::object::Object;
use crate::record::{PlainPut, Record};
use bytes::Bytes;
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use understudy_proto::{LogPosition, Version};

/// An uncommitted record. A plain put stays encoded.
#[derive(Debug)]
pub enum Pending {
    Put(PlainPut),
    Other(Record),
}

impl Pending {
    fn position(&self) -> LogPosition {
        match self {
            Pending::Put(put) => put.position(),
            Pending::Other(record) => record.position,
        }
    }

    pub fn record(&self) -> Cow<'_, Record> {
        match self {
            Pending::Put(put) => Cow::Owned(put.decode()),
            Pending::Other(record) => Cow::Borrowed(record),
        }
    }
}

/// The log after the commit point, oldest first.
#[derive(Debug, Default)]
pub struct Uncommitted {
    records: VecDeque<Pending>,
    /// For each key that the records write, the object's state after each write, oldest first. A chain is never empty.
    states: BTreeMap<Bytes, VecDeque<(LogPosition, Option<Object>)>>,
    /// Whether `states` covers all of `records`.
    has_states: bool,
}

impl Uncommitted {
    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn records(&self) -> impl DoubleEndedIterator<Item = Cow<'_, Record>> {
        self.records.iter().map(Pending::record)
    }

    /// Returns the record with this version.
    pub fn get(&self, version: Version) -> Option<Cow<'_, Record>> {
        let index = version
            .0
            .checked_sub(self.records.front()?.position().version.0)?;
        self.records
            .get(usize::try_from(index).ok()?)
            .map(Pending::record)
    }

    pub fn push(&mut self, record: Record) {
        self.push_pending(Pending::Other(record));
    }

    /// Adds a plain put, and its resulting state if the states are being tracked.
    pub fn push_put(&mut self, put: PlainPut) {
        if self.has_states {
            self.put_state(put.shared_key(), put.position(), Some(put.object()));
        }
        self.push_pending(Pending::Put(put));
    }

    fn push_pending(&mut self, record: Pending) {
        let position = record.position();
        assert!(
            self.records
                .back()
                .is_none_or(|last| last.position() < position),
            "{position} must follow the last uncommitted record"
        );
        self.records.push_back(record);
    }

    /// Whether the object states that result from the records are being tracked.
    pub fn has_states(&self) -> bool {
        self.has_states
    }

    /// Records that all records have been replayed into `states`.
    pub fn mark_replayed(&mut self) {
        self.has_states = true;
    }

    /// Records an object's state after the record at `position`.
    pub fn put_state(&mut self, key: Bytes, position: LogPosition, state: Option<Object>) {
        self.states
            .entry(key)
            .or_default()
            .push_back((position, state));
    }

    /// Returns the object as the next write sees it, or `None` if no uncommitted record writes it.
    pub fn newest(&self, key: &[u8]) -> Option<&Option<Object>> {
        self.states
            .get(key)
            .map(|chain| &chain.back().expect("a chain is never empty").1)
    }

    /// Returns the newest uncommitted state of each key at or after `key`.
    pub fn newest_from(&self, key: &[u8]) -> impl Iterator<Item = (Bytes, Option<Object>)> {
        let range = (Bound::Included(key), Bound::Unbounded);
        let chains = self.states.range::<[u8], _>(range);
        chains.map(|(key, chain)| {
            (
                key.clone(),
                chain.back().expect("a chain is never empty").1.clone(),
            )
        })
    }

    /// Removes and returns the oldest record, if it is at or before the commit point `upto`.
    pub fn pop_committed(&mut self, upto: LogPosition) -> Option<Pending> {
        let position = self.records.front()?.position();
        if position > upto {
            return None;
        }
        let pending = self.records.pop_front()?;
        match &pending {
            Pending::Put(put) => self.drop_states(put.key(), position),
            Pending::Other(record) => {
                for change in record.changes() {
                    self.drop_states(&change.key, position);
                }
            }
        }
        Some(pending)
    }

    /// Drops an object's states up to and including the one after the record at `upto`.
    fn drop_states(&mut self, key: &[u8], upto: LogPosition) {
        let Some(chain) = self.states.get_mut(key) else {
            return;
        };
        while chain.front().is_some_and(|(position, _)| *position <= upto) {
            chain.pop_front();
        }
        if chain.is_empty() {
            self.states.remove(key);
        }
    }

    /// Removes the newest record, which is being undone.
    pub fn pop_undone(&mut self, position: LogPosition) {
        let last = self.records.pop_back().map(|record| record.position());
        assert_eq!(last, Some(position), "only the newest record can be undone");
        self.clear_states();
    }

    /// Stops tracking the states, because a role ended or a record could not be replayed.
    pub fn clear_states(&mut self) {
        self.states.clear();
        self.has_states = false;
    }
}
