//! The table of a coordinator's running attempts.

use super::attempt::{Attempt, Callers, Phase, Setbacks};
use super::busy_keys::BusyKeys;
use crate::request::Request;
use crate::shard::effect::Effect;
use crate::transaction::{AttemptId, Plan};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::failure::Failure;
use understudy_proto::{Epoch, RequestId};

/// The attempts that are not decided yet. A step takes an attempt out, and puts it back unless the attempt has ended.
#[derive(Debug, Default)]
pub struct Attempts {
    last_number: u64,
    by_number: BTreeMap<u64, Box<Attempt>>,
    /// The number of the attempt for each request id and fingerprint.
    by_request: BTreeMap<(RequestId, u64), u64>,
    /// The attempts that only wait for their record to be logged.
    complete: BTreeSet<u64>,
    pub busy_keys: BusyKeys,
    callers: usize,
    bytes: usize,
}

impl Attempts {
    pub fn callers(&self) -> usize {
        self.callers
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn has_complete(&self) -> bool {
        !self.complete.is_empty()
    }

    /// Returns an attempt that is known to be running.
    pub fn get(&self, number: u64) -> &Attempt {
        &self.by_number[&number]
    }

    /// Returns the number of the running attempt for this request.
    pub fn number_of(&self, request: &Request) -> Option<u64> {
        self.by_request.get(&key_of(request)).copied()
    }

    pub fn has_request(&self, id: RequestId) -> bool {
        let mut of_id = self.by_request.range((id, 0)..=(id, u64::MAX));
        of_id.next().is_some()
    }

    pub fn numbers(&self) -> Vec<u64> {
        self.by_number.keys().copied().collect()
    }

    pub fn overdue_shards(&self) -> impl Iterator<Item = u32> {
        self.by_number.values().flat_map(|it| it.overdue_shards())
    }

    /// Takes out the oldest attempt that has all its votes.
    pub fn take_complete(&mut self) -> Option<Box<Attempt>> {
        let number = self.complete.pop_first()?;
        self.take(number)
    }

    pub fn create(
        &mut self,
        coordinator: u32,
        epoch: Epoch,
        plan: Plan,
        callers: Callers,
        setbacks: Setbacks,
    ) -> Box<Attempt> {
        self.last_number += 1;
        let number = self.last_number;
        let id = AttemptId {
            coordinator,
            epoch,
            number,
        };
        let attempt = Box::new(Attempt::new(id, plan, callers, setbacks));
        if let Callers::Writes(_) = attempt.callers {
            self.by_request.insert(key_of(attempt.own_part()), number);
        }
        attempt
    }

    pub fn put(&mut self, attempt: Box<Attempt>) {
        self.callers += attempt.callers.len();
        self.bytes += attempt.bytes();
        if attempt.phase() == Phase::Complete {
            self.complete.insert(attempt.id.number);
        }
        self.by_number.insert(attempt.id.number, attempt);
    }

    pub fn take(&mut self, number: u64) -> Option<Box<Attempt>> {
        let attempt = self.by_number.remove(&number)?;
        self.callers -= attempt.callers.len();
        self.bytes -= attempt.bytes();
        Some(attempt)
    }

    /// Forgets an attempt that was taken out.
    pub fn forget(&mut self, attempt: &Attempt) {
        self.complete.remove(&attempt.id.number);
        self.by_request.remove(&key_of(attempt.own_part()));
    }

    pub fn refuse_all(self, failure: &Failure, out: &mut Vec<Effect>) {
        for attempt in self.by_number.into_values() {
            attempt.callers.refuse(failure, out);
        }
    }
}

fn key_of(request: &Request) -> (RequestId, u64) {
    (request.id, request.fingerprint)
}
