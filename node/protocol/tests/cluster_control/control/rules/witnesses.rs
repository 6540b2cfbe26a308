//! When the leader takes a witness out of the set: only beside one that it hears. The last one may be the only one that can say that the
//! primary's lease is over.

use super::*;

impl LeaderHarness {
    fn witnesses(&self) -> BTreeSet<u64> {
        let witnesses = self.entry(S1).witnesses.iter();
        witnesses.map(|copy| copy.node.0).collect()
    }

    fn state(&self, n: u64) -> NodeState {
        self.tables.node(NodeId(n)).unwrap().state
    }
}

#[test]
fn a_witness_that_is_down_stays_while_the_other_one_is_suspected() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.others(S1));
    let (first, second) = (others[0], others[1]);
    harness.report(second, S1, Epoch(1), Epoch(1), 0);
    harness.pass(300, &[primary, second]);
    harness.pass(800, &[primary]);
    assert_eq!(harness.state(first), NodeState::Down);
    assert_eq!(harness.state(second), NodeState::Suspect);
    assert_eq!(harness.witnesses(), BTreeSet::from([first, second]));

    harness.pass(50, &[primary, second]);
    assert_eq!(harness.witnesses(), BTreeSet::from([second]));
}

#[test]
fn a_witness_that_is_down_stays_until_a_new_leader_has_heard_the_other_one() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.others(S1));
    let (down, unheard) = (others[0], others[1]);
    harness.lead();
    let node = NodeId(down);
    harness.apply(Command::SetNodeState {
        node,
        revision: harness.tables.node(node).unwrap().revision,
        state: NodeState::Down,
    });
    harness.pass(100, &[primary]);
    assert_eq!(harness.state(down), NodeState::Down);
    assert_eq!(harness.witnesses(), BTreeSet::from([down, unheard]));

    harness.report(unheard, S1, Epoch(1), Epoch(1), 0);
    assert_eq!(harness.witnesses(), BTreeSet::from([unheard]));
}

/// A copy that cannot be opened tells nothing, and promises nothing.
#[test]
fn a_witness_that_is_down_stays_beside_one_whose_node_does_not_tell_of_its_copy() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.others(S1));
    let (away, unopened) = (others[0], others[1]);
    harness.pass(1_500, &[primary, unopened]);
    assert_eq!(harness.state(away), NodeState::Down);

    harness.pass(3_000, &[away, unopened]);
    let (from, epoch) = (harness.process(unopened), Epoch(2));
    let seals = vec![(Claim { shard: S1, epoch }, SealOutcome::NoCopy)];
    harness.step(Input::SealAnswer(SealAnswer { from, seals }));
    harness.seal(away, S1, LogPosition::new(1, 5));
    harness.pass(500, &[away, unopened]);
    assert_eq!(harness.primary(S1), away);
}
