//! Tests that the holds of backups keep the log within their limits, also across a failover and on a replica that catches up.

use super::log_budget::{MIB, Shard, retention};
use super::process::{Process, SHARD, assignment, in_sync_set, process};
use understudy_proto::limits::LOG_BYTES_MIN;
use understudy_protocol::assignment::InSyncSet;
use understudy_protocol::policy::{LOG_BYTES_DEFAULT, LogHold};
use understudy_protocol::store::DiskSpace;

/// The size of a log without a hold, with the distance between two trim points.
const TRIMMED: u64 = 2 * LOG_BYTES_MIN + 20_000;

impl Shard {
    /// Returns a shard with a hold of at most `bytes_max`, and the size of about 1 MiB of records that were logged since.
    fn held(bytes_max: u64) -> (Shard, u64) {
        let mut shard = Shard::new(retention(1, Some(LOG_BYTES_MIN)), LOG_BYTES_DEFAULT);
        shard.log(8);
        assert!(shard.has_at_most(TRIMMED));
        shard.hold_from_now(bytes_max);
        let [before, _] = shard.log_bytes();
        shard.log(8);
        let [after, _] = shard.log_bytes();
        (shard, after - before)
    }

    /// Logs about 128 KiB a second, which the secondary keeps up with.
    fn log(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.write(MIB / 8);
            self.run(1);
        }
        self.run(2);
    }

    fn hold_from_now(&mut self, bytes_max: u64) {
        let hold = LogHold {
            namespace: None,
            since_ms: self.replicas[0].wall_ms,
            bytes_max: Some(bytes_max),
        };
        for replica in &mut self.replicas {
            replica.clients.log_holds = vec![hold];
        }
    }

    /// Makes the second replica a joining one, and lets it catch up. Returns the size of its log.
    fn rejoin(&mut self, min_in_sync: Option<u32>) -> u64 {
        let mut row = assignment(2, 5, process(1, 1), &[]);
        row.joining.push(process(2, 1).copy());
        row.in_sync = min_in_sync.map(|min| InSyncSet {
            min,
            ..in_sync_set(&row)
        });
        for replica in &mut self.replicas {
            replica.assign(row.clone());
        }
        self.run(5);
        let end = |it: &Process| it.copies.get(SHARD).unwrap().report().durable;
        assert_eq!(end(&self.replicas[0]), end(&self.replicas[1]));
        self.log_bytes()[1]
    }

    /// Hands over to the second replica. Returns whether the new primary reports a lost hold.
    fn change_primary(&mut self) -> bool {
        for replica in &mut self.replicas {
            replica.assign(assignment(2, 5, process(2, 1), &[process(1, 1).copy()]));
        }
        self.run(30);
        let primary = self.replicas[1].copies.get(SHARD).unwrap();
        primary.held_log().has_lost_hold
    }

    fn has_at_most(&self, bytes: u64) -> bool {
        self.log_bytes().iter().all(|it| *it <= bytes)
    }

    fn has_at_least(&self, bytes: u64) -> bool {
        self.log_bytes().iter().all(|it| *it >= bytes)
    }
}

#[test]
fn a_hold_keeps_the_records_since_its_time_until_it_moves_or_ends() {
    let (mut shard, _) = Shard::held(64 * MIB);
    assert!(shard.has_at_least(MIB), "{:?}", shard.log_bytes());
    shard.hold_from_now(64 * MIB);
    shard.run(3);
    assert!(shard.has_at_most(TRIMMED));
    shard.log(8);
    assert!(shard.has_at_least(MIB));
    shard.replicas[0].clients.log_holds.clear();
    shard.run(3);
    assert!(shard.has_at_most(TRIMMED));
}

#[test]
fn a_new_primary_keeps_the_held_records() {
    let (mut shard, held) = Shard::held(64 * MIB);
    assert!(!shard.change_primary());
    assert!(shard.has_at_least(held.max(MIB)), "{:?}", shard.log_bytes());
    shard.hold_from_now(64 * MIB);
    shard.run(3);
    assert!(shard.has_at_most(TRIMMED), "{:?}", shard.log_bytes());
}

#[test]
fn a_hold_beyond_its_limit_keeps_nothing_until_the_next_backup() {
    let (mut shard, _) = Shard::held(4 * MIB);
    for _ in 0..8 {
        shard.log(4);
    }
    for _ in 0..4 {
        shard.log(4);
        assert!(shard.has_at_most(TRIMMED), "{:?}", shard.log_bytes());
    }
    shard.hold_from_now(4 * MIB);
    shard.log(8);
    assert!(shard.has_at_least(MIB));
}

#[test]
fn a_nearly_full_disk_of_any_replica_ends_the_hold() {
    for replica in 0..2 {
        let (mut shard, _) = Shard::held(64 * MIB);
        shard.replicas[replica].store.disk_space = DiskSpace::Tight;
        // A follower reports its free space in response to beacons.
        for process in &mut shard.replicas {
            process.sends_beacons = true;
        }
        shard.run(5);
        assert!(shard.has_at_most(TRIMMED), "{:?}", shard.log_bytes());
    }
}

#[test]
fn a_replica_that_was_away_receives_the_held_records_instead_of_a_delta() {
    for is_held in [true, false] {
        let mut shard = Shard::new(retention(1, None), LOG_BYTES_DEFAULT);
        if is_held {
            shard.hold_from_now(64 * MIB);
        }
        shard.write(MIB);
        shard.replicas[0].outbox.clear();
        let bytes = shard.rejoin(None);
        assert_eq!(bytes >= MIB, is_held, "{bytes}");
    }
}

#[test]
fn a_snapshot_has_the_held_records_unless_writes_wait_for_it() {
    for (min_in_sync, has_records) in [(None, true), (Some(1), true), (Some(2), false)] {
        let (mut shard, _) = Shard::held(64 * MIB);
        shard.replicas[1] = Process::new(process(2, 1));
        let bytes = shard.rejoin(min_in_sync);
        assert_eq!(bytes >= MIB, has_records, "{min_in_sync:?}: {bytes}");
    }
}

#[test]
fn a_new_primary_reports_a_hold_that_was_lost_earlier() {
    for (bytes_max, space) in [(4 * MIB, DiskSpace::Enough), (64 * MIB, DiskSpace::Tight)] {
        let (mut shard, _) = Shard::held(bytes_max);
        shard.run(30);
        shard.replicas[0].store.disk_space = space;
        shard.log(16);
        shard.replicas[0].store.disk_space = DiskSpace::Enough;
        assert!(shard.change_primary(), "{space:?}");
    }
}

#[test]
fn a_hold_is_not_lost_if_the_shard_was_idle_at_its_time() {
    for earlier_records in 60..100 {
        let mut shard = Shard::new(retention(1, Some(LOG_BYTES_MIN)), LOG_BYTES_DEFAULT);
        shard.write(4_000 * earlier_records);
        shard.run(2);
        shard.hold_from_now(64 * MIB);
        shard.run(31);
        shard.log(3);
        assert!(!shard.change_primary(), "{earlier_records}");
    }
}
