//! What the client does after each failure, told as stories: no network, no clock.

use std::time::Duration;
use understudy_client::proto::failure::{Applied, Failure, Reason};
use understudy_client::proto::{Epoch, NodeId};
use understudy_client::retry::{Attempts, Backoff, RetryPolicy, Step};
use understudy_client::route::{CopyOrder, Redirect, Route, ShardRoute};
use understudy_client::{AttemptError, Class, ClientId, Error, RequestId, Sequence, v1};

const LEFT: Duration = Duration::from_secs(5);
const JITTER: u32 = 0;
const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(10),
    max: Duration::from_millis(500),
};

fn id() -> RequestId {
    RequestId {
        client: ClientId::from_parts(1_000, 7),
        sequence: Sequence(3),
    }
}

/// One shard at epoch 5: primary 1, secondaries 2 and 3.
fn route() -> Route {
    let node = |node: u64| v1::NodeAddress {
        node,
        address: format!("10.0.0.{node}:7420"),
        ..Default::default()
    };
    let shard = v1::ShardRoute {
        index: 0,
        shard: 77,
        epoch: 5,
        primary: 1,
        secondaries: vec![2, 3],
    };
    let wire = v1::RouteResponse {
        namespace_id: 1,
        revision: 10,
        shard_count: 1,
        shards: vec![shard],
        nodes: [1, 2, 3, 4].map(node).to_vec(),
        ..Default::default()
    };
    Route::from_wire(&wire, "").expect("whole")
}

fn shard() -> ShardRoute {
    route().shards[0].clone()
}

fn write() -> RetryPolicy {
    RetryPolicy::new(
        Attempts::new(Some(id()), true),
        CopyOrder::Primary,
        BACKOFF,
        true,
    )
}

fn read() -> RetryPolicy {
    RetryPolicy::new(
        Attempts::new(None, false),
        CopyOrder::Primary,
        BACKOFF,
        false,
    )
}

fn ask(node: u64) -> Step {
    Step::Ask {
        node: NodeId(node),
        forward: false,
    }
}

fn lost() -> AttemptError {
    AttemptError::Lost("the connection broke".to_string())
}

fn no(reason: Reason) -> AttemptError {
    AttemptError::Failure(Failure::no(reason, "no"))
}

fn not_primary(epoch: u64, primary: u64) -> AttemptError {
    let failure = Failure::no(Reason::NotPrimary, "elsewhere")
        .with("epoch", epoch.to_string())
        .with("primary", primary.to_string())
        .with("address", format!("10.0.0.{primary}:7420"));
    AttemptError::Failure(failure)
}

/// Gives an error to the policy as the client does: the route learns first.
fn meet(policy: &mut RetryPolicy, route: &mut Route, from: u64, error: AttemptError) -> Step {
    if let Some(redirect) = error.failure().and_then(Redirect::of) {
        route.redirect(0, &redirect);
    }
    policy.on_error(NodeId(from), error, &route.shards[0], LEFT, JITTER)
}

#[test]
fn a_round_asks_the_cached_copies_in_their_order_and_then_the_managers() {
    let (mut policy, mut route) = (write(), route());
    assert_eq!(policy.start(&route.shards[0]), ask(1));
    assert_eq!(meet(&mut policy, &mut route, 1, lost()), ask(2));
    assert_eq!(
        meet(&mut policy, &mut route, 2, no(Reason::NoPrimary)),
        ask(3)
    );
    let end = meet(&mut policy, &mut route, 3, no(Reason::Stopping));
    assert_eq!(end, Step::AskManagers);
}

#[test]
fn the_order_goes_on_after_the_primary_wherever_it_stands() {
    let mut route = route();
    let redirect = Redirect {
        epoch: Epoch(6),
        primary: Some(NodeId(2)),
        address: None,
    };
    assert!(route.redirect(0, &redirect));
    let mut policy = write();
    assert_eq!(policy.start(&route.shards[0]), ask(2));
    assert_eq!(meet(&mut policy, &mut route, 2, lost()), ask(3));
    assert_eq!(meet(&mut policy, &mut route, 3, lost()), ask(1));
}

#[test]
fn a_redirect_is_followed_also_to_a_node_that_no_list_names() {
    let (mut policy, mut route) = (write(), route());
    policy.start(&route.shards[0]);
    assert_eq!(meet(&mut policy, &mut route, 1, not_primary(6, 4)), ask(4));
    assert_eq!(route.shards[0].primary, Some(NodeId(4)));
}

#[test]
fn a_redirect_to_a_node_that_just_failed_is_not_followed() {
    let (mut policy, mut route) = (write(), route());
    policy.start(&route.shards[0]);
    assert_eq!(meet(&mut policy, &mut route, 1, lost()), ask(2));
    // Node 2 still believes in node 1.
    assert_eq!(meet(&mut policy, &mut route, 2, not_primary(5, 1)), ask(3));
    // Node 3 knows that node 1 was made primary again: worth asking.
    assert_eq!(meet(&mut policy, &mut route, 3, not_primary(6, 1)), ask(1));
}

#[test]
fn a_redirect_into_the_past_is_not_followed() {
    let (mut policy, mut route) = (write(), route());
    policy.start(&route.shards[0]);
    assert_eq!(meet(&mut policy, &mut route, 1, not_primary(4, 3)), ask(2));
    assert_eq!(route.shards[0].epoch, Epoch(5));
}

#[test]
fn servers_that_name_each_other_do_not_catch_a_client() {
    let (mut policy, mut route) = (write(), route());
    policy.start(&route.shards[0]);
    let mut from = 1;
    for epoch in 6..100 {
        let to = 3 - from;
        match meet(&mut policy, &mut route, from, not_primary(epoch, to)) {
            Step::Ask { node, .. } => from = node.0,
            step => {
                assert_eq!(step, Step::AskManagers);
                return;
            }
        }
        if from == 3 {
            assert_eq!(
                meet(&mut policy, &mut route, 3, not_primary(epoch, 3)),
                Step::AskManagers
            );
            return;
        }
    }
    panic!("the policy never ended");
}

#[test]
fn a_newer_epoch_from_the_managers_begins_a_round_at_once() {
    let (mut policy, mut route) = (write(), route());
    policy.start(&route.shards[0]);
    for from in 1..=3 {
        meet(&mut policy, &mut route, from, lost());
    }
    route.shards[0].epoch = Epoch(6);
    route.shards[0].primary = Some(NodeId(3));
    let step = policy.on_managers(Ok(()), &route.shards[0], LEFT, JITTER);
    assert_eq!(step, ask(3));
}

#[test]
fn without_news_it_waits_longer_each_time_and_lets_others_pass_it_on() {
    let (mut policy, mut route) = (write(), route());
    let mut waits = Vec::new();
    for _ in 0..8 {
        policy.start(&route.shards[0]);
        for from in 1..=3 {
            meet(&mut policy, &mut route, from, no(Reason::NoLease));
        }
        match policy.on_managers(Ok(()), &route.shards[0], LEFT, u32::MAX) {
            Step::Wait(pause) => waits.push(pause.as_millis()),
            step => panic!("{step:?}"),
        }
    }
    assert_eq!(waits, [10, 20, 40, 80, 160, 320, 500, 500]);
    assert_eq!(policy.start(&route.shards[0]), ask(1));
    let forwarded = Step::Ask {
        node: NodeId(2),
        forward: true,
    };
    assert_eq!(meet(&mut policy, &mut route, 1, lost()), forwarded);
}

#[test]
fn jitter_moves_a_wait_inside_its_upper_half() {
    assert_eq!(BACKOFF.after(2, 0), Duration::from_millis(20));
    assert_eq!(BACKOFF.after(2, u32::MAX), Duration::from_millis(40));
    assert_eq!(BACKOFF.after(u32::MAX, u32::MAX), BACKOFF.max);
}

#[test]
fn an_overloaded_primary_is_given_time_and_nobody_else_is_bothered() {
    // So is one where another update waits for its subscribers.
    for reason in [Reason::Overloaded, Reason::AwaitsConsent] {
        let (mut policy, mut route) = (write(), route());
        policy.start(&route.shards[0]);
        let step = meet(&mut policy, &mut route, 1, no(reason));
        assert_eq!(step, Step::Wait(Duration::from_millis(5)));
        assert_eq!(policy.start(&route.shards[0]), ask(1));
    }
}

#[test]
fn wrong_input_stops_at_once_even_after_a_lost_attempt() {
    for reason in [
        Reason::FieldInvalid,
        Reason::TooLarge,
        Reason::CrossShard,
        Reason::RequestIdReused,
    ] {
        let (mut policy, mut route) = (write(), route());
        policy.start(&route.shards[0]);
        meet(&mut policy, &mut route, 1, lost());
        match meet(&mut policy, &mut route, 2, no(reason)) {
            Step::Stop(error) => assert_eq!(error.class(), Class::Invalid),
            step => panic!("{step:?}"),
        }
    }
}

#[test]
fn once_an_attempt_may_have_run_the_end_is_unknown_and_bears_the_id() {
    let (mut policy, shard) = (write(), shard());
    policy.start(&shard);
    policy.on_error(NodeId(1), lost(), &shard, LEFT, JITTER);
    let full = no(Reason::StorageFull);
    let step = policy.on_error(NodeId(2), full.clone(), &shard, Duration::ZERO, JITTER);
    let Step::Stop(error) = step else {
        panic!("{step:?}");
    };
    let unknown = Error::OutcomeUnknown {
        request_id: Some(id()),
        last: full,
    };
    assert_eq!(error, unknown);
    assert_eq!(error.applied(), Applied::Unknown);
    assert_eq!(error.request_id(), Some(id()));
}

#[test]
fn a_refusal_that_depends_on_state_is_certain_only_for_the_first_attempt() {
    for doubt in [false, true] {
        let refused = Failure::no(Reason::TooLarge, "too many objects").for_this_attempt(doubt);
        for (earlier, class) in [
            (no(Reason::NoLease), Class::Invalid),
            (lost(), Class::Unknown),
        ] {
            let (mut policy, mut route) = (write(), route());
            policy.start(&route.shards[0]);
            meet(&mut policy, &mut route, 1, earlier);
            match meet(
                &mut policy,
                &mut route,
                2,
                AttemptError::Failure(refused.clone()),
            ) {
                Step::Stop(error) => assert_eq!(error.class(), class),
                step => panic!("{step:?}"),
            }
        }
    }
}

#[test]
fn unknown_from_a_server_is_never_reported_as_no() {
    for reason in Reason::ALL {
        let (mut policy, shard) = (write(), shard());
        policy.start(&shard);
        let error = AttemptError::Failure(Failure::unknown(*reason, "forwarded twice"));
        let error = match policy.on_error(NodeId(1), error, &shard, LEFT, JITTER) {
            // The only attempt was refused because of its id.
            Step::NewClientId { .. } => continue,
            Step::Stop(error) => error,
            _ => policy.give_up(),
        };
        assert_eq!(error.applied(), Applied::Unknown, "{reason}");
    }
}

#[test]
fn a_failure_that_says_unknown_counts_like_a_lost_answer() {
    let (mut policy, shard) = (write(), shard());
    policy.start(&shard);
    let begun = AttemptError::Failure(Failure::unknown(
        Reason::InSyncTooFew,
        "written, not committed",
    ));
    policy.on_error(NodeId(1), begun, &shard, LEFT, JITTER);
    assert!(policy.may_have_run());
    assert_eq!(policy.give_up().class(), Class::Unknown);
}

#[test]
fn the_three_classes_stay_apart_when_the_time_is_over() {
    let end = |mut policy: RetryPolicy, error: AttemptError| {
        let shard = shard();
        policy.start(&shard);
        match policy.on_error(NodeId(1), error, &shard, Duration::ZERO, JITTER) {
            Step::Stop(error) => error.class(),
            step => panic!("{step:?}"),
        }
    };
    let refused = || AttemptError::NotSent("connection refused".to_string());
    assert_eq!(end(write(), no(Reason::FieldInvalid)), Class::Invalid);
    assert_eq!(end(write(), refused()), Class::Unavailable);
    assert_eq!(end(write(), no(Reason::NoLease)), Class::Unavailable);
    assert_eq!(end(write(), no(Reason::StorageFailed)), Class::Storage);
    assert_eq!(end(write(), lost()), Class::Unknown);
    assert_eq!(
        end(read(), lost()),
        Class::Unavailable,
        "a read changes nothing"
    );
    assert_eq!(end(read(), no(Reason::Forked)), Class::Forked);
}

fn expired() -> AttemptError {
    AttemptError::Failure(Failure::unknown(Reason::RequestExpired, "below the floor"))
}

#[test]
fn an_expired_request_that_may_have_run_is_unknown_and_not_asked_for_again() {
    let told = |step| match step {
        Step::Stop(Error::Expired { request_id, .. }) => assert_eq!(request_id, Some(id())),
        step => panic!("{step:?}"),
    };
    let shard = shard();
    let mut policy = write();
    policy.start(&shard);
    policy.on_error(NodeId(1), lost(), &shard, LEFT, JITTER);
    told(policy.on_error(NodeId(2), expired(), &shard, LEFT, JITTER));

    // An id that the caller chose may have been used before.
    let attempts = Attempts::new(Some(id()), true);
    let mut chosen = RetryPolicy::new(attempts, CopyOrder::Primary, BACKOFF, false);
    chosen.start(&shard);
    told(chosen.on_error(NodeId(1), expired(), &shard, LEFT, JITTER));

    // Whoever passed it on may have done so twice.
    let mut policy = write();
    policy.start(&shard);
    let overloaded = no(Reason::Overloaded);
    let step = policy.on_error(NodeId(1), overloaded, &shard, LEFT, JITTER);
    assert!(matches!(step, Step::Wait(_)), "{step:?}");
    policy.start(&shard);
    let (node, forward) = (NodeId(2), true);
    let step = policy.on_error(NodeId(1), no(Reason::NoLease), &shard, LEFT, JITTER);
    assert_eq!(step, Step::Ask { node, forward });
    told(policy.on_error(NodeId(2), expired(), &shard, LEFT, JITTER));
}

#[test]
fn a_client_that_was_ended_while_it_slept_goes_on_under_a_new_id() {
    let (mut policy, shard) = (write(), shard());
    policy.start(&shard);
    let step = policy.on_error(NodeId(1), expired(), &shard, LEFT, JITTER);
    let table_time_ms = None;
    assert_eq!(step, Step::NewClientId { table_time_ms });
    assert_eq!(policy.start(&shard), ask(1));
}

#[test]
fn a_refused_client_id_is_replaced_once_and_only_when_nothing_can_have_run() {
    let refused = || {
        let failure = Failure::no(Reason::ClientIdRefused, "from the future");
        AttemptError::Failure(failure.with("table_time_ms", "4711"))
    };
    let shard = shard();
    let mut policy = write();
    policy.start(&shard);
    let step = policy.on_error(NodeId(1), refused(), &shard, LEFT, JITTER);
    let table_time_ms = Some(4711);
    assert_eq!(step, Step::NewClientId { table_time_ms });
    assert_eq!(policy.start(&shard), ask(1));
    let again = policy.on_error(NodeId(1), refused(), &shard, LEFT, JITTER);
    assert!(matches!(again, Step::Stop(Error::Refused(_))), "{again:?}");

    let mut policy = write();
    policy.start(&shard);
    policy.on_error(NodeId(1), lost(), &shard, LEFT, JITTER);
    let step = policy.on_error(NodeId(2), refused(), &shard, LEFT, JITTER);
    assert!(
        matches!(step, Step::Stop(Error::Expired { .. })),
        "{step:?}"
    );
}

#[test]
fn a_copy_that_does_not_know_the_namespace_is_no_proof_but_the_managers_are() {
    let (mut policy, shard) = (write(), shard());
    policy.start(&shard);
    let unknown = no(Reason::NamespaceUnknown);
    let step = policy.on_error(NodeId(1), unknown.clone(), &shard, LEFT, JITTER);
    assert_eq!(step, Step::AskManagers);
    let step = policy.on_managers(Ok(()), &shard, LEFT, JITTER);
    assert!(matches!(step, Step::Wait(_)), "{step:?}");
    let step = policy.on_managers(Err(unknown), &shard, LEFT, JITTER);
    assert!(matches!(step, Step::Stop(Error::NotFound(_))), "{step:?}");
}

#[test]
fn managers_that_are_away_say_nothing_about_the_request() {
    let (mut policy, shard) = (write(), shard());
    policy.start(&shard);
    for from in 1..=3 {
        policy.on_error(NodeId(from), no(Reason::NoPrimary), &shard, LEFT, JITTER);
    }
    let step = policy.on_managers(Err(lost()), &shard, LEFT, JITTER);
    assert!(matches!(step, Step::Wait(_)), "{step:?}");
    assert_eq!(policy.give_up().class(), Class::Unavailable);
}

#[test]
fn a_change_of_leader_is_waited_for_and_missing_managers_are_told() {
    let (mut policy, shard) = (write(), shard());
    policy.start(&shard);
    let step = policy.on_error(NodeId(1), no(Reason::NoManager), &shard, LEFT, JITTER);
    assert_eq!(step, ask(2));
    let lasting =
        || AttemptError::Failure(Failure::no(Reason::NoManager, "x").with("lasting", "true"));
    let step = policy.on_error(NodeId(2), lasting(), &shard, LEFT, JITTER);
    assert!(
        matches!(step, Step::Stop(Error::Unavailable(_))),
        "{step:?}"
    );

    let mut policy = write();
    policy.start(&shard);
    policy.on_error(NodeId(1), lost(), &shard, LEFT, JITTER);
    let step = policy.on_error(NodeId(2), lasting(), &shard, LEFT, JITTER);
    assert!(
        matches!(step, Step::Stop(Error::OutcomeUnknown { .. })),
        "{step:?}"
    );
}

#[test]
fn no_attempt_begins_at_the_last_moment() {
    let (mut policy, shard) = (write(), shard());
    let mut left = Duration::from_millis(100);
    let mut begun = Vec::new();
    loop {
        policy.start(&shard);
        begun.push(left.as_millis());
        match policy.on_error(NodeId(1), no(Reason::Overloaded), &shard, left, u32::MAX) {
            Step::Wait(pause) => left -= pause,
            Step::Stop(error) => {
                assert_eq!(error.class(), Class::Unavailable);
                break;
            }
            step => panic!("{step:?}"),
        }
    }
    assert_eq!(begun, [100, 90, 70, 35, 17]);
}

#[test]
fn an_attempt_that_the_deadline_cuts_short_does_not_hide_what_is_wrong() {
    let not_sent = |why: &str| AttemptError::NotSent(why.to_string());
    let end = |mut policy: RetryPolicy, last: AttemptError| {
        let shard = shard();
        policy.start(&shard);
        policy.on_error(NodeId(1), not_sent("revoked"), &shard, LEFT, JITTER);
        let step = policy.on_managers(Ok(()), &shard, LEFT, JITTER);
        assert!(matches!(step, Step::Wait(_)), "{step:?}");
        policy.start(&shard);
        match policy.on_error(NodeId(1), last, &shard, Duration::ZERO, JITTER) {
            Step::Stop(error) => error,
            step => panic!("{step:?}"),
        }
    };
    let revoked = Error::Unavailable(not_sent("revoked"));
    assert_eq!(end(write(), not_sent("time passed")), revoked);
    assert_eq!(end(read(), lost()), revoked);
    assert_eq!(end(write(), lost()).class(), Class::Unknown);
    assert_eq!(end(read(), no(Reason::Forked)).class(), Class::Forked);
}
