//! When leases end. The node of the primary keeps that in memory: nothing is written to renew one.
//!
//! Whoever renews a lease asks the primary whether it still is, and on the way there the renewal is noted here, before the answer. A new
//! primary begins with what the shard has, and gives every lease its whole time: the last one may have renewed it just before. A lease that
//! is ending cannot be renewed any more. If this node stood still nobody could renew, so all get that time on top.

use super::answer::{answer_of, replace_answer};
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashMap;
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::{Answer, Command};
use understudy_etcd::{ETCD_LEASE, ttl_within_bounds};
use understudy_proto::{Epoch, v1};
use understudy_protocol::request::Request;
use understudy_protocol::time::{Duration as Length, Instant};

/// Leases that end at a look; the others follow at the next one. etcd ends as many.
const ENDS_AT_ONCE: usize = 500;

#[derive(Debug, Default)]
pub struct Leases(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// In which the leases were read. `None`: this is not the primary's node, or not yet.
    epoch: Option<Epoch>,
    leases: HashMap<i64, Lease>,
}

#[derive(Debug)]
struct Lease {
    lives: Length,
    until: Instant,
    ending: bool,
    /// When it came into the table: one that has its id later is another.
    since: Instant,
    /// Grants of it that were not refused, and each time that it was found in the shard. Without any there is no such lease.
    grounds: u64,
}

impl Lease {
    fn new(lives: Length, now: Instant) -> Lease {
        Lease {
            lives,
            until: now + lives,
            ending: false,
            since: now,
            grounds: 0,
        }
    }
}

/// What a request to the primary here is about, noted before it runs.
#[derive(Debug)]
pub enum Noted {
    /// `is_over`: the lease is ending.
    Renewed {
        is_over: bool,
    },
    Granted {
        id: i64,
        since: Instant,
    },
    Asked(i64),
    Revoked(i64),
}

fn seconds(ttl: i64) -> Length {
    Length::from_millis(ttl.max(0) as u64 * 1_000)
}

impl Leases {
    /// `None`: the request is about no lease.
    pub fn note(&self, request: &Request, now: Instant) -> Option<Noted> {
        let call = request.call.as_ref()?;
        if call.function != ETCD_LEASE {
            return None;
        }
        let mut table = self.0.lock();
        match Command::decode(call.input.clone()).ok()?.kind? {
            Kind::Grant(asked) => {
                let lives = seconds(ttl_within_bounds(asked.ttl).ok()?);
                // If it gets no answer and comes to nothing, its end finds no lease. One that is there already keeps its time.
                let id = asked.id;
                let lease = table.leases.entry(id).or_insert(Lease::new(lives, now));
                lease.grounds += 1;
                let since = lease.since;
                Some(Noted::Granted { id, since })
            }
            Kind::KeepAlive(asked) => {
                let lease = table.leases.get_mut(&asked.id);
                let is_over = lease.is_some_and(|lease| {
                    if !lease.ending {
                        lease.until = now + lease.lives;
                    }
                    lease.ending
                });
                Some(Noted::Renewed { is_over })
            }
            Kind::TimeToLive(asked) => Some(Noted::Asked(asked.id)),
            Kind::Revoke(asked) => Some(Noted::Revoked(asked.id)),
            _ => None,
        }
    }

    /// The answer with what only this node knows.
    pub fn complete(&self, noted: &Noted, now: Instant, answer: &mut v1::ExecuteResponse) {
        let Some(outcome) = &mut answer.outcome else {
            return;
        };
        let decoded = answer_of(outcome).and_then(|answer| Answer::decode(answer.clone()).ok());
        let Some(kind) = decoded.and_then(|answer| answer.kind) else {
            return;
        };
        let told = match (noted, kind) {
            (Noted::Renewed { is_over: true }, Answered::KeepAlive(mut told)) => {
                told.ttl = 0;
                Answered::KeepAlive(told)
            }
            // Else whoever is no user could fill the table, and give a later lease of that id his time.
            (Noted::Granted { id, since }, Answered::Refusal(_)) => {
                let leases = &mut self.0.lock().leases;
                if let Some(lease) = leases.get_mut(id).filter(|lease| lease.since == *since) {
                    lease.grounds = lease.grounds.saturating_sub(1);
                    if lease.grounds == 0 {
                        leases.remove(id);
                    }
                }
                return;
            }
            // A grant of that id may have been noted before that came to nothing, with a shorter time.
            (Noted::Granted { .. }, Answered::Grant(told)) => {
                if let Some(lease) = self.0.lock().leases.get_mut(&told.id) {
                    lease.lives = seconds(told.ttl);
                    lease.until = lease.until.max(now + lease.lives);
                }
                return;
            }
            (Noted::Asked(id), Answered::TimeToLive(mut told)) if told.ttl >= 0 => {
                let table = self.0.lock();
                if let Some(lease) = table.leases.get(id) {
                    told.ttl = (lease.until.since(now).0 / 1_000_000) as i64;
                }
                Answered::TimeToLive(told)
            }
            (Noted::Revoked(id), Answered::Revoke(_)) => {
                self.0.lock().leases.remove(id);
                return;
            }
            // If whoever revokes it stops half-way, this node ends the rest.
            (Noted::Revoked(id), Answered::Ending(_)) => {
                if let Some(lease) = self.0.lock().leases.get_mut(id) {
                    lease.until = now;
                }
                return;
            }
            _ => return,
        };
        replace_answer(outcome, &Answer { kind: Some(told) });
    }

    /// The primary is not here.
    pub fn clear(&self) {
        *self.0.lock() = Table::default();
    }

    pub fn is_of(&self, epoch: Epoch) -> bool {
        self.0.lock().epoch == Some(epoch)
    }

    /// What the shard has: each gets its whole time, or keeps what was noted since.
    pub fn load(&self, epoch: Epoch, found: impl Iterator<Item = (i64, i64)>, now: Instant) {
        let mut table = self.0.lock();
        table.epoch = Some(epoch);
        for (id, ttl) in found {
            let lives = seconds(ttl);
            let lease = table.leases.entry(id).or_insert(Lease::new(lives, now));
            lease.grounds += 1;
            (lease.lives, lease.ending) = (lives, false);
            lease.until = lease.until.max(now + lives);
        }
    }

    pub fn stood_still(&self, time: Length) {
        let mut table = self.0.lock();
        for lease in table.leases.values_mut().filter(|lease| !lease.ending) {
            lease.until = lease.until + time;
        }
    }

    /// Some that are over: they are ending from now on.
    pub fn take_ended(&self, now: Instant) -> Vec<i64> {
        let mut table = self.0.lock();
        let ended = table.leases.iter_mut();
        let ended = ended
            .filter(|(_, lease)| lease.until <= now)
            .take(ENDS_AT_ONCE);
        ended
            .map(|(id, lease)| {
                lease.ending = true;
                *id
            })
            .collect()
    }

    pub fn remove(&self, id: i64) {
        self.0.lock().leases.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_etcd::messages::etcdserverpb::LeaseKeepAliveRequest;
    use understudy_proto::{ClientId, NamespaceId, RequestId, Sequence};
    use understudy_protocol::computed::Call;

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1_000_000)
    }

    fn renew(leases: &Leases, id: i64, now: Instant) -> bool {
        let input = Command {
            kind: Some(Kind::KeepAlive(LeaseKeepAliveRequest { id })),
            shown: None,
        };
        let call = Call {
            function: ETCD_LEASE.to_string(),
            input: input.encode_to_vec().into(),
            first_attempt: true,
        };
        let id = RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        };
        let request = Request::call(id, NamespaceId(1), call, Sequence(0));
        matches!(
            leases.note(&request, now),
            Some(Noted::Renewed { is_over: false })
        )
    }

    #[test]
    fn a_lease_ends_when_nobody_renewed_it_for_its_whole_time() {
        let leases = Leases::default();
        leases.load(Epoch(3), [(1, 10), (2, 10), (3, 10)].into_iter(), at(100));
        assert!(leases.is_of(Epoch(3)) && !leases.is_of(Epoch(4)));
        assert!(renew(&leases, 2, at(108)));
        assert!(leases.take_ended(at(109)).is_empty());
        // Nobody could renew for 5 s.
        leases.stood_still(Length::from_millis(5_000));
        assert!(leases.take_ended(at(114)).is_empty());
        leases.remove(3);
        assert_eq!(leases.take_ended(at(115)), [1]);
        // Whoever comes now is told that it is over, also while that is not recorded yet.
        assert!(!renew(&leases, 1, at(116)));
        assert_eq!(leases.take_ended(at(117)), [1]);
        assert!(renew(&leases, 2, at(118)));

        // The next primary gives each its whole time.
        leases.clear();
        leases.load(Epoch(4), [(2, 10)].into_iter(), at(125));
        assert!(leases.take_ended(at(134)).is_empty());
        assert_eq!(leases.take_ended(at(135)), [2]);
    }
}
