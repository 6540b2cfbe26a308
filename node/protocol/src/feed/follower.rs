//! Computes the messages for one connected subscriber. An *open update* is one that waits for the subscribers' consent.
//!
//! A subscriber that takes part in consent is offered each open update after the state that the update changes. Once the update is decided,
//! a subscriber that accepted it on this stream applies its own copy, and all others get an ordinary delta. An acceptance and the outcome
//! may cross on the network, so the server chooses between the two.

use super::advance::{Advance, Decided, Delta, Offer, UpdateId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, RequestId};

/// The server's view of one subscriber.
#[derive(Debug)]
pub struct Follower<O> {
    scope: Scope,
    state: Option<SubscriberState>,
    role: Role,
    offered: BTreeMap<RequestId, Offered<O>>,
    /// The position of the last catch-up.
    caught_up: LogPosition,
    /// The updates that were open at that position and have not been offered yet.
    to_offer: BTreeSet<UpdateId>,
}

/// The state that a subscriber has: a position, and the scope in which the state is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriberState {
    pub at: LogPosition,
    pub scope: Scope,
}

/// How a subscriber takes part in consent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The subscriber gets no offers.
    Silent,
    Consents,
    /// The subscriber passes offers on to its own subscribers.
    Relay,
}

#[derive(Debug)]
pub enum Message<V, O> {
    Delta(Delta<V>),
    Offer(Arc<O>),
    /// An offered update no longer waits. With `applied_at`, the subscriber applies its own copy, which gives the state
    /// at that position.
    Settled {
        name: UpdateId,
        applied_at: Option<LogPosition>,
    },
}

#[derive(Debug)]
struct Offered<O> {
    offer: Arc<O>,
    accepted: bool,
}

impl<O: Offer> Follower<O> {
    pub fn new(scope: Scope, state: Option<SubscriberState>, role: Role) -> Follower<O> {
        Follower {
            scope,
            state,
            role,
            offered: BTreeMap::new(),
            caught_up: LogPosition::ZERO,
            to_offer: BTreeSet::new(),
        }
    }

    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    pub fn state(&self) -> Option<&SubscriberState> {
        self.state.as_ref()
    }

    /// Returns the position up to which the subscriber was sent every change in its scope.
    pub fn position(&self) -> LogPosition {
        self.state
            .as_ref()
            .map_or(LogPosition::ZERO, |state| state.at)
    }

    /// Whether the update was offered on this stream and still waits.
    pub fn is_offered(&self, name: UpdateId) -> bool {
        let offered = self.offered.get(&name.0);
        offered.is_some_and(|offered| offered.offer.name() == name)
    }

    /// Records that the subscriber accepted or declined an offer.
    pub fn on_answer(&mut self, name: UpdateId, accepted: bool) {
        let offered = self.offered.get_mut(&name.0);
        if let Some(offered) = offered.filter(|offered| offered.offer.name() == name) {
            offered.accepted = accepted;
        }
    }

    /// Returns the messages for one step, or `None` if the subscriber has to catch up separately.
    pub fn follow<V: Clone>(&mut self, advance: &Advance<V, O>) -> Option<Vec<Message<V, O>>> {
        let is_new = advance.to > self.position();
        if is_new && !advance.applies_to(self.position()) {
            return None;
        }
        let decided = advance.decided.iter();
        let mut messages: Vec<_> = decided
            .filter_map(|decided| self.settle(advance, decided))
            .collect();
        if is_new {
            messages.extend(
                advance
                    .delta(&self.scope, self.position())
                    .map(Message::Delta),
            );
            self.move_to(advance.to);
        }
        messages.extend(self.offer(&advance.opened));
        Some(messages)
    }

    /// Records that the subscriber has caught up separately. `full` means that it got the full key list, and has
    /// therefore dropped the updates that it accepted. `waiting` are the updates that are open in its new state.
    /// `offers` are the open updates whose contents the server knows.
    pub fn on_caught_up<V>(
        &mut self,
        through: LogPosition,
        full: bool,
        waiting: Vec<UpdateId>,
        offers: &[Arc<O>],
    ) -> Vec<Message<V, O>> {
        self.move_to(through);
        self.caught_up = through;
        self.to_offer = waiting.into_iter().collect();
        let mut messages = Vec::new();
        for (update, offered) in std::mem::take(&mut self.offered) {
            let name = offered.offer.name();
            if full || !self.to_offer.remove(&name) {
                messages.push(Message::Settled {
                    name,
                    applied_at: None,
                });
            } else {
                self.offered.insert(update, offered);
            }
        }
        messages.extend(self.offer(offers));
        messages
    }

    /// Returns the message for a decided update, or `None` if the update was not offered on this stream.
    fn settle<V: Clone>(
        &mut self,
        advance: &Advance<V, O>,
        decided: &Decided,
    ) -> Option<Message<V, O>> {
        let name = (decided.update, decided.opened);
        if !self.is_offered(name) {
            return None;
        }
        let Offered { offer, accepted } = self.offered.remove(&decided.update)?;
        let applies_own = decided.applied
            && accepted
            && decided.at > self.position()
            && advance.is_only_change(&self.scope, self.position(), &offer, decided.at);
        if applies_own {
            self.move_to(decided.at);
        }
        let applied_at = applies_own.then_some(decided.at);
        Some(Message::Settled { name, applied_at })
    }

    /// Offers the updates that concern the subscriber and are new to it.
    fn offer<V>(&mut self, offers: &[Arc<O>]) -> Vec<Message<V, O>> {
        let mut messages = Vec::new();
        if self.role == Role::Silent {
            return messages;
        }
        for offer in offers {
            let (update, opened) = offer.name();
            // An update that was opened before the catch-up may have been decided since.
            let is_open = self.to_offer.remove(&(update, opened));
            let is_later = opened > self.caught_up && opened <= self.position();
            let is_new = match self.offered.get(&update) {
                None => is_open || is_later || offer.is_open(),
                Some(known) => self.role == Role::Relay && offer.extends(&known.offer),
            };
            if is_new && offer.keys().any(|key| self.scope.holds(key)) {
                let offered = Offered {
                    offer: offer.clone(),
                    accepted: false,
                };
                self.offered.insert(update, offered);
                messages.push(Message::Offer(offer.clone()));
            }
        }
        messages
    }

    fn move_to(&mut self, at: LogPosition) {
        match &mut self.state {
            // The scope is the same from the first state on.
            Some(state) if state.scope == self.scope => state.at = at,
            state => {
                let scope = self.scope.clone();
                *state = Some(SubscriberState { at, scope });
            }
        }
    }
}
