//! Serves the clients' reads at a node's process. Each response is checked against the invariants before it is sent.

use super::calls::{Origin, PendingCall};
use super::platform::{Leases, Platform, context};
use super::running::Running;
use crate::sim::event::{CallResult, FreshRead};
use crate::sim::network::Endpoint;
use bytes::Bytes;
use understudy_proto::ShardId;
use understudy_proto::failure::Failure;
use understudy_protocol::invariants::Serving;
use understudy_protocol::shard::effect::{self, Caller, Input};
use understudy_protocol::shard::{Freshness, ReadLevel, Replica, ShardReadResponse};
use understudy_protocol::time::Duration;

/// The timeout of a read at the primary that waits for the deletion of due objects, or for transactions.
const DEFERRED_READ_TIMEOUT: Duration = Duration::from_millis(300);

impl Running {
    /// Handles a read that waits only if the primary must first delete due objects, or if transactions are involved.
    pub(super) fn on_read(
        &mut self,
        origin: Origin,
        keys: Vec<Bytes>,
        level: ReadLevel,
        platform: &mut Platform,
    ) {
        match self.read(origin.shard, &keys, level, platform).transpose() {
            Some(response) => origin.respond(response.map(result_of), platform),
            None => {
                let read = FreshRead::of_keys(keys, Freshness::Unexpired, DEFERRED_READ_TIMEOUT);
                self.on_fresh_read(origin, read, platform);
            }
        }
    }

    /// Returns `None` if a read at the primary has met a due object, or must be deferred.
    fn read(
        &self,
        shard: ShardId,
        keys: &[Bytes],
        level: ReadLevel,
        platform: &mut Platform,
    ) -> Result<Option<ShardReadResponse>, Failure> {
        let Some(replica) = self.copies.get(shard) else {
            return Err(self.not_primary(shard));
        };
        let leases = Leases(&self.control);
        let context = context(platform, &leases, &self.clients, &self.links);
        let as_primary = level == ReadLevel::Primary;
        if as_primary && replica.must_defer_read(&context, keys) {
            return Ok(None);
        }
        let response = replica.read(&context, keys, level)?;
        if as_primary {
            replica.check_primary(&context)?;
            if replica.has_due_object(&context, &response) {
                return Ok(None);
            }
            let epoch = replica.report().serving;
            let has_lease = epoch.is_some_and(|it| self.has_lease(shard, it, platform.now()));
            platform.verify(|it| it.on_served(self.id, shard, Serving { epoch, has_lease }));
            platform.verify(|it| it.on_serial_read(shard, keys, &response, it.moment()));
        }
        self.check_read(shard, keys, &response, as_primary, None, platform);
        Ok(Some(response))
    }

    pub(super) fn on_fresh_read(
        &mut self,
        origin: Origin,
        read: FreshRead,
        platform: &mut Platform,
    ) {
        let caller = self.add_call(PendingCall::Read {
            origin,
            read: read.clone(),
            moment: platform.env.invariants.moment(),
        });
        let range = read.prefix.map(|prefix| effect::ObjectRange {
            prefix,
            ..Default::default()
        });
        let input = Input::Read(effect::Read {
            range: range.map(Box::new),
            caller,
            keys: read.keys,
            freshness: read.freshness,
            deadline: platform.now() + read.timeout,
        });
        if !self.step(origin.shard, input, platform) {
            self.pending_calls.remove(&caller);
            origin.respond(Err(self.not_primary(origin.shard)), platform);
        }
    }

    /// Issues a bounded read just as the replica stops being primary. No client waits for the response.
    pub(super) fn probe_read(&mut self, shard: ShardId, platform: &mut Platform) {
        let origin = Origin {
            endpoint: Endpoint::Client(0),
            call: 0,
            shard,
        };
        let freshness = Freshness::Bounded(Duration::from_millis(1_000));
        let read = FreshRead::of_keys(Vec::new(), freshness, Duration::ZERO);
        self.on_fresh_read(origin, read, platform);
    }

    pub(super) fn on_read_response(
        &mut self,
        caller: Caller,
        response: Result<ShardReadResponse, Failure>,
        as_primary: bool,
        platform: &mut Platform,
    ) {
        let Some(PendingCall::Read {
            origin,
            read,
            moment,
        }) = self.pending_calls.remove(&caller)
        else {
            return;
        };
        let (shard, keys) = (origin.shard, &read.keys);
        let response = match response {
            Ok(response) => response,
            Err(failure) => return origin.respond(Err(failure), platform),
        };
        if as_primary {
            platform.verify(|it| it.on_serial_read(shard, keys, &response, moment));
        }
        // The other checks are about one shard's log and lease.
        if !self.spans_shards(shard, keys) {
            if as_primary {
                platform.verify(|it| it.on_served(self.id, shard, self.served_as));
            }
            let cutoff_us = match read.freshness {
                Freshness::Session(_) | Freshness::Unexpired | Freshness::PrimaryAt(_) => None,
                Freshness::Bounded(staleness) => {
                    // The age reported in the response is a guarantee too.
                    let age = response.age.map_or(staleness, |age| age.min(staleness));
                    Some(staleness_cutoff(platform.env.now_us(), age))
                }
            };
            self.check_read(shard, keys, &response, as_primary, cutoff_us, platform);
        }
        origin.respond(Ok(result_of(response)), platform);
    }

    /// Checks the invariants that hold for every read that this process serves.
    fn check_read(
        &self,
        shard: ShardId,
        keys: &[Bytes],
        response: &ShardReadResponse,
        as_primary: bool,
        cutoff_us: Option<u64>,
        platform: &mut Platform,
    ) {
        platform.verify(|it| it.on_fresh_read(self.id, shard, keys, response, cutoff_us));
        let assignment = self.copies.get(shard).and_then(Replica::assignment);
        if assignment.is_some_and(|row| row.in_sync.is_some()) {
            let objects: Vec<_> = keys.iter().cloned().zip(response.objects.clone()).collect();
            let token = response.token;
            platform.verify(|it| it.on_committed_read(self.id, shard, as_primary, token, &objects));
        }
        // A primary may serve corrupt data, because no better replica is available. Its role may have ended later in the
        // same step, and I2 has checked that a read `as_primary` had a lease.
        if !as_primary && self.copies.claim(shard).is_none() {
            platform.env.check(self.damage.check_read(self.id, shard));
        }
    }
}

fn result_of(response: ShardReadResponse) -> CallResult {
    CallResult::Read {
        token: response.token,
        found: response.objects.iter().map(Option::is_some).collect(),
    }
}

/// Returns the time after which acknowledged writes may be missing from a read with this staleness. The bound allows
/// for the replica's clock drift, and excludes writes acknowledged at the very instant from which the age counts.
fn staleness_cutoff(now_us: u64, staleness: Duration) -> u64 {
    let longest = staleness.scale(1_010, 1_000);
    now_us.saturating_sub(longest.0 + 1)
}
