//! Tests hand-overs, in which a primary passes its shard to a chosen replica.

use super::*;

/// Starts a hand-over whose primary has promised with `last` as its last record. Returns the primary's node and the
/// target's.
fn promised_hand_over(harness: &mut LeaderHarness, last: LogPosition) -> (u64, u64) {
    let (primary, target) = (harness.primary(S1), harness.secondaries(S1)[1]);
    let replica = harness.process(target).copy();
    let actions = harness.step(Input::TransferRequested {
        shard: S1,
        target: replica,
    });
    let Some(Action::HandOver(request)) = actions.first() else {
        panic!("{actions:?}");
    };
    let hand_over = request.hand_overs[0];
    assert_eq!(
        harness.row(S1).begun,
        None,
        "nothing is recorded before the promise"
    );
    let from = harness.process(primary);
    let hand_overs = vec![(hand_over, HandOverOutcome::Promised { last })];
    harness.step(Input::HandOverResponse(HandOverResponse {
        from,
        hand_overs,
    }));
    (primary, target)
}

#[test]
fn a_clean_hand_over_promotes_its_target_without_any_wait() {
    let mut harness = LeaderHarness::new();
    let last = LogPosition::new(1, 9);
    let (_, target) = promised_hand_over(&mut harness, last);
    for n in harness.secondaries(S1) {
        harness.seal(n, S1, last);
    }
    assert_eq!(harness.primary(S1), target);
}

/// The old primary is sealed and equally advanced, but it is stopping and must not be chosen instead of its slow
/// target.
#[test]
fn the_target_of_a_hand_over_is_waited_for_longer_than_others() {
    let mut harness = LeaderHarness::new();
    let last = LogPosition::new(1, 9);
    let (primary, target) = promised_hand_over(&mut harness, last);
    harness.run(900, &[1, 2, 3]);
    assert_eq!(harness.primary(S1), primary, "nobody is promoted yet");
    harness.seal(target, S1, last);
    harness.run(200, &[1, 2, 3]);
    assert_eq!(harness.primary(S1), target);
}
