//! Handles client calls at a node's process. Each response is checked against the invariants before it is sent.

use super::platform::{Leases, Platform, context};
use super::running::Running;
use crate::sim::env::wall_ms;
use crate::sim::event::{CallResult, Packet, RequestStatus};
use crate::sim::faults::Moment;
use crate::sim::network::Endpoint;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{ClientId, RequestId, ShardId};
use understudy_protocol::consent::Consent;
use understudy_protocol::control::message::{Claim, HandOver};
use understudy_protocol::fence::{fence as fence_of, has_outcome_of, is_fenced};
use understudy_protocol::record::Record;
use understudy_protocol::request::Request;
use understudy_protocol::shard::effect::{self, Caller, DurabilityLevel, Input, WriteResponse};
use understudy_protocol::shard::forwarding::after_registration;
use understudy_protocol::shard::{Freshness, ReadLevel, Replica, ShardReadResponse};
use understudy_protocol::store::StoreError;
use understudy_protocol::tables::Refusal;
use understudy_protocol::time::{Duration, Instant};

/// The timeout for replicating a fence, the record that keeps a request id from ever running.
const FENCE_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The timeout of a read at the primary that waits for the deletion of due objects, or for transactions.
const DEFERRED_READ_TIMEOUT: Duration = Duration::from_millis(300);

/// A call that waits for a replica's response.
#[derive(Clone, Debug)]
pub enum PendingCall {
    Client {
        endpoint: Endpoint,
        call: u64,
        shard: ShardId,
        request: Box<Request>,
        /// For a fence, the number of secondaries that must have it.
        fence: Option<u32>,
    },
    Subscriber {
        endpoint: Endpoint,
    },
    Seal {
        endpoint: Endpoint,
        claim: Claim,
    },
    HandOver {
        endpoint: Endpoint,
        hand_over: HandOver,
    },
    Read {
        endpoint: Endpoint,
        call: u64,
        shard: ShardId,
        keys: Vec<bytes::Bytes>,
        freshness: Freshness,
        /// The read's arrival in the serial order of I16.
        moment: u64,
    },
}

impl Running {
    pub fn on_execute(
        &mut self,
        from: Endpoint,
        call: u64,
        shard: ShardId,
        (request, copies, deadline, consent): (Request, u32, Instant, Option<Consent>),
        platform: &mut Platform,
    ) {
        if !request.id.client.is_keyed() {
            self.control.mark_active(request.id.client);
        }
        if consent.is_none() {
            let invariants = &mut platform.env.invariants;
            invariants.on_attempt(self.id.copy(), shard, &request);
        }
        let caller = self.add_call(PendingCall::Client {
            endpoint: from,
            call,
            shard,
            request: Box::new(request.clone()),
            fence: None,
        });
        if let Some(failure) = self.refuse_forgotten(request.id.client, platform) {
            return self.reply(caller, Err(failure), platform);
        }
        let input = Input::Write(effect::Write {
            caller,
            request,
            copies,
            deadline,
            consent,
        });
        if !self.step(shard, input, platform) {
            let failure = self.not_primary(shard);
            self.reply(caller, Err(failure), platform);
        }
    }

    /// Returns the refusal for a client that the servers have forgotten, if this client counts as one. A day after a
    /// client's session has ended, all servers forget its id. A node then tries to register the id again, and the
    /// managers refuse it as too old. No run lasts a day, so half of the ended ids count as forgotten at once. The
    /// other half reaches the shard.
    fn refuse_forgotten(&self, client: ClientId, platform: &Platform) -> Option<Failure> {
        if !self.clients.ended.contains(&client) || client.0 & 1 == 0 {
            return None;
        }
        let refusal = Refusal::ClientIdRefused {
            table_time_ms: wall_ms(platform.env.now_us()),
            future: false,
            why: "it is dated before the registration floor".to_string(),
        };
        Some(after_registration(refusal.into(), true))
    }

    /// Handles a read that may wait until the replica is fresh enough.
    pub fn on_fresh_read(
        &mut self,
        from: Endpoint,
        call: u64,
        shard: ShardId,
        (keys, freshness, deadline): (Vec<bytes::Bytes>, Freshness, Instant),
        prefix: Option<bytes::Bytes>,
        platform: &mut Platform,
    ) {
        let caller = self.add_call(PendingCall::Read {
            endpoint: from,
            call,
            shard,
            keys: keys.clone(),
            freshness: freshness.clone(),
            moment: platform.env.invariants.moment(),
        });
        let input = Input::Read(effect::Read {
            range: prefix.map(|prefix| {
                Box::new(effect::ObjectRange {
                    prefix,
                    ..Default::default()
                })
            }),
            caller,
            keys,
            freshness,
            deadline,
        });
        if !self.step(shard, input, platform) {
            self.pending_calls.remove(&caller);
            let response = Err(self.not_primary(shard));
            platform.send(from, Packet::Answered { call, response });
        }
    }

    /// Issues a bounded read just as the replica stops being primary. No client waits for the response.
    pub fn probe_read(&mut self, shard: ShardId, platform: &mut Platform) {
        let freshness = Freshness::Bounded(Duration::from_millis(1_000));
        let read = (Vec::new(), freshness, platform.now());
        self.on_fresh_read(Endpoint::Client(0), 0, shard, read, None, platform);
    }

    /// Handles an outcome query as the service of a real node does.
    pub fn on_query_outcome(
        &mut self,
        from: Endpoint,
        call: u64,
        (shard, id): (ShardId, RequestId),
        fence: bool,
        platform: &mut Platform,
    ) {
        let (found, absent) = self
            .find_request(shard, id, platform)
            .unwrap_or((true, false));
        if !fence || !absent || found {
            let status = if found {
                RequestStatus::Found
            } else {
                RequestStatus::Nothing
            };
            let answer = Ok(CallResult::Queried(status));
            return platform.send(
                from,
                Packet::Answered {
                    call,
                    response: answer,
                },
            );
        }
        let row = self.rows.get(&shard);
        let copies = row.map_or(0, |row| row.secondaries.len() as u32);
        let request = fence_of(id);
        let caller = self.add_call(PendingCall::Client {
            endpoint: from,
            call,
            shard,
            request: Box::new(request.clone()),
            fence: Some(copies),
        });
        let deadline = platform.now() + FENCE_TIMEOUT;
        let input = Input::Write(effect::Write {
            caller,
            request,
            copies,
            deadline,
            consent: None,
        });
        self.step(shard, input, platform);
    }

    /// Returns two flags: the request is here or may have been forgotten, and this replica is the primary and has no
    /// trace of it.
    fn find_request(
        &self,
        shard: ShardId,
        id: RequestId,
        platform: &Platform,
    ) -> Result<(bool, bool), StoreError> {
        let Some(replica) = self.copies.get(shard) else {
            return Ok((false, false));
        };
        let leases = Leases(&self.control);
        let context = context(platform, &leases, &self.clients, &self.links);
        let (mut found, mut absent) = (false, false);
        if replica.check_primary(&context).is_ok() {
            absent = match replica.durable_dedup(&context, id)? {
                Some(entry) => is_fenced(&entry),
                None => !replica.may_have_expired(&context, id)?,
            };
            found = !absent;
        }
        let orphans = platform.disk.store.orphans(shard, None, usize::MAX)?;
        found |= orphans.items.iter().any(|orphan| {
            let record = Record::decode(&orphan.record.bytes);
            record.is_ok_and(|(record, _)| has_outcome_of(&record, id))
        });
        Ok((found, absent))
    }

    pub fn not_primary(&self, shard: ShardId) -> Failure {
        let failure = Failure::no(Reason::NotPrimary, "no copy of the shard is here");
        match self.rows.get(&shard).and_then(|row| row.primary) {
            Some(primary) => failure.with("primary", primary.node.to_string()),
            None => failure,
        }
    }

    pub fn next_caller(&mut self) -> Caller {
        self.last_caller += 1;
        Caller(self.last_caller)
    }

    pub fn add_call(&mut self, pending: PendingCall) -> Caller {
        let caller = self.next_caller();
        self.pending_calls.insert(caller, pending);
        caller
    }

    /// Handles a read that waits only if the primary must first delete due objects, or if transactions are involved.
    pub fn on_read(
        &mut self,
        from: Endpoint,
        call: u64,
        shard: ShardId,
        (keys, level): (Vec<bytes::Bytes>, ReadLevel),
        platform: &mut Platform,
    ) {
        match self.read(shard, &keys, level, platform).transpose() {
            Some(response) => platform.send(from, Packet::Answered { call, response }),
            None => {
                let deadline = platform.now() + DEFERRED_READ_TIMEOUT;
                let read = (keys, Freshness::Unexpired, deadline);
                self.on_fresh_read(from, call, shard, read, None, platform);
            }
        }
    }

    /// Returns `None` if a read at the primary has met a due object, or must be deferred.
    fn read(
        &mut self,
        shard: ShardId,
        keys: &[bytes::Bytes],
        level: ReadLevel,
        platform: &mut Platform,
    ) -> Result<Option<CallResult>, Failure> {
        let Some(replica) = self.copies.get(shard) else {
            return Err(self.not_primary(shard));
        };
        let leases = Leases(&self.control);
        let context = context(platform, &leases, &self.clients, &self.links);
        if level == ReadLevel::Primary && replica.must_defer_read(&context, keys) {
            return Ok(None);
        }
        let response = replica.read(&context, keys, level)?;
        if level == ReadLevel::Primary {
            replica.check_primary(&context)?;
            if replica.has_due_object(&context, &response) {
                return Ok(None);
            }
        }
        let report = replica.report();
        let (id, now) = (self.id, platform.now());
        if level == ReadLevel::Primary {
            let has_lease = report
                .serving
                .is_some_and(|epoch| self.has_lease(shard, epoch, now));
            let checked = platform
                .env
                .invariants
                .on_served(id, shard, report.serving, has_lease);
            platform.env.check(checked);
            let invariants = &mut platform.env.invariants;
            let checked = invariants.on_serial_read(shard, keys, &response, invariants.moment());
            platform.env.check(checked);
        }
        self.check_read(
            shard,
            keys,
            &response,
            level == ReadLevel::Primary,
            None,
            platform,
        );
        let found = response.objects.iter().map(Option::is_some).collect();
        Ok(Some(CallResult::Read {
            token: response.token,
            found,
        }))
    }

    pub fn on_read_response(
        &mut self,
        caller: Caller,
        response: Result<ShardReadResponse, Failure>,
        as_primary: bool,
        platform: &mut Platform,
    ) {
        let Some(PendingCall::Read {
            endpoint,
            call,
            shard,
            keys,
            freshness,
            moment,
        }) = self.pending_calls.remove(&caller)
        else {
            return;
        };
        if let (Ok(response), true) = (&response, as_primary) {
            let invariants = &mut platform.env.invariants;
            let checked = invariants.on_serial_read(shard, &keys, response, moment);
            platform.env.check(checked);
        }
        // The other checks are about one shard's log and lease.
        if let (Ok(response), false) = (&response, self.spans_shards(shard, &keys)) {
            if as_primary {
                let (serving, has_lease) = self.served_as;
                let checked = platform
                    .env
                    .invariants
                    .on_served(self.id, shard, serving, has_lease);
                platform.env.check(checked);
            }
            let cutoff_us = match &freshness {
                Freshness::Session(_) | Freshness::Unexpired | Freshness::PrimaryAt(_) => None,
                Freshness::Bounded(staleness) => {
                    // The age reported in the response is a guarantee too.
                    let age = response.age.map_or(*staleness, |age| age.min(*staleness));
                    Some(staleness_cutoff(platform.env.now_us(), age))
                }
            };
            self.check_read(shard, &keys, response, as_primary, cutoff_us, platform);
        }
        let response = response.map(|response| CallResult::Read {
            token: response.token,
            found: response.objects.iter().map(Option::is_some).collect(),
        });
        platform.send(endpoint, Packet::Answered { call, response });
    }

    /// Checks the invariants that hold for every read that this process serves.
    fn check_read(
        &self,
        shard: ShardId,
        keys: &[bytes::Bytes],
        response: &ShardReadResponse,
        as_primary: bool,
        cutoff_us: Option<u64>,
        platform: &mut Platform,
    ) {
        let invariants = &mut platform.env.invariants;
        let fresh = invariants.on_fresh_read(self.id, shard, keys, response, cutoff_us);
        let assignment = self.copies.get(shard).and_then(Replica::assignment);
        let committed = match assignment.is_some_and(|row| row.in_sync.is_some()) {
            true => {
                let objects: Vec<_> = keys.iter().cloned().zip(response.objects.clone()).collect();
                invariants.on_committed_read(self.id, shard, as_primary, response.token, &objects)
            }
            false => Ok(()),
        };
        platform.env.check(fresh);
        platform.env.check(committed);
        // A primary may serve corrupt data, because no better replica is available. Its role may have ended later in the
        // same step, and I2 has checked that a read `as_primary` had a lease.
        if !as_primary && self.copies.claim(shard).is_none() {
            platform.env.check(self.damage.check_read(self.id, shard));
        }
    }

    pub fn reply(
        &mut self,
        caller: Caller,
        response: Result<WriteResponse, Failure>,
        platform: &mut Platform,
    ) {
        let Some(PendingCall::Client {
            endpoint,
            call,
            shard,
            request,
            fence,
        }) = self.pending_calls.remove(&caller)
        else {
            return;
        };
        if let (Err(failure), None) = (&response, fence) {
            let invariants = &mut platform.env.invariants;
            let checked = invariants.on_failure(self.id.copy(), shard, &request, failure);
            platform.env.check(checked);
        }
        if let Err(failure) = &response
            && failure.reason == Reason::NoLease
            && failure.applied == Applied::No
        {
            platform.env.refused.push((platform.node, shard));
        }
        if let (Ok(response), Some(sites), Endpoint::Client(client)) =
            (&response, platform.env.world.tuning.sites, endpoint)
            && !response.duplicate
        {
            let site = sites.of_client(client, platform.env.now_us());
            self.copies.count_write(shard, &site, platform.now());
        }
        if let Ok(response) = &response {
            let (serving, has_lease) = self.served_as;
            let checked = platform
                .env
                .invariants
                .on_served(self.id, shard, serving, has_lease);
            platform.env.check(checked);
            let checked = platform
                .env
                .invariants
                .on_response(self.id, shard, &request, response);
            platform.env.check(checked);
            let assignment = self.copies.get(shard).and_then(Replica::assignment);
            let secondaries = assignment.map_or(&[][..], |assignment| &assignment.secondaries[..]);
            let counted = platform
                .env
                .invariants
                .on_counted(shard, response, secondaries);
            platform.env.check(counted);
            if response.level != DurabilityLevel::InSync {
                let node = Some(platform.node);
                platform
                    .env
                    .trigger(Moment::Acknowledged, Some(shard), node);
            }
            let now_us = platform.env.now_us();
            platform
                .env
                .invariants
                .on_acknowledged(shard, response.pair, now_us);
        }
        let response = match fence {
            None => response.map(CallResult::Written),
            Some(copies) => {
                let everywhere = |response: &WriteResponse| {
                    response.level == DurabilityLevel::InSync || response.copies_durable >= copies
                };
                Ok(CallResult::Queried(
                    match response.is_ok_and(|a| everywhere(&a)) {
                        true => RequestStatus::Never,
                        false => RequestStatus::Nothing,
                    },
                ))
            }
        };
        platform.send(endpoint, Packet::Answered { call, response });
    }
}

/// Returns the time after which acknowledged writes may be missing from a read with this staleness. The bound allows
/// for the replica's clock drift, and excludes writes acknowledged at the very instant from which the age counts.
fn staleness_cutoff(now_us: u64, staleness: Duration) -> u64 {
    let longest = staleness.scale(1_010, 1_000);
    now_us.saturating_sub(longest.0 + 1)
}
