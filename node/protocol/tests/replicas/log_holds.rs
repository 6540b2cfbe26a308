//! Tests that the holds of backups keep the log within their limits, also across a failover.

use super::log_budget::{MIB, Shard, retention};
use super::process::{assignment, process};
use understudy_proto::limits::LOG_BYTES_MIN;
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
    for replica in &mut shard.replicas {
        replica.assign(assignment(2, 5, process(2, 1), &[process(1, 1).copy()]));
    }
    shard.run(30);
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
