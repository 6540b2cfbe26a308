//! A node whose store was declared lost, and that lives, is in nobody's way, hears of it, and may come back.

use super::*;

impl LeaderHarness {
    /// Of three nodes the one that has no primary is cut off for long, and a person gives its store up.
    fn with_a_lost_node_that_lives() -> (LeaderHarness, u64) {
        let mut harness = LeaderHarness::new();
        let primaries = [harness.primary(S1), harness.primary(S2)];
        let cut_off = (1..=3).find(|n| !primaries.contains(n)).unwrap();
        let others: Vec<u64> = (1..=3).filter(|n| *n != cut_off).collect();
        for n in &others {
            harness.report(*n, S1, Epoch(1), Epoch(1), 0);
            harness.report(*n, S2, Epoch(1), Epoch(1), 0);
        }
        harness.pass(2_000, &others);
        let node = harness.tables.node(NodeId(cut_off)).unwrap();
        assert_eq!(node.state, NodeState::Down);
        let copy = node.copy();
        let declared = harness.apply(Command::DeclareStoreLost { copy });
        declared.answer.unwrap();
        harness.pass(1_000, &others);
        assert!(!harness.entry(S1).names(copy) && !harness.entry(S2).names(copy));
        // Its network is mended. The process never ended, so it does not register again.
        harness.pass(1_000, &[1, 2, 3]);
        (harness, cut_off)
    }

    fn hears_that_it_is_lost(&mut self, n: u64) -> bool {
        match self.beat(n) {
            Some(HeartbeatOutcome::Taken(taken)) => taken.store_lost,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn it_keeps_no_new_namespace_from_its_place() {
    let (mut harness, lost) = LeaderHarness::with_a_lost_node_that_lives();
    assert!(harness.hears_that_it_is_lost(lost));
    assert!(
        (1..=3)
            .filter(|n| harness.hears_that_it_is_lost(*n))
            .eq([lost])
    );
    harness.apply(Command::CreateNamespace {
        name: "later".to_string(),
        shards: 1,
        settings: NamespaceSettings::default(),
    });
    harness.pass(5_000, &[1, 2, 3]);
    assert_eq!(harness.entry(ShardId(3)).epoch, Epoch(1));
    assert!(!harness.others(ShardId(3)).contains(&lost));
}

#[test]
fn it_keeps_no_shard_from_its_third_copy() {
    let (mut harness, lost) = LeaderHarness::with_a_lost_node_that_lives();
    harness.register(4);
    harness.pass(5_000, &[1, 2, 3, 4]);
    for shard in [S1, S2] {
        let copies: Vec<u64> = harness
            .entry(shard)
            .copies()
            .map(|copy| copy.node.0)
            .collect();
        assert!(copies.contains(&4) && !copies.contains(&lost), "{copies:?}");
    }
}

#[test]
fn a_primary_that_was_declared_lost_and_lives_loses_its_shards() {
    let mut harness = LeaderHarness::new();
    let lost = harness.primary(S1);
    let others: Vec<u64> = (1..=3).filter(|n| *n != lost).collect();
    harness.pass(2_000, &others);
    let copy = harness.process(lost).copy();
    let declared = harness.apply(Command::DeclareStoreLost { copy });
    declared.answer.unwrap();
    harness.lead();
    harness.pass(3_000, &[1, 2, 3]);
    for n in &others {
        harness.seal(*n, S1, LogPosition::new(1, 5));
    }
    harness.pass(1_000, &[1, 2, 3]);
    assert_ne!(harness.primary(S1), lost);
    let row = harness.entry(S1);
    assert!(!row.names(copy) && !row.cut_lists(copy), "{row:?}");
}

#[test]
fn what_a_store_that_is_taken_back_holds_is_given_to_the_others() {
    let (mut harness, lost) = LeaderHarness::with_a_lost_node_that_lives();
    harness.report(lost, S1, Epoch(1), Epoch(1), 3);
    let copy = harness.process(lost).copy();
    assert!(
        !harness.entry(S1).names(copy),
        "it is asked for nothing while it is lost"
    );
    harness.apply(Command::TakeStoreBack { copy });
    harness.pass(1_000, &[1, 2, 3]);
    assert!(!harness.hears_that_it_is_lost(lost));
    assert!(harness.entry(S1).joining.contains(&copy));
}

/// All complete copies are gone. One that no row names any more is there still, and says up to which epoch it followed.
fn choose_what_is_left(mut harness: LeaderHarness, left: u64, up: &[u64], followed: Epoch) {
    let copy = harness.process(left).copy();
    harness.pass(3_000, up);
    harness.apply(Command::TakeStoreBack { copy });
    harness.pass(100, up);
    let forced = Forced {
        copy,
        least: LogPosition::new(1, 5),
        // Its witnesses are gone as well.
        stopped: harness.entry(S1).primary,
    };
    let choose = |harness: &mut LeaderHarness| {
        let revision = harness.entry(S1).revision;
        let shard = S1;
        let choice = Command::ForcePromotion {
            shard,
            revision,
            forced,
        };
        harness.apply(choice).answer
    };
    assert!(
        choose(&mut harness).is_err(),
        "it did not say that it has one"
    );
    harness.report(left, S1, followed, Epoch(1), 0);
    choose(&mut harness).unwrap();
    harness.pass(100, up);
    harness.seal(left, S1, forced.least);
    assert_eq!(harness.primary(S1), left);
}

#[test]
fn a_copy_that_made_room_for_others_can_be_chosen_when_these_are_gone() {
    let (harness, left) = LeaderHarness::with_a_lost_node_that_lives();
    choose_what_is_left(harness, left, &[left], Epoch::ZERO);
}

/// Its process lives on, and followed the last primary.
#[test]
fn a_copy_that_has_given_all_can_be_chosen_when_the_others_are_gone() {
    let (harness, left) = LeaderHarness::with_a_lost_node_that_lives();
    choose_what_is_left(harness, left, &[left], Epoch(1));
}

/// The one that joins in its place has nothing whole.
#[test]
fn a_copy_that_made_room_can_be_chosen_while_its_successor_joins() {
    let (mut harness, left) = LeaderHarness::with_a_lost_node_that_lives();
    harness.register(4);
    harness.pass(1_000, &[1, 2, 3, 4]);
    let successor = harness.process(4).copy();
    assert!(harness.entry(S1).joining.contains(&successor));
    choose_what_is_left(harness, left, &[left, 4], Epoch::ZERO);
}
