//! Tests the messages that a node or relay sends to a connected subscriber.
//!
//! An update that needs the subscribers' consent is opened by one log record and decided by a later one. In between,
//! the update is sent to them as an offer, which they accept or decline. An advance describes the changes between two
//! log positions.

use bytes::Bytes;
use std::sync::Arc;
use understudy_proto::scope::Scope;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence};
use understudy_protocol::feed::{self, Change, Decided, Message, Role, SubscriberState, UpdateId};

type Advance = feed::Advance<(), Offer>;
type Follower = feed::Follower<Offer>;

#[derive(Clone)]
struct Offer {
    opened: LogPosition,
    keys: [Bytes; 2],
    deadline: u64,
}

impl feed::Offer for Offer {
    fn name(&self) -> UpdateId {
        (UPDATE, self.opened)
    }

    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter()
    }

    fn is_open(&self) -> bool {
        false
    }

    fn extends(&self, earlier: &Offer) -> bool {
        self.deadline > earlier.deadline
    }
}

const UPDATE: RequestId = RequestId {
    client: ClientId(1),
    sequence: Sequence(1),
};

fn at(version: u64) -> LogPosition {
    LogPosition::new(1, version)
}

/// Builds an advance from `from` to `to`. Each entry of `changed` is a key, with the first and last version that
/// changed it.
fn step(from: u64, to: u64, changed: &[(&'static str, u64, u64)]) -> Advance {
    let change = |(key, first, last): &(&'static str, u64, u64)| Change {
        key: Bytes::from(*key),
        first: at(*first),
        last: at(*last),
        object: Some(()),
    };
    Advance {
        from: at(from),
        to: at(to),
        epoch_starts: vec![at(1)],
        changes: Some(changed.iter().map(change).collect()),
        ..Advance::default()
    }
}

fn offer(opened: u64) -> Arc<Offer> {
    Arc::new(Offer {
        opened: at(opened),
        keys: ["a/1".into(), "b/1".into()],
        deadline: 9,
    })
}

fn decided(opened: u64, outcome: u64, applied: bool) -> Decided {
    Decided {
        update: UPDATE,
        opened: at(opened),
        at: at(outcome),
        applied,
    }
}

fn follower(role: Role) -> Follower {
    let scope = Scope::new([Bytes::from("a/")]).unwrap();
    let known = SubscriberState {
        at: at(3),
        scope: scope.clone(),
    };
    Follower::new(scope, Some(known), role)
}

/// Formats messages like `offer, taken 1.6, update a/2 1.7`.
fn describe(messages: Option<Vec<Message<(), Offer>>>) -> String {
    let describe_one = |message: &Message<(), Offer>| match message {
        Message::Offer(_) => "offer".to_string(),
        Message::Settled {
            applied_at: Some(at),
            ..
        } => format!("taken {at}"),
        Message::Settled { .. } => "dropped".to_string(),
        Message::Delta(delta) => {
            let keys = delta
                .objects
                .iter()
                .map(|(key, ())| String::from_utf8_lossy(key));
            format!(
                "update {} {}",
                keys.collect::<Vec<_>>().join("+"),
                delta.through
            )
        }
    };
    let messages = messages.map(|messages| {
        messages
            .iter()
            .map(describe_one)
            .collect::<Vec<_>>()
            .join(", ")
    });
    messages.unwrap_or("it lacks something".to_string())
}

#[test]
fn accepted_offer_is_applied_locally_and_otherwise_the_update_is_sent() {
    for (answer, role, expected) in [
        (Some(true), Role::Consents, "taken 1.6, update a/2 1.7"),
        (Some(true), Role::Relay, "taken 1.6, update a/2 1.7"),
        (Some(false), Role::Consents, "dropped, update a/1+a/2 1.7"),
        (None, Role::Consents, "dropped, update a/1+a/2 1.7"),
        (None, Role::Silent, "update a/1+a/2 1.7"),
    ] {
        let mut follower = follower(role);
        let mut opened = step(3, 4, &[]);
        opened.opened.push(offer(4));
        let offered = describe(follower.follow(&opened));
        let is_offered = role != Role::Silent;
        assert_eq!(offered, if is_offered { "offer" } else { "" });
        assert_eq!(follower.is_offered((UPDATE, at(4))), is_offered);
        // An update that was opened earlier under the same id is a different update.
        follower.on_answer((UPDATE, at(2)), true);
        if let Some(accepted) = answer {
            follower.on_answer((UPDATE, at(4)), accepted);
        }
        let mut outcome = step(4, 7, &[("a/1", 6, 6), ("a/2", 7, 7), ("b/1", 6, 6)]);
        outcome.decided.push(decided(4, 6, true));
        assert_eq!(describe(follower.follow(&outcome)), expected);
        assert_eq!(follower.position(), at(7));
    }
}

#[test]
fn offer_is_dropped_if_the_subscriber_lacks_another_change_at_its_outcome() {
    // If a subscriber gets the offer but its consent is not required, its keys may be written meanwhile.
    for (first, last, expected) in [
        (5, 5, "dropped, update a/1+a/2 1.7"),
        (5, 7, "dropped, update a/1+a/2 1.7"),
        (7, 7, "taken 1.6, update a/2 1.7"),
    ] {
        let mut follower = follower(Role::Consents);
        let mut opened = step(3, 4, &[]);
        opened.opened.push(offer(4));
        follower.follow(&opened);
        follower.on_answer((UPDATE, at(4)), true);
        let mut outcome = step(4, 7, &[("a/1", 6, 6), ("a/2", first, last)]);
        outcome.decided.push(decided(4, 6, true));
        assert_eq!(describe(follower.follow(&outcome)), expected);
    }
    let mut follower = follower(Role::Consents);
    let mut both = step(3, 7, &[("a/2", 7, 7)]);
    both.opened.push(offer(4));
    assert_eq!(describe(follower.follow(&both)), "update a/2 1.7, offer");
    follower.on_answer((UPDATE, at(4)), true);
    let mut declined = step(7, 9, &[]);
    declined.decided.push(decided(4, 9, false));
    assert_eq!(describe(follower.follow(&declined)), "dropped");
}

#[test]
fn relay_gets_an_offer_again_when_its_deadline_is_extended() {
    for (role, expected) in [(Role::Relay, "offer"), (Role::Consents, "")] {
        let mut follower = follower(role);
        let mut opened = step(3, 4, &[]);
        opened.opened.push(offer(4));
        follower.follow(&opened);
        follower.on_answer((UPDATE, at(4)), true);
        let reoffer = |offer| Advance {
            opened: vec![offer],
            ..Advance::default()
        };
        assert_eq!(describe(follower.follow(&reoffer(offer(4)))), "");
        let mut later = Offer::clone(&offer(4));
        later.deadline += 1;
        let messages = follower.follow(&reoffer(Arc::new(later)));
        assert_eq!(describe(messages), expected);
    }
}

#[test]
fn caught_up_subscriber_is_offered_the_updates_open_at_its_position() {
    let catch_up =
        |follower: &mut Follower, is_full_state, waiting: &[u64], offers: &[Arc<Offer>]| {
            let waiting = waiting.iter().map(|opened| (UPDATE, at(*opened)));
            describe(Some(follower.on_caught_up(
                at(9),
                is_full_state,
                waiting.collect(),
                offers,
            )))
        };
    let mut advance = step(7, 8, &[]);
    advance.opened.push(offer(8));
    // The update was decided before that state, but is still among the recent changes.
    let mut late = follower(Role::Consents);
    assert_eq!(catch_up(&mut late, true, &[], &[]), "");
    assert_eq!(describe(late.follow(&advance)), "");
    // The update is open in that state, but the sender learns of it only later.
    let mut early = follower(Role::Consents);
    assert_eq!(catch_up(&mut early, true, &[8], &[]), "");
    assert_eq!(describe(early.follow(&advance)), "offer");
    early.on_answer((UPDATE, at(8)), true);
    // An acceptance remains valid unless the full state is sent again.
    assert_eq!(catch_up(&mut early, false, &[8], &[offer(8)]), "");
    assert_eq!(
        catch_up(&mut early, true, &[8], &[offer(8)]),
        "dropped, offer"
    );
    assert_eq!(catch_up(&mut early, false, &[], &[]), "dropped");
    let mut gap = step(9, 20, &[]);
    gap.changes = None;
    assert_eq!(describe(early.follow(&gap)), "it lacks something");
}

#[test]
fn the_step_of_a_relay_applies_only_to_the_state_that_it_starts_from() {
    let differences = || {
        Some(vec![
            ("a/1".into(), Some((at(5), ()))),
            ("a/2".into(), None),
        ])
    };
    let from = |version| Advance::between_states(at(version), at(7), differences());
    let follow = |advance| describe(follower(Role::Silent).follow(&advance));
    assert_eq!(follow(from(3)), "update a/1 1.7");
    assert_eq!(follow(from(2)), "it lacks something");
    assert_eq!(follow(from(4)), "it lacks something");
    // A node reads its step from the log, so the step covers the positions inside it.
    assert_eq!(follow(step(2, 7, &[("a/1", 5, 5)])), "update a/1 1.7");
}
