//! The leader removes a witness only if another one is responsive. The last witness may be the only replica that can
//! confirm the end of the primary's lease.

use super::*;

impl LeaderHarness {
    fn witnesses(&self) -> BTreeSet<u64> {
        let witnesses = self.row(S1).witnesses.iter();
        witnesses.map(|replica| replica.node.0).collect()
    }

    fn state(&self, n: u64) -> NodeState {
        self.tables.node(NodeId(n)).unwrap().state
    }
}

#[test]
fn a_witness_that_is_down_stays_while_the_other_one_is_suspected() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    let (first, second) = (others[0], others[1]);
    harness.report(second, S1, Epoch(1), Epoch(1), 0);
    harness.run(300, &[primary, second]);
    harness.run(800, &[primary]);
    assert_eq!(harness.state(first), NodeState::Down);
    assert_eq!(harness.state(second), NodeState::Suspect);
    assert_eq!(harness.witnesses(), BTreeSet::from([first, second]));

    harness.run(50, &[primary, second]);
    assert_eq!(harness.witnesses(), BTreeSet::from([second]));
}

#[test]
fn a_witness_that_is_down_stays_until_a_new_leader_has_heard_the_other_one() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    let (down, unheard) = (others[0], others[1]);
    harness.elect();
    harness.set_down(down);
    harness.run(100, &[primary]);
    assert_eq!(harness.state(down), NodeState::Down);
    assert_eq!(harness.witnesses(), BTreeSet::from([down, unheard]));

    harness.report(unheard, S1, Epoch(1), Epoch(1), 0);
    assert_eq!(harness.witnesses(), BTreeSet::from([unheard]));
}

/// A replica that cannot be opened sends no report and makes no promise.
#[test]
fn down_witness_stays_if_the_other_one_has_not_reported_its_replica() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    let (away, unopened) = (others[0], others[1]);
    harness.run(1_500, &[primary, unopened]);
    assert_eq!(harness.state(away), NodeState::Down);

    harness.run(3_000, &[away, unopened]);
    let (from, epoch) = (harness.process(unopened), Epoch(2));
    let seals = vec![(Claim { shard: S1, epoch }, SealOutcome::NoCopy)];
    harness.step(Input::SealResponse(SealResponse { from, seals }));
    harness.seal(away, S1, LogPosition::new(1, 5));
    harness.run(500, &[away, unopened]);
    assert_eq!(harness.primary(S1), away);
}
