//! Handles seals and hand-overs, with which the managers prepare a promotion. A sealed replica promises to accept no
//! record of an earlier epoch.

use super::calls::PendingCall;
use super::platform::Platform;
use super::running::Running;
use crate::sim::event::Packet;
use crate::sim::faults::Moment;
use crate::sim::network::Endpoint;
use understudy_protocol::control::message::{
    Claim, HandOverOutcome, HandOverRequest, HandOverResponse, SealOutcome, SealRequest,
    SealResponse,
};
use understudy_protocol::shard::effect::{self, Caller, Input, SealedReplica};

impl Running {
    pub fn on_seal(&mut self, from: Endpoint, request: SealRequest, platform: &mut Platform) {
        if request.seals.is_empty() {
            // A request without seals is a probe, and gets an empty response. Other requests get one response for each
            // seal.
            let response = SealResponse {
                from: self.id,
                seals: Vec::new(),
            };
            platform.send(from, Packet::SealResponse(response));
        }
        for seal in request.seals {
            let (claim, grace) = (seal.claim(), seal.grace(request.longest));
            let (shard, epoch) = (claim.shard, claim.epoch);
            let caller = self.add_call(PendingCall::Seal {
                endpoint: from,
                claim,
            });
            let input = Input::Seal(effect::Seal {
                caller,
                epoch,
                hand_over: None,
                grace,
            });
            if !self.step(shard, input, platform) {
                self.pending_calls.remove(&caller);
                self.respond_to_seal(from, claim, SealOutcome::of(None), platform);
            }
        }
    }

    pub fn on_hand_over(
        &mut self,
        from: Endpoint,
        request: HandOverRequest,
        platform: &mut Platform,
    ) {
        let deadline = platform.now() + request.limit;
        for hand_over in request.hand_overs {
            let caller = self.add_call(PendingCall::HandOver {
                endpoint: from,
                hand_over,
            });
            match self.copies.hand_over(&hand_over, caller, deadline) {
                Some(input) => drop(self.step(hand_over.shard, input, platform)),
                None => drop(self.pending_calls.remove(&caller)),
            }
        }
    }

    fn respond_to_seal(
        &mut self,
        to: Endpoint,
        claim: Claim,
        outcome: SealOutcome,
        platform: &mut Platform,
    ) {
        let response = SealResponse {
            from: self.id,
            seals: vec![(claim, outcome)],
        };
        platform.send(to, Packet::SealResponse(response));
    }

    pub fn on_sealed(&mut self, caller: Caller, response: SealedReplica, platform: &mut Platform) {
        let Some(pending) = self.pending_calls.remove(&caller) else {
            return;
        };
        if let SealedReplica::Promised {
            epoch,
            position,
            complete,
        } = response
        {
            let shard = match &pending {
                PendingCall::Seal { claim, .. } => claim.shard,
                PendingCall::HandOver { hand_over, .. } => hand_over.shard,
                PendingCall::Client { shard, .. } | PendingCall::Read { shard, .. } => *shard,
                PendingCall::Subscriber { .. } => return,
            };
            let row = self.rows.get(&shard);
            if row.is_some_and(|row| row.children.is_some()) {
                let node = Some(platform.node);
                platform
                    .env
                    .trigger(Moment::ParentSealed, Some(shard), node);
            }
            if complete {
                let interval = self.control.interval();
                let offered =
                    self.damage
                        .check_offer(self.id, shard, row, interval, platform.now());
                platform.env.check(offered);
            }
            // A primary that hands over has the whole log, whatever its state.
            if complete || matches!(pending, PendingCall::HandOver { .. }) {
                let replica = self.id.copy();
                let follows = row.is_some_and(|row| row.epoch >= epoch);
                let checked = platform
                    .env
                    .invariants
                    .on_sealed(replica, shard, epoch, position, follows);
                platform.env.check(checked);
            }
        }
        match pending {
            PendingCall::Seal { endpoint, claim } => {
                self.respond_to_seal(endpoint, claim, SealOutcome::of(Some(response)), platform);
            }
            PendingCall::HandOver {
                endpoint,
                hand_over,
            } => {
                let hand_overs = vec![(hand_over, HandOverOutcome::of(response))];
                let response = HandOverResponse {
                    from: self.id,
                    hand_overs,
                };
                platform.send(endpoint, Packet::HandOverResponse(response));
            }
            PendingCall::Client { .. }
            | PendingCall::Read { .. }
            | PendingCall::Subscriber { .. } => {}
        }
    }
}
