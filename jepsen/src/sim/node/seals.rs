//! Handles seals and hand-overs, with which the managers prepare a promotion. A sealed replica promises to accept no
//! record of an earlier epoch.

use super::calls::PendingCall;
use super::platform::Platform;
use super::running::Running;
use crate::sim::event::Packet;
use crate::sim::faults::Moment;
use crate::sim::network::Endpoint;
use understudy_proto::ShardId;
use understudy_protocol::control::message::{
    Claim, HandOverOutcome, HandOverRequest, HandOverResponse, SealOutcome, SealRequest,
    SealResponse,
};
use understudy_protocol::shard::effect::{self, Caller, Input, SealedReplica};

/// The request to which a promise responds.
#[derive(PartialEq)]
enum Purpose {
    Seal,
    HandOver,
}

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
            let caller = self.add_call(PendingCall::Seal(from, claim));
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
            let caller = self.add_call(PendingCall::HandOver(from, hand_over));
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
        match self.pending_calls.remove(&caller) {
            Some(PendingCall::Seal(manager, claim)) => {
                self.check_promise(claim.shard, response, Purpose::Seal, platform);
                self.respond_to_seal(manager, claim, SealOutcome::of(Some(response)), platform);
            }
            Some(PendingCall::HandOver(manager, hand_over)) => {
                self.check_promise(hand_over.shard, response, Purpose::HandOver, platform);
                let response = HandOverResponse {
                    from: self.id,
                    hand_overs: vec![(hand_over, HandOverOutcome::of(response))],
                };
                platform.send(manager, Packet::HandOverResponse(response));
            }
            _ => {}
        }
    }

    fn check_promise(
        &self,
        shard: ShardId,
        response: SealedReplica,
        purpose: Purpose,
        platform: &mut Platform,
    ) {
        let SealedReplica::Promised {
            epoch,
            position,
            complete,
        } = response
        else {
            return;
        };
        let row = self.rows.get(&shard);
        if row.is_some_and(|row| row.children.is_some()) {
            platform.trigger(Moment::ParentSealed, shard);
        }
        if complete {
            let (interval, now) = (self.control.interval(), platform.now());
            let offered = self.damage.check_offer(self.id, shard, row, interval, now);
            platform.env.check(offered);
        }
        // A primary that hands over has the whole log, whatever its state.
        if complete || purpose == Purpose::HandOver {
            let follows = row.is_some_and(|row| row.epoch >= epoch);
            platform.verify(|it| it.on_sealed(self.id.copy(), shard, epoch, position, follows));
        }
    }
}
