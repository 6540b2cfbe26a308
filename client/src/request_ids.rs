//! Allocates a session's request ids, and tracks which requests have a response. This module does no I/O.
//!
//! Sequence numbers rise from 1 and are never reused. Responses arrive in any order. The client sends `answered_upto`,
//! the largest n for which all requests up to n have a response, so that servers can drop exactly those dedup entries.

use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::limits::DEDUP_ENTRIES_PER_CLIENT;
use understudy_proto::{ClientId, RequestId, Sequence};

/// The set of a client's sequence numbers whose requests have a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// All numbers up to this one have a response.
    upto: u64,
    /// The marked ranges above `upto`, as first -> last. No range is adjacent to another or to `upto`. There is one
    /// entry per gap, not per response, so a request that never gets a response costs one entry.
    beyond: BTreeMap<u64, u64>,
}

impl Marks {
    /// The largest n such that all numbers up to n have a response.
    pub fn upto(&self) -> u64 {
        self.upto
    }

    pub fn is_answered(&self, number: u64) -> bool {
        let range = self.beyond.range(..=number).next_back();
        number <= self.upto || range.is_some_and(|(_, last)| number <= *last)
    }

    /// Records that a number has a response. This is idempotent.
    pub fn answer(&mut self, number: u64) {
        // Fast path: the oldest open request gets its response.
        if self.upto.checked_add(1) == Some(number) {
            let next = self
                .beyond
                .first_entry()
                .filter(|range| *range.key() - 1 == number);
            self.upto = next.map_or(number, |range| range.remove());
            return;
        }
        if self.is_answered(number) {
            return;
        }
        let mut first = number;
        let mut last = number;
        if let Some((&start, &end)) = self.beyond.range(..number).next_back()
            && end + 1 == number
        {
            first = start;
        }
        if let Some(end) = number
            .checked_add(1)
            .and_then(|next| self.beyond.remove(&next))
        {
            last = end;
        }
        self.beyond.insert(first, last);
    }
}

/// The maximum number of reserved ids that are known not to have run. Beyond it the oldest count as ids that may have run.
const RESERVED_MAX: usize = 65_536;

/// The maximum number of ids that a client id issues from a request with an unknown outcome on. A shard keeps twice as
/// many outcomes of a client by default, which leaves room for the requests that were already in flight.
const UNKNOWN_SPAN_MAX: usize = DEDUP_ENTRIES_PER_CLIENT / 2;

/// The state of a reserved id under which nothing has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reserved {
    Unused,
    /// Exactly one write is in progress.
    InUse,
}

/// The request ids of one client id.
#[derive(Clone, Debug)]
pub struct RequestIds {
    client: ClientId,
    /// The number that the next request gets.
    next: u64,
    marks: Marks,
    /// Whether the caller supplied the client id. Such an id is never replaced automatically.
    resumed: bool,
    /// Numbers that the caller got in advance, and under which no finished write can have run.
    reserved: BTreeMap<u64, Reserved>,
    /// Open numbers whose calls ended with an unknown outcome; at most `UNKNOWN_SPAN_MAX`.
    unknown: BTreeSet<u64>,
}

impl RequestIds {
    /// Starts a new client id at sequence number 1.
    pub fn new(client: ClientId) -> RequestIds {
        RequestIds {
            client,
            next: 1,
            marks: Marks::default(),
            resumed: false,
            reserved: BTreeMap::new(),
            unknown: BTreeSet::new(),
        }
    }

    /// Resumes an existing client id. Numbers below `next` are in use, and do not count as having a response.
    pub fn resume(client: ClientId, next: u64) -> RequestIds {
        RequestIds {
            client,
            next: next.max(1),
            marks: Marks::default(),
            resumed: true,
            reserved: BTreeMap::new(),
            unknown: BTreeSet::new(),
        }
    }

    pub fn client(&self) -> ClientId {
        self.client
    }

    pub fn resumed(&self) -> bool {
        self.resumed
    }

    /// Returns the next request's sequence number. Store it to resume the session later.
    pub fn upcoming(&self) -> u64 {
        self.next
    }

    pub fn take(&mut self) -> RequestId {
        let sequence = Sequence(self.next);
        self.next = sequence.next().0;
        RequestId {
            client: self.client,
            sequence,
        }
    }

    /// Like [`RequestIds::take`], for an id that the caller passes to a write later.
    pub fn reserve(&mut self) -> RequestId {
        let id = self.take();
        self.reserved.insert(id.sequence.0, Reserved::Unused);
        if self.reserved.len() > RESERVED_MAX {
            self.reserved.pop_first();
        }
        id
    }

    /// Starts a write under an id that the caller chose. Returns true if no earlier write under that id can have run.
    pub fn begin_write(&mut self, id: RequestId) -> bool {
        let number = id.sequence.0;
        let is_unused =
            id.client == self.client && self.reserved.remove(&number) == Some(Reserved::Unused);
        if is_unused {
            self.reserved.insert(number, Reserved::InUse);
        }
        is_unused
    }

    /// Records that a write for which [`RequestIds::begin_write`] returned true has ended without running.
    pub fn on_not_run(&mut self, id: RequestId) {
        if id.client == self.client
            && let Some(state) = self.reserved.get_mut(&id.sequence.0)
        {
            *state = Reserved::Unused;
        }
    }

    /// Records that a write has ended with an unknown outcome, so that the caller may retry it much later.
    pub fn on_unknown(&mut self, id: RequestId) {
        let is_open = id.client == self.client && !self.marks.is_answered(id.sequence.0);
        if is_open && self.unknown.len() < UNKNOWN_SPAN_MAX {
            self.unknown.insert(id.sequence.0);
        }
    }

    /// Whether new requests need another client id, because their outcomes could displace one that a retry needs. A
    /// resumed id is never replaced.
    pub fn is_full(&self) -> bool {
        let oldest = self.unknown.first();
        let span = oldest.map_or(0, |oldest| self.next.saturating_sub(*oldest));
        !self.resumed && span >= UNKNOWN_SPAN_MAX as u64
    }

    /// Records a sequence number that the caller chose, so that later numbers are higher.
    pub fn note_used(&mut self, sequence: Sequence) {
        self.next = self.next.max(sequence.0.saturating_add(1));
    }

    /// Records that a request has its response: the caller no longer needs its outcome.
    pub fn answer(&mut self, id: RequestId) {
        if id.client == self.client {
            self.marks.answer(id.sequence.0);
            self.reserved.remove(&id.sequence.0);
            self.unknown.remove(&id.sequence.0);
        }
    }

    /// Returns the number up to which servers may drop this client's dedup entries.
    pub fn answered_upto(&self) -> u64 {
        self.marks.upto()
    }
}
