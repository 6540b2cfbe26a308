//! Handles client calls at a node's process, except for the reads in `reads`. Each response is checked against the
//! invariants before it is sent.

use super::platform::{Leases, Platform, context};
use super::running::Running;
use crate::sim::env::wall_ms;
use crate::sim::event::{Call, CallResult, FreshRead, Packet, RequestStatus, WriteCall};
use crate::sim::faults::Moment;
use crate::sim::network::Endpoint;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{ClientId, RequestId, ShardId};
use understudy_protocol::control::message::{Claim, HandOver};
use understudy_protocol::fence::{fence, has_outcome_of, is_fenced};
use understudy_protocol::record::Record;
use understudy_protocol::request::Request;
use understudy_protocol::shard::Replica;
use understudy_protocol::shard::effect::{self, Caller, DurabilityLevel, Input, WriteResponse};
use understudy_protocol::shard::forwarding::after_registration;
use understudy_protocol::store::StoreError;
use understudy_protocol::tables::Refusal;
use understudy_protocol::time::Duration;

/// The timeout for replicating a fence, the record that keeps a request id from ever running.
const FENCE_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The sender of a client call, its number for the call, and the shard that it called.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub endpoint: Endpoint,
    pub call: u64,
    pub shard: ShardId,
}

impl Origin {
    pub fn respond(self, response: Result<CallResult, Failure>, platform: &mut Platform) {
        let call = self.call;
        platform.send(self.endpoint, Packet::Answered { call, response });
    }
}

/// A call that waits for a replica's response.
#[derive(Clone, Debug)]
pub enum PendingCall {
    Write(Origin, Box<WriteCall>),
    /// An outcome query that waits for its fence.
    Fence(Origin, Box<WriteCall>),
    Read {
        origin: Origin,
        read: FreshRead,
        /// The read's arrival in the serial order of I16.
        moment: u64,
    },
    Subscriber(Endpoint),
    Seal(Endpoint, Claim),
    HandOver(Endpoint, HandOver),
}

/// A node's knowledge of a request.
enum Lookup {
    /// The request is here, or may have been forgotten.
    Found,
    /// The node is the primary, and has no trace of the request.
    Absent,
    Unknown,
}

impl Running {
    pub fn on_call(&mut self, origin: Origin, call: Call, platform: &mut Platform) {
        match call {
            Call::Write(write) => self.on_write(origin, write, platform),
            Call::Read { keys, level } => self.on_read(origin, keys, level, platform),
            Call::FreshRead(read) => self.on_fresh_read(origin, read, platform),
            Call::QueryOutcome { id, fence } => {
                let status = match self.look_up(origin.shard, id, platform) {
                    Ok(Lookup::Absent) if fence => return self.write_fence(origin, id, platform),
                    Ok(Lookup::Absent | Lookup::Unknown) => RequestStatus::Nothing,
                    Ok(Lookup::Found) | Err(_) => RequestStatus::Found,
                };
                origin.respond(Ok(CallResult::Queried(status)), platform);
            }
        }
    }

    fn on_write(&mut self, origin: Origin, write: WriteCall, platform: &mut Platform) {
        let client = write.request.id.client;
        if !client.is_keyed() {
            self.control.mark_active(client);
        }
        if write.consent.is_none() {
            let invariants = &mut platform.env.invariants;
            invariants.on_attempt(self.id.copy(), origin.shard, &write.request);
        }
        let caller = self.add_call(PendingCall::Write(origin, Box::new(write.clone())));
        match self.refuse_forgotten(client, platform) {
            Some(failure) => self.reply(caller, Err(failure), platform),
            None => self.submit(origin.shard, caller, write, platform),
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

    fn submit(
        &mut self,
        shard: ShardId,
        caller: Caller,
        write: WriteCall,
        platform: &mut Platform,
    ) {
        let input = Input::Write(effect::Write {
            caller,
            request: write.request,
            copies: write.copies,
            deadline: platform.now() + write.timeout,
            consent: write.consent,
        });
        if !self.step(shard, input, platform) {
            self.reply(caller, Err(self.not_primary(shard)), platform);
        }
    }

    /// Looks for a request as the service of a real node does.
    fn look_up(
        &self,
        shard: ShardId,
        id: RequestId,
        platform: &Platform,
    ) -> Result<Lookup, StoreError> {
        let Some(replica) = self.copies.get(shard) else {
            return Ok(Lookup::Unknown);
        };
        let orphans = platform.disk.store.orphans(shard, None, usize::MAX)?;
        let mut orphans = orphans
            .items
            .iter()
            .flat_map(|it| Record::decode(&it.record.bytes));
        if orphans.any(|(record, _)| has_outcome_of(&record, id)) {
            return Ok(Lookup::Found);
        }
        let leases = Leases(&self.control);
        let context = context(platform, &leases, &self.clients, &self.links);
        if replica.check_primary(&context).is_err() {
            return Ok(Lookup::Unknown);
        }
        Ok(match replica.durable_dedup(&context, id)? {
            Some(entry) if is_fenced(&entry) => Lookup::Absent,
            None if !replica.may_have_expired(&context, id)? => Lookup::Absent,
            _ => Lookup::Found,
        })
    }

    fn write_fence(&mut self, origin: Origin, id: RequestId, platform: &mut Platform) {
        let row = self.rows.get(&origin.shard);
        let write = WriteCall {
            request: fence(id),
            copies: row.map_or(0, |row| row.secondaries.len() as u32),
            timeout: FENCE_TIMEOUT,
            consent: None,
        };
        let caller = self.add_call(PendingCall::Fence(origin, Box::new(write.clone())));
        self.submit(origin.shard, caller, write, platform);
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

    pub fn reply(
        &mut self,
        caller: Caller,
        response: Result<WriteResponse, Failure>,
        platform: &mut Platform,
    ) {
        let (origin, write, is_fence) = match self.pending_calls.remove(&caller) {
            Some(PendingCall::Write(origin, write)) => (origin, write, false),
            Some(PendingCall::Fence(origin, write)) => (origin, write, true),
            _ => return,
        };
        let (shard, request) = (origin.shard, &write.request);
        match &response {
            Ok(response) => self.on_written(origin, request, response, platform),
            Err(failure) => {
                if !is_fence {
                    platform.verify(|it| it.on_failure(self.id.copy(), shard, request, failure));
                }
                if failure.reason == Reason::NoLease && failure.applied == Applied::No {
                    platform.env.refused.push((platform.node, shard));
                }
            }
        }
        let is_everywhere = |it: &WriteResponse| {
            it.level == DurabilityLevel::InSync || it.copies_durable >= write.copies
        };
        let response = match response {
            response if !is_fence => response.map(CallResult::Written),
            Ok(it) if is_everywhere(&it) => Ok(CallResult::Queried(RequestStatus::Never)),
            _ => Ok(CallResult::Queried(RequestStatus::Nothing)),
        };
        origin.respond(response, platform);
    }

    /// Counts and checks a write that is about to be acknowledged.
    fn on_written(
        &mut self,
        origin: Origin,
        request: &Request,
        response: &WriteResponse,
        platform: &mut Platform,
    ) {
        let (shard, now_us) = (origin.shard, platform.env.now_us());
        if let Some(sites) = platform.env.world.tuning.sites
            && let Endpoint::Client(client) = origin.endpoint
            && !response.duplicate
        {
            let site = sites.of_client(client, now_us);
            self.copies.count_write(shard, &site, platform.now());
        }
        platform.verify(|it| it.on_served(self.id, shard, self.served_as));
        platform.verify(|it| it.on_response(self.id, shard, request, response));
        let assignment = self.copies.get(shard).and_then(Replica::assignment);
        let secondaries = assignment.map_or(&[][..], |assignment| &assignment.secondaries[..]);
        platform.verify(|it| it.on_counted(shard, response, secondaries));
        if response.level != DurabilityLevel::InSync {
            platform.trigger(Moment::Acknowledged, shard);
        }
        let invariants = &mut platform.env.invariants;
        invariants.on_acknowledged(shard, response.pair, now_us);
    }
}
