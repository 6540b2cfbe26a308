//! Tests the client's retry policy after each kind of failure, without network or clock.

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
    let attempts = Attempts::new(Some(id()), true);
    RetryPolicy::new(attempts, CopyOrder::Primary, BACKOFF, true)
}

fn read() -> RetryPolicy {
    let attempts = Attempts::new(None, false);
    RetryPolicy::new(attempts, CopyOrder::Primary, BACKOFF, false)
}

fn send_to(node: u64) -> Step {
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

fn started_write() -> RetryPolicy {
    let mut policy = write();
    policy.start(&shard());
    policy
}

#[track_caller]
fn stop_error(step: Step) -> Error {
    match step {
        Step::Stop(error) => error,
        step => panic!("{step:?}"),
    }
}

/// A write and the route that its redirects update.
struct Call {
    policy: RetryPolicy,
    route: Route,
}

impl Call {
    fn new() -> Call {
        let (policy, route) = (write(), route());
        Call { policy, route }
    }

    fn started() -> Call {
        let mut call = Call::new();
        call.start();
        call
    }

    fn start(&mut self) -> Step {
        self.policy.start(&self.route.shards[0])
    }

    /// Passes an error to the policy as the client does: a redirect updates the route first.
    fn fail(&mut self, from: u64, error: AttemptError) -> Step {
        if let Some(redirect) = error.failure().and_then(Redirect::of) {
            self.route.redirect(0, &redirect);
        }
        let (from, shard) = (NodeId(from), &self.route.shards[0]);
        self.policy.on_error(from, error, shard, LEFT, JITTER)
    }

    fn managers_respond(&mut self, jitter: u32) -> Step {
        let shard = &self.route.shards[0];
        self.policy.on_managers(Ok(()), shard, LEFT, jitter)
    }
}

#[test]
fn round_tries_the_cached_replicas_in_order_and_then_the_managers() {
    let mut call = Call::new();
    assert_eq!(call.start(), send_to(1));
    assert_eq!(call.fail(1, lost()), send_to(2));
    assert_eq!(call.fail(2, no(Reason::NoPrimary)), send_to(3));
    let end = call.fail(3, no(Reason::Stopping));
    assert_eq!(end, Step::AskManagers);
}

#[test]
fn order_continues_after_the_primary_and_wraps_around() {
    let mut call = Call::new();
    let redirect = Redirect {
        epoch: Epoch(6),
        primary: Some(NodeId(2)),
        address: None,
    };
    assert!(call.route.redirect(0, &redirect));
    assert_eq!(call.start(), send_to(2));
    assert_eq!(call.fail(2, lost()), send_to(3));
    assert_eq!(call.fail(3, lost()), send_to(1));
}

#[test]
fn a_redirect_is_followed_also_to_a_node_that_no_list_names() {
    let mut call = Call::started();
    assert_eq!(call.fail(1, not_primary(6, 4)), send_to(4));
    assert_eq!(call.route.shards[0].primary, Some(NodeId(4)));
}

#[test]
fn a_redirect_to_a_node_that_just_failed_is_not_followed() {
    let mut call = Call::started();
    assert_eq!(call.fail(1, lost()), send_to(2));
    // Node 2 still thinks that node 1 is primary.
    assert_eq!(call.fail(2, not_primary(5, 1)), send_to(3));
    // Node 3 knows that node 1 is primary of a newer epoch, so node 1 is tried again.
    assert_eq!(call.fail(3, not_primary(6, 1)), send_to(1));
}

#[test]
fn redirect_to_an_older_epoch_is_not_followed() {
    let mut call = Call::started();
    assert_eq!(call.fail(1, not_primary(4, 3)), send_to(2));
    assert_eq!(call.route.shards[0].epoch, Epoch(5));
}

#[test]
fn redirect_loop_ends() {
    let mut call = Call::started();
    let mut from = 1;
    for epoch in 6..100 {
        let to = 3 - from;
        match call.fail(from, not_primary(epoch, to)) {
            Step::Ask { node, .. } => from = node.0,
            step => {
                assert_eq!(step, Step::AskManagers);
                return;
            }
        }
        if from == 3 {
            assert_eq!(call.fail(3, not_primary(epoch, 3)), Step::AskManagers);
            return;
        }
    }
    panic!("the policy never ended");
}

#[test]
fn a_newer_epoch_from_the_managers_begins_a_round_at_once() {
    let mut call = Call::started();
    for from in 1..=3 {
        call.fail(from, lost());
    }
    call.route.shards[0].epoch = Epoch(6);
    call.route.shards[0].primary = Some(NodeId(3));
    let step = call.managers_respond(JITTER);
    assert_eq!(step, send_to(3));
}

#[test]
fn without_a_new_route_backoff_grows_and_forwarding_is_allowed() {
    let mut call = Call::new();
    let mut waits = Vec::new();
    for _ in 0..8 {
        call.start();
        for from in 1..=3 {
            call.fail(from, no(Reason::NoLease));
        }
        match call.managers_respond(u32::MAX) {
            Step::Wait(pause) => waits.push(pause.as_millis()),
            step => panic!("{step:?}"),
        }
    }
    assert_eq!(waits, [10, 20, 40, 80, 160, 320, 500, 500]);
    assert_eq!(call.start(), send_to(1));
    let forwarded = Step::Ask {
        node: NodeId(2),
        forward: true,
    };
    assert_eq!(call.fail(1, lost()), forwarded);
}

#[test]
fn jitter_moves_a_wait_inside_its_upper_half() {
    assert_eq!(BACKOFF.after(2, 0), Duration::from_millis(20));
    assert_eq!(BACKOFF.after(2, u32::MAX), Duration::from_millis(40));
    assert_eq!(BACKOFF.after(u32::MAX, u32::MAX), BACKOFF.max);
}

#[test]
fn overloaded_primary_is_retried_after_a_wait() {
    // The same applies if another update is waiting for its subscribers' consent.
    for reason in [Reason::Overloaded, Reason::AwaitsConsent] {
        let mut call = Call::started();
        let step = call.fail(1, no(reason));
        assert_eq!(step, Step::Wait(Duration::from_millis(5)));
        assert_eq!(call.start(), send_to(1));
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
        let mut call = Call::started();
        call.fail(1, lost());
        let step = call.fail(2, no(reason));
        assert_eq!(stop_error(step).class(), Class::Invalid);
    }
}

#[test]
fn after_an_ambiguous_attempt_the_error_is_unknown_and_has_the_id() {
    let (mut policy, shard) = (started_write(), shard());
    policy.on_error(NodeId(1), lost(), &shard, LEFT, JITTER);
    let full = no(Reason::StorageFull);
    let step = policy.on_error(NodeId(2), full.clone(), &shard, Duration::ZERO, JITTER);
    let error = stop_error(step);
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
            let mut call = Call::started();
            call.fail(1, earlier);
            let step = call.fail(2, AttemptError::Failure(refused.clone()));
            assert_eq!(stop_error(step).class(), class);
        }
    }
}

#[test]
fn unknown_from_a_server_is_never_reported_as_no() {
    for reason in Reason::ALL {
        let (mut policy, shard) = (started_write(), shard());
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
fn a_failure_that_says_unknown_counts_like_a_lost_response() {
    let (mut policy, shard) = (started_write(), shard());
    let begun = AttemptError::Failure(Failure::unknown(
        Reason::InSyncTooFew,
        "written, not committed",
    ));
    policy.on_error(NodeId(1), begun, &shard, LEFT, JITTER);
    assert!(policy.may_have_run());
    assert_eq!(policy.give_up().class(), Class::Unknown);
}

#[test]
fn unreachable_secondaries_do_not_hide_the_reason_of_the_primary() {
    let (mut policy, shard) = (started_write(), shard());
    let refused = || AttemptError::NotSent("connection refused".to_string());
    policy.on_error(NodeId(1), no(Reason::InSyncTooFew), &shard, LEFT, JITTER);
    policy.on_error(NodeId(2), no(Reason::NotPrimary), &shard, LEFT, JITTER);
    policy.on_error(NodeId(3), refused(), &shard, LEFT, JITTER);
    assert_eq!(
        policy.give_up(),
        Error::Unavailable(no(Reason::InSyncTooFew))
    );

    // The reason is out of date once the primary itself is unreachable.
    policy.start(&shard);
    policy.on_error(NodeId(1), refused(), &shard, LEFT, JITTER);
    assert_eq!(policy.give_up(), Error::Unavailable(refused()));
}

#[test]
fn error_classes_stay_distinct_at_the_deadline() {
    let end = |mut policy: RetryPolicy, error: AttemptError| {
        let shard = shard();
        policy.start(&shard);
        let step = policy.on_error(NodeId(1), error, &shard, Duration::ZERO, JITTER);
        stop_error(step).class()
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
fn expired_request_that_may_have_run_is_unknown_and_not_retried() {
    let assert_expired = |step| match step {
        Step::Stop(Error::Expired { request_id, .. }) => assert_eq!(request_id, Some(id())),
        step => panic!("{step:?}"),
    };
    let shard = shard();
    let mut policy = started_write();
    policy.on_error(NodeId(1), lost(), &shard, LEFT, JITTER);
    assert_expired(policy.on_error(NodeId(2), expired(), &shard, LEFT, JITTER));

    // An id that the caller chose may have been used before.
    let attempts = Attempts::new(Some(id()), true);
    let mut chosen = RetryPolicy::new(attempts, CopyOrder::Primary, BACKOFF, false);
    chosen.start(&shard);
    assert_expired(chosen.on_error(NodeId(1), expired(), &shard, LEFT, JITTER));

    // A forwarding node may have sent the request twice.
    let mut policy = started_write();
    let overloaded = no(Reason::Overloaded);
    let step = policy.on_error(NodeId(1), overloaded, &shard, LEFT, JITTER);
    assert!(matches!(step, Step::Wait(_)), "{step:?}");
    policy.start(&shard);
    let (node, forward) = (NodeId(2), true);
    let step = policy.on_error(NodeId(1), no(Reason::NoLease), &shard, LEFT, JITTER);
    assert_eq!(step, Step::Ask { node, forward });
    assert_expired(policy.on_error(NodeId(2), expired(), &shard, LEFT, JITTER));
}

#[test]
fn expired_client_continues_with_a_new_id() {
    let (mut policy, shard) = (started_write(), shard());
    let step = policy.on_error(NodeId(1), expired(), &shard, LEFT, JITTER);
    let table_time_ms = None;
    assert_eq!(step, Step::NewClientId { table_time_ms });
    assert_eq!(policy.start(&shard), send_to(1));
}

#[test]
fn a_refused_client_id_is_replaced_once_and_only_when_nothing_can_have_run() {
    let refused = || {
        let failure = Failure::no(Reason::ClientIdRefused, "from the future");
        AttemptError::Failure(failure.with("table_time_ms", "4711"))
    };
    let shard = shard();
    let mut policy = started_write();
    let step = policy.on_error(NodeId(1), refused(), &shard, LEFT, JITTER);
    let table_time_ms = Some(4711);
    assert_eq!(step, Step::NewClientId { table_time_ms });
    assert_eq!(policy.start(&shard), send_to(1));
    let again = policy.on_error(NodeId(1), refused(), &shard, LEFT, JITTER);
    assert!(matches!(again, Step::Stop(Error::Refused(_))), "{again:?}");

    let mut policy = started_write();
    policy.on_error(NodeId(1), lost(), &shard, LEFT, JITTER);
    let step = policy.on_error(NodeId(2), refused(), &shard, LEFT, JITTER);
    assert!(
        matches!(step, Step::Stop(Error::Expired { .. })),
        "{step:?}"
    );
}

#[test]
fn only_the_managers_can_confirm_an_unknown_namespace() {
    let (mut policy, shard) = (started_write(), shard());
    let unknown = no(Reason::NamespaceUnknown);
    let step = policy.on_error(NodeId(1), unknown.clone(), &shard, LEFT, JITTER);
    assert_eq!(step, Step::AskManagers);
    let step = policy.on_managers(Ok(()), &shard, LEFT, JITTER);
    assert!(matches!(step, Step::Wait(_)), "{step:?}");
    let step = policy.on_managers(Err(unknown), &shard, LEFT, JITTER);
    assert!(matches!(step, Step::Stop(Error::NotFound(_))), "{step:?}");
}

#[test]
fn unreachable_managers_do_not_make_the_outcome_unknown() {
    let (mut policy, shard) = (started_write(), shard());
    for from in 1..=3 {
        policy.on_error(NodeId(from), no(Reason::NoPrimary), &shard, LEFT, JITTER);
    }
    let step = policy.on_managers(Err(lost()), &shard, LEFT, JITTER);
    assert!(matches!(step, Step::Wait(_)), "{step:?}");
    assert_eq!(policy.give_up().class(), Class::Unavailable);
}

#[test]
fn leader_change_is_retried_and_lasting_loss_of_managers_is_reported() {
    let (mut policy, shard) = (started_write(), shard());
    let step = policy.on_error(NodeId(1), no(Reason::NoManager), &shard, LEFT, JITTER);
    assert_eq!(step, send_to(2));
    let lasting =
        || AttemptError::Failure(Failure::no(Reason::NoManager, "x").with("lasting", "true"));
    let step = policy.on_error(NodeId(2), lasting(), &shard, LEFT, JITTER);
    assert!(
        matches!(step, Step::Stop(Error::Unavailable(_))),
        "{step:?}"
    );

    let mut policy = started_write();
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
fn attempt_cut_short_by_the_deadline_does_not_hide_the_earlier_error() {
    let not_sent = |why: &str| AttemptError::NotSent(why.to_string());
    let end = |mut policy: RetryPolicy, last: AttemptError| {
        let shard = shard();
        policy.start(&shard);
        policy.on_error(NodeId(1), not_sent("revoked"), &shard, LEFT, JITTER);
        let step = policy.on_managers(Ok(()), &shard, LEFT, JITTER);
        assert!(matches!(step, Step::Wait(_)), "{step:?}");
        policy.start(&shard);
        let step = policy.on_error(NodeId(1), last, &shard, Duration::ZERO, JITTER);
        stop_error(step)
    };
    let revoked = Error::Unavailable(not_sent("revoked"));
    assert_eq!(end(write(), not_sent("time passed")), revoked);
    assert_eq!(end(read(), lost()), revoked);
    assert_eq!(end(write(), lost()).class(), Class::Unknown);
    assert_eq!(end(read(), no(Reason::Forked)).class(), Class::Forked);
}
