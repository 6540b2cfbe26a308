//! The expiry times of etcd leases, which are unrelated to a primary's lease. The primary's node keeps the times in an
//! in-memory table, so a renewal writes nothing.
//!
//! Every lease request passes through this node on its way to the primary. `before_request` updates the table before
//! the request runs, and `on_response` corrects the table from the result. For a renewal, the primary only checks that
//! the lease still exists.
//!
//! A lease whose time to live (TTL) has passed is marked as *expiring* until its revocation is in the log, and cannot
//! be renewed any more. A new primary loads the leases from the shard and gives each its full TTL, because the old
//! primary may have just renewed it. If this node stalls, no client can renew, so every lease is extended by the length
//! of the stall.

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
use understudy_protocol::time::{Duration, Instant};

/// The maximum number of leases that expire in one check, as in etcd. The others follow in the next check.
const EXPIRIES_PER_CHECK: usize = 500;

#[derive(Debug, Default)]
pub struct Leases(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// The epoch in which the leases were loaded. `None` if this is not the primary's node, or they are not loaded yet.
    epoch: Option<Epoch>,
    leases: HashMap<i64, Lease>,
}

#[derive(Debug)]
struct Lease {
    lifetime: Duration,
    expires_at: Instant,
    /// Whether the TTL has passed and the revocation has begun.
    expiring: bool,
    /// The time at which the lease entered the table. This distinguishes it from a later lease with the same id.
    added_at: Instant,
    /// A reference count that keeps the entry in the table. Each grant request, and each load from the shard, adds one.
    /// A refused grant takes its reference back, and the entry is removed at zero.
    references: u64,
}

impl Lease {
    fn new(lifetime: Duration, now: Instant) -> Lease {
        Lease {
            lifetime,
            expires_at: now + lifetime,
            expiring: false,
            added_at: now,
            references: 0,
        }
    }
}

/// The lease operation of a request to the local primary, recorded before the request runs.
#[derive(Debug)]
pub enum LeaseOp {
    /// A renewal. `is_expiring` means that it came too late, so the response must report a TTL of 0.
    Renewed {
        is_expiring: bool,
    },
    Granted {
        id: i64,
        added_at: Instant,
    },
    TimeToLive(i64),
    Revoked(i64),
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_millis(ttl.max(0) as u64 * 1_000)
}

impl Leases {
    /// Updates the table for a request that is about to run. Returns `None` if the request is not a lease operation.
    pub fn before_request(&self, request: &Request, now: Instant) -> Option<LeaseOp> {
        let call = request.call.as_ref()?;
        if call.function != ETCD_LEASE {
            return None;
        }
        let mut table = self.0.lock();
        match Command::decode(call.input.clone()).ok()?.kind? {
            Kind::Grant(req) => {
                let lifetime = seconds(ttl_within_bounds(req.ttl).ok()?);
                // The lease is added before the grant runs, in case the response is lost. If the grant then has no
                // effect, the entry is harmless: it expires, and the revocation finds nothing to delete. An existing
                // entry keeps its expiry time.
                let id = req.id;
                let lease = table.leases.entry(id).or_insert(Lease::new(lifetime, now));
                lease.references += 1;
                let added_at = lease.added_at;
                Some(LeaseOp::Granted { id, added_at })
            }
            Kind::KeepAlive(req) => {
                let lease = table.leases.get_mut(&req.id);
                let is_expiring = lease.is_some_and(|lease| {
                    if !lease.expiring {
                        lease.expires_at = now + lease.lifetime;
                    }
                    lease.expiring
                });
                Some(LeaseOp::Renewed { is_expiring })
            }
            Kind::TimeToLive(req) => Some(LeaseOp::TimeToLive(req.id)),
            Kind::Revoke(req) => Some(LeaseOp::Revoked(req.id)),
            _ => None,
        }
    }

    /// Updates the table from the response, and adds the remaining TTL, which only this node knows.
    pub fn on_response(&self, op: &LeaseOp, now: Instant, answer: &mut v1::ExecuteResponse) {
        let Some(outcome) = &mut answer.outcome else {
            return;
        };
        // Decode the etcd response (`Answer`) from the outcome. `Answered` is the enum of its kinds.
        let decoded = answer_of(outcome).and_then(|answer| Answer::decode(answer.clone()).ok());
        let Some(kind) = decoded.and_then(|answer| answer.kind) else {
            return;
        };
        let updated = match (op, kind) {
            (LeaseOp::Renewed { is_expiring: true }, Answered::KeepAlive(mut response)) => {
                response.ttl = 0;
                Answered::KeepAlive(response)
            }
            // Undo a refused grant. Otherwise an unauthenticated caller could fill the table, and set the TTL of a
            // later lease with that id.
            (LeaseOp::Granted { id, added_at }, Answered::Refusal(_)) => {
                let leases = &mut self.0.lock().leases;
                if let Some(lease) = leases
                    .get_mut(id)
                    .filter(|lease| lease.added_at == *added_at)
                {
                    lease.references = lease.references.saturating_sub(1);
                    if lease.references == 0 {
                        leases.remove(id);
                    }
                }
                return;
            }
            // An earlier grant of this id may have been recorded with a shorter TTL and then had no effect.
            (LeaseOp::Granted { .. }, Answered::Grant(response)) => {
                if let Some(lease) = self.0.lock().leases.get_mut(&response.id) {
                    lease.lifetime = seconds(response.ttl);
                    lease.expires_at = lease.expires_at.max(now + lease.lifetime);
                }
                return;
            }
            (LeaseOp::TimeToLive(id), Answered::TimeToLive(mut response)) if response.ttl >= 0 => {
                let table = self.0.lock();
                if let Some(lease) = table.leases.get(id) {
                    response.ttl = (lease.expires_at.since(now).0 / 1_000_000) as i64;
                }
                Answered::TimeToLive(response)
            }
            (LeaseOp::Revoked(id), Answered::Revoke(_)) => {
                self.0.lock().leases.remove(id);
                return;
            }
            // `Ending` means that the lease has more keys to delete, in further steps. Letting the lease expire now
            // makes this node complete the revocation, even if the client stops halfway.
            (LeaseOp::Revoked(id), Answered::Ending(_)) => {
                if let Some(lease) = self.0.lock().leases.get_mut(id) {
                    lease.expires_at = now;
                }
                return;
            }
            _ => return,
        };
        replace_answer(
            outcome,
            &Answer {
                kind: Some(updated),
            },
        );
    }

    /// Forgets all leases, because the primary is not on this node.
    pub fn clear(&self) {
        *self.0.lock() = Table::default();
    }

    pub fn is_loaded_for(&self, epoch: Epoch) -> bool {
        self.0.lock().epoch == Some(epoch)
    }

    /// Loads the shard's leases. Each gets its full TTL, or keeps a later expiry that is already recorded.
    pub fn load(&self, epoch: Epoch, stored: impl Iterator<Item = (i64, i64)>, now: Instant) {
        let mut table = self.0.lock();
        table.epoch = Some(epoch);
        for (id, ttl) in stored {
            let lifetime = seconds(ttl);
            let lease = table.leases.entry(id).or_insert(Lease::new(lifetime, now));
            lease.references += 1;
            (lease.lifetime, lease.expiring) = (lifetime, false);
            lease.expires_at = lease.expires_at.max(now + lifetime);
        }
    }

    pub fn extend_after_stall(&self, stall: Duration) {
        let mut table = self.0.lock();
        for lease in table.leases.values_mut().filter(|lease| !lease.expiring) {
            lease.expires_at = lease.expires_at + stall;
        }
    }

    /// Marks up to `EXPIRIES_PER_CHECK` expired leases as expiring, and returns their ids.
    pub fn take_expired(&self, now: Instant) -> Vec<i64> {
        let mut table = self.0.lock();
        let expired = table.leases.iter_mut();
        let expired = expired
            .filter(|(_, lease)| lease.expires_at <= now)
            .take(EXPIRIES_PER_CHECK);
        expired
            .map(|(id, lease)| {
                lease.expiring = true;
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
            leases.before_request(&request, now),
            Some(LeaseOp::Renewed { is_expiring: false })
        )
    }

    #[test]
    fn lease_expires_if_it_is_not_renewed_within_its_ttl() {
        let leases = Leases::default();
        leases.load(Epoch(3), [(1, 10), (2, 10), (3, 10)].into_iter(), at(100));
        assert!(leases.is_loaded_for(Epoch(3)) && !leases.is_loaded_for(Epoch(4)));
        assert!(renew(&leases, 2, at(108)));
        assert!(leases.take_expired(at(109)).is_empty());
        // No client could renew for 5 s.
        leases.extend_after_stall(Duration::from_millis(5_000));
        assert!(leases.take_expired(at(114)).is_empty());
        leases.remove(3);
        assert_eq!(leases.take_expired(at(115)), [1]);
        // A renewal now fails, even before the expiry is in the log.
        assert!(!renew(&leases, 1, at(116)));
        assert_eq!(leases.take_expired(at(117)), [1]);
        assert!(renew(&leases, 2, at(118)));

        // The next primary gives each lease its full TTL.
        leases.clear();
        leases.load(Epoch(4), [(2, 10)].into_iter(), at(125));
        assert!(leases.take_expired(at(134)).is_empty());
        assert_eq!(leases.take_expired(at(135)), [2]);
    }
}
