//! Where nothing commits though enough copies are well, another one takes over.

use super::*;

const S3: ShardId = ShardId(3);

impl LeaderHarness {
    /// An in_sync shard whose primary asked to let both others go, as one does that reaches the managers and nobody else.
    fn with_an_isolated_primary() -> (LeaderHarness, u64) {
        let mut harness = LeaderHarness::new();
        harness.apply(Command::CreateNamespace {
            name: "kept".to_string(),
            shards: 1,
            settings: NamespaceSettings {
                mode: ReplicationMode::InSync,
                ..NamespaceSettings::default()
            },
        });
        harness.pass(100, &[1, 2, 3]);
        let primary = harness.primary(S3);
        for n in 1..=3 {
            harness.report(n, S3, Epoch(1), Epoch(1), 0);
        }
        harness.lose_members(primary);
        (harness, primary)
    }

    fn lose_members(&mut self, primary: u64) {
        for n in self.others(S3) {
            let (epoch, revision) = (self.entry(S3).epoch, self.entry(S3).revision);
            let copy = self.process(n).copy();
            let mut request = self.heartbeat(primary);
            request.asks = vec![Ask::DropInSync {
                shard: S3,
                epoch,
                revision,
                copy,
            }];
            self.send(request);
            self.step(Input::TablesChanged);
        }
        assert!(!self.entry(S3).commits());
    }

    fn tell_of_damage(&mut self, n: u64) {
        let mut request = self.heartbeat(n);
        request.reports = vec![CopyReport {
            shard: S3,
            present: true,
            last: LogPosition::ZERO,
            promised: Epoch(1),
            followed: Epoch(1),
            orphans: 0,
            damaged: true,
            transfer_batches: 0,
        }];
        self.send(request);
    }

    /// All promise; the old primary has what nobody acknowledged.
    fn all_promise(&mut self, primary: u64) {
        let old = self.entry(S3).epoch.0;
        for n in 1..=3 {
            let version = if n == primary { 9 } else { 5 };
            if self.entry(S3).begun.is_some() {
                self.seal(n, S3, LogPosition::new(old, version));
            }
        }
        self.pass(500, &[1, 2, 3]);
    }
}

#[test]
fn somebody_takes_over_from_a_primary_that_reaches_the_managers_and_no_copy() {
    let (mut harness, isolated) = LeaderHarness::with_an_isolated_primary();
    harness.pass(4_800, &[1, 2, 3]);
    assert_eq!(
        harness.entry(S3).begun,
        None,
        "it may come to terms with them by itself"
    );
    harness.pass(400, &[1, 2, 3]);
    harness.all_promise(isolated);
    let row = harness.entry(S3).clone();
    assert_eq!(row.epoch, Epoch(2));
    assert_ne!(row.primary, Some(harness.process(isolated)));
    assert!(!row.in_sync.contains(&harness.process(isolated).copy()));
}

#[test]
fn nobody_takes_over_where_that_would_not_help() {
    let (mut harness, isolated) = LeaderHarness::with_an_isolated_primary();
    let other = harness.others(S3)[0];
    harness.pass(10_000, &[isolated, other]);
    assert_eq!(
        harness.primary(S3),
        isolated,
        "two copies are needed, and one is away"
    );
    assert_eq!(harness.entry(S3).begun, None);
}

#[test]
fn somebody_takes_over_who_has_to_mend_the_third_copy_first() {
    let (mut harness, isolated) = LeaderHarness::with_an_isolated_primary();
    let (damaged, sound) = (harness.others(S3)[0], harness.others(S3)[1]);
    harness.tell_of_damage(damaged);
    harness.pass(5_200, &[1, 2, 3]);
    harness.all_promise(isolated);
    assert_eq!(harness.primary(S3), sound);
}

/// Two sound copies do not reach each other. Either would complete the third one, but each failover begins its full copy anew.
#[test]
fn who_take_turns_get_ever_more_time_for_a_full_copy() {
    let (mut harness, _) = LeaderHarness::with_an_isolated_primary();
    let damaged = harness.others(S3)[0];
    harness.tell_of_damage(damaged);
    for seconds in [5, 10, 20, 40, 80, 160] {
        let primary = harness.primary(S3);
        harness.pass(seconds * 1_000 + 200, &[1, 2, 3]);
        harness.all_promise(primary);
        assert_ne!(harness.primary(S3), primary, "after {seconds} s");
    }
    let joins = harness.process(damaged).copy();
    assert!(harness.entry(S3).joining.contains(&joins));
    harness.pass(170_000, &[1, 2, 3]);
    assert_eq!(harness.entry(S3).begun, None, "this turn is longer still");
}

#[test]
fn it_is_tried_ever_more_rarely() {
    let (mut harness, first) = LeaderHarness::with_an_isolated_primary();
    harness.pass(5_200, &[1, 2, 3]);
    harness.all_promise(first);
    let second = harness.primary(S3);
    assert!(!harness.entry(S3).commits(), "{:?}", harness.entry(S3));
    harness.pass(9_000, &[1, 2, 3]);
    assert_eq!(harness.entry(S3).begun, None);
    harness.pass(1_500, &[1, 2, 3]);
    assert!(harness.entry(S3).begun.is_some());
    harness.all_promise(second);
    assert_ne!(harness.primary(S3), second);
}
