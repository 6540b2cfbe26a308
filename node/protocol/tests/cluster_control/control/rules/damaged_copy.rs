//! The rules by which a damaged copy begins anew: never all at once, and never one that may have what nobody else has.

use super::asks::IN_SYNC;
use super::*;

impl LeaderHarness {
    /// What a node says of its copy of the first shard.
    fn tells(&mut self, n: u64, damaged: bool, followed: Epoch, orphans: u64) {
        self.tells_of(S1, n, damaged, followed, orphans);
    }

    fn tells_of(&mut self, shard: ShardId, n: u64, damaged: bool, followed: Epoch, orphans: u64) {
        let mut request = self.heartbeat(n);
        request.reports = vec![CopyReport {
            shard,
            present: true,
            last: LogPosition::new(1, 1),
            promised: followed,
            followed,
            orphans,
            damaged,
            transfer_batches: 0,
        }];
        self.send(request);
        self.step(Input::TablesChanged);
    }

    /// Its primary does not hear it any more.
    fn leaves_the_set(&mut self, copy: CopyId) {
        let row = self.entry(IN_SYNC);
        let (epoch, revision) = (row.epoch, row.revision);
        let shard = IN_SYNC;
        self.ask(
            IN_SYNC,
            Ask::DropInSync {
                shard,
                epoch,
                revision,
                copy,
            },
        );
    }

    fn joining(&self) -> Vec<u64> {
        let joining = self.entry(S1).joining.iter();
        joining.map(|copy| copy.node.0).collect()
    }
}

#[test]
fn damaged_copies_begin_anew_one_after_the_other_beside_a_sound_primary() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.others(S1));
    harness.tells(primary, true, Epoch(1), 0);
    for other in &others {
        harness.tells(*other, true, Epoch(1), 0);
    }
    assert!(harness.joining().is_empty(), "nobody could fill them");
    harness.tells(primary, false, Epoch(1), 0);
    let first = harness.joining();
    assert_eq!(first.len(), 1, "the other one is kept meanwhile");

    harness.tells(first[0], false, Epoch(1), 0);
    let mut request = harness.heartbeat(primary);
    request.asks = vec![Ask::Complete {
        shard: S1,
        epoch: Epoch(1),
        revision: Revision::ZERO,
        copy: harness.process(first[0]).copy(),
    }];
    harness.send(request);
    harness.step(Input::TablesChanged);
    let second = harness.joining();
    assert!(second.len() == 1 && second != first, "{second:?}");
}

/// If the primary is gone, a copy that joins could not take over.
#[test]
fn a_damaged_copy_stays_a_secondary_while_its_primary_is_suspected() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.others(S1));
    harness.tells(primary, false, Epoch(1), 0);
    harness.pass(700, &others);
    harness.tells(others[0], true, Epoch(1), 0);
    assert!(harness.entry(S1).begun.is_none());
    assert!(harness.joining().is_empty(), "the primary's report is old");
    harness.pass(50, &[1, 2, 3]);
    assert_eq!(harness.joining(), [others[0]]);
}

#[test]
fn a_damaged_copy_first_gives_what_only_it_may_have() {
    let mut harness = LeaderHarness::new();
    let (primary, other) = (harness.primary(S1), harness.others(S1)[0]);
    harness.tells(primary, false, Epoch(1), 0);
    harness.tells(other, true, Epoch::ZERO, 0);
    assert!(harness.joining().is_empty(), "nobody knows what it has");
    harness.tells(other, true, Epoch(1), 3);
    assert!(harness.joining().is_empty(), "it has orphans");
    harness.tells(other, true, Epoch(1), 0);
    assert_eq!(harness.joining(), [other]);
}

/// Without it nothing would commit, and the third copy will be back.
#[test]
fn a_damaged_member_stays_while_the_set_needs_it() {
    let mut harness = LeaderHarness::with_in_sync();
    let (primary, others) = (harness.primary(IN_SYNC), harness.others(IN_SYNC));
    let [away, damaged] = [others[0], others[1]].map(|n| harness.process(n).copy());
    let row = harness.entry(IN_SYNC).clone();
    harness.ask(
        IN_SYNC,
        Ask::DropInSync {
            shard: IN_SYNC,
            epoch: row.epoch,
            revision: row.revision,
            copy: away,
        },
    );
    harness.tells_of(IN_SYNC, primary, false, Epoch(1), 0);
    harness.tells_of(IN_SYNC, damaged.node.0, true, Epoch(1), 0);
    // The primary found an object that differs.
    let row = harness.entry(IN_SYNC).clone();
    harness.ask(
        IN_SYNC,
        Ask::MarkJoining {
            shard: IN_SYNC,
            epoch: row.epoch,
            revision: row.revision,
            copy: damaged,
        },
    );
    assert_eq!(harness.entry(IN_SYNC).in_sync.len(), 2);
    assert!(harness.entry(IN_SYNC).in_sync.contains(&damaged));

    harness.ask(
        IN_SYNC,
        Ask::AddInSync {
            shard: IN_SYNC,
            epoch: row.epoch,
            revision: row.revision,
            copy: away,
        },
    );
    harness.step(Input::TablesChanged);
    assert!(harness.entry(IN_SYNC).joining.contains(&damaged));
}

/// Where there is nobody else to wait for it begins anew, and writes wait.
#[test]
fn a_damaged_member_begins_anew_where_nobody_else_can_enter() {
    let mut harness = LeaderHarness::with_in_sync();
    let primary = harness.primary(IN_SYNC);
    let damaged = harness.others(IN_SYNC)[0];
    let name = "in_sync".to_string();
    let change = NamespaceChange {
        min_in_sync: Some(3),
        ..NamespaceChange::default()
    };
    harness.apply(Command::ChangeNamespace { name, change });
    harness.tells_of(IN_SYNC, primary, false, Epoch(1), 0);
    harness.tells_of(IN_SYNC, damaged, true, Epoch(1), 0);
    let copy = harness.process(damaged).copy();
    assert!(harness.entry(IN_SYNC).joining.contains(&copy));
}

/// It breaks whenever it takes a record. So nothing commits with it, and the third copy may never be back.
#[test]
fn a_damaged_copy_that_stays_out_of_the_set_begins_anew() {
    let mut harness = LeaderHarness::with_in_sync();
    let (primary, others) = (harness.primary(IN_SYNC), harness.others(IN_SYNC));
    let [away, damaged] = [others[0], others[1]].map(|n| harness.process(n).copy());
    harness.leaves_the_set(away);
    harness.tells_of(IN_SYNC, primary, false, Epoch(1), 0);
    harness.tells_of(IN_SYNC, damaged.node.0, true, Epoch(1), 0);
    harness.leaves_the_set(damaged);
    let alive = [primary, damaged.node.0];
    harness.pass(4_500, &alive);
    let row = harness.entry(IN_SYNC);
    assert!(
        row.eligible.contains(&damaged) && row.joining.is_empty(),
        "it may have been silent for a moment, and enters again: {row:?}"
    );
    harness.pass(1_000, &alive);
    assert!(harness.entry(IN_SYNC).joining.contains(&damaged));
    assert_eq!(harness.entry(IN_SYNC).epoch, Epoch(1));
}

/// A primary follows its own epoch only once the start is committed, and nothing is committed before the damaged copy is replaced.
#[test]
fn a_damaged_copy_begins_anew_beside_a_primary_that_has_committed_nothing_yet() {
    let mut harness = LeaderHarness::with_in_sync();
    let (primary, others) = (harness.primary(IN_SYNC), harness.others(IN_SYNC));
    let [away, damaged] = [others[0], others[1]].map(|n| harness.process(n).copy());
    harness.leaves_the_set(away);
    harness.leaves_the_set(damaged);
    harness.register(primary);
    let alive = [primary, damaged.node.0];
    harness.pass(100, &alive);
    harness.seal(primary, IN_SYNC, LogPosition::new(1, 3));
    harness.pass(200, &alive);
    assert_eq!(harness.entry(IN_SYNC).epoch, Epoch(2));
    harness.tells_of(IN_SYNC, damaged.node.0, true, Epoch(2), 0);
    let joins_after = |harness: &mut LeaderHarness, last: LogPosition| {
        let mut request = harness.heartbeat(primary);
        request.reports = vec![CopyReport {
            shard: IN_SYNC,
            present: true,
            last,
            promised: last.epoch,
            followed: Epoch::ZERO,
            orphans: 0,
            damaged: false,
            transfer_batches: 0,
        }];
        harness.send(request);
        harness.pass(6_000, &alive);
        harness.entry(IN_SYNC).joining.contains(&damaged)
    };
    assert!(
        !joins_after(&mut harness, LogPosition::new(1, 3)),
        "it has not begun its epoch"
    );
    assert!(joins_after(&mut harness, LogPosition::new(2, 4)));
}

/// The set needed it for long, so it offers itself at once when the primary restarts. What it has beyond that one was never acknowledged.
#[test]
fn a_sound_copy_is_promoted_before_a_damaged_one() {
    for (damaged, version) in [(0, 5), (1, 5), (0, 6)] {
        let mut harness = LeaderHarness::with_in_sync();
        let (primary, others) = (harness.primary(IN_SYNC), harness.others(IN_SYNC));
        let (damaged, away) = (others[damaged], others[1 - damaged]);
        harness.leaves_the_set(harness.process(away).copy());
        harness.tells_of(IN_SYNC, primary, false, Epoch(1), 0);
        harness.tells_of(IN_SYNC, damaged, true, Epoch(1), 0);
        harness.pass(6_000, &[primary, damaged]);
        harness.register(primary);
        harness.pass(100, &[primary, damaged]);
        harness.seal(damaged, IN_SYNC, LogPosition::new(1, version));
        harness.seal(primary, IN_SYNC, LogPosition::new(1, 5));
        assert_eq!(harness.entry(IN_SYNC).epoch, Epoch(2));
        assert_eq!(harness.primary(IN_SYNC), primary, "beside 1.{version}");
    }
}

/// The damaged copy stays a secondary while it has orphans, and its node may be the one with the fewest primaries.
#[test]
fn a_node_that_is_drained_hands_over_to_the_sound_copy() {
    for damaged in [0, 1] {
        let mut harness = LeaderHarness::new();
        let (primary, others) = (harness.primary(S1), harness.others(S1));
        let (damaged, sound) = (others[damaged], others[1 - damaged]);
        harness.tells(primary, false, Epoch(1), 0);
        harness.tells(damaged, true, Epoch(1), 3);
        let (node, drain) = (NodeId(primary), true);
        harness.apply(Command::DrainNode { node, drain });
        let mut actions = harness.step(Input::TablesChanged);
        actions.extend(harness.pass(500, &[1, 2, 3]));
        let asked = handed_over(&actions).into_iter().find(|it| it.shard == S1);
        assert_eq!(asked.map(|it| it.target.node), Some(NodeId(sound)));
    }
}
