//! Tests catch-ups and large records on a link with limited bandwidth. The tests use the real send queue and window, in
//! simulated time.
//!
//! To see the measurements: `cargo test -p understudy-protocol --test protocol slow_links -- --nocapture`.

use crate::replicas::process::{Process, assignment, process, settings};
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::control::message::AssignmentRequest;
use understudy_protocol::replicas::Notice;
use understudy_protocol::request::Op;
use understudy_protocol::shard::Settings;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::DiskSpace;
use understudy_protocol::testing::LimitedLink;
use understudy_protocol::time::{Duration, Instant};

/// An in_sync shard that needs both nodes.
const LIVE: ShardId = ShardId(100);
const MBIT: u64 = 125_000;
const SHARDS: u64 = 8;
const SHARD_BYTES: usize = 2_000_000;

/// The mechanism by which a replica catches up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Method {
    Records,
    Delta,
    Snapshot,
}

/// Node 1 has all primaries, and node 2 is behind the link.
struct TwoNodes {
    primary: Process,
    copy: Process,
    sequence: u64,
    /// The number of catch-up messages that arrived, indexed by `Method`.
    arrived: [usize; 3],
    /// The number of upcoming chunks that the link drops.
    chunks_to_lose: usize,
    /// The replica's process is frozen, or its disk hangs: bytes arrive, but nothing is acknowledged.
    replica_hangs: bool,
}

struct Measured {
    took: Duration,
    /// Bytes sent on the link, as a percentage of the bytes of the values.
    sent_percent: u64,
    /// The latency of the slowest live write, excluding its own transfer time and the round trip.
    max_wait: Duration,
}

impl TwoNodes {
    fn new(mbit: u64, round_trip_ms: u64, method: Method) -> TwoNodes {
        let settings = Settings {
            log_bytes: if method == Method::Snapshot {
                1
            } else {
                64 << 20
            },
            log_age: Duration::from_millis(3_600_000),
            delta_records_min: if method == Method::Delta { 2 } else { u64::MAX },
            delta_scans_max: SHARDS as usize,
            buffers_records: true,
            ..settings()
        };
        let [primary, replica] = [1, 2].map(|node| {
            let mut process = Process::with(process(node, 1), settings.clone());
            let delay = Duration::from_millis(round_trip_ms).scale(1, 2);
            process.link = Some(LimitedLink::new(mbit * MBIT, delay));
            process
        });
        let mut nodes = TwoNodes {
            primary,
            copy: replica,
            sequence: 0,
            arrived: [0; 3],
            chunks_to_lose: 0,
            replica_hangs: false,
        };
        let (me, other) = (process(1, 1), process(2, 1).copy());
        let in_sync = Some(InSyncSet {
            members: [me.copy(), other].into(),
            eligible: Default::default(),
            min: 2,
        });
        let secondary = assignment(1, 1, me, &[other]);
        nodes.assign(
            LIVE,
            Assignment {
                in_sync,
                ..secondary
            },
        );
        nodes.pass_ms(3_000);
        nodes.primary.notices.clear();
        nodes
    }

    fn assign(&mut self, shard: ShardId, assignment: Assignment) {
        self.primary.assign_of(shard, assignment.clone());
        self.copy.assign_of(shard, assignment);
    }

    fn link(&mut self) -> &mut LimitedLink {
        self.primary.link.as_mut().unwrap()
    }

    /// Submits one request that puts `values` objects of `bytes` bytes each.
    fn write(&mut self, shard: ShardId, first_key: usize, values: usize, bytes: usize) {
        let put = |key: usize| Op::Put {
            key: key.to_string().into(),
            value: vec![self.sequence as u8; bytes].into(),
        };
        let ops = (first_key..first_key + values).map(put).collect();
        self.sequence += 1;
        self.primary.write(shard, self.sequence, ops);
    }

    fn pass_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.primary.pass(Duration::from_millis(1));
            self.copy.pass(Duration::from_millis(1));
            let now = self.primary.now;
            for (shard, message) in self.link().advance(now) {
                if self.arrives(shard, &message) {
                    let from = NodeId(1);
                    self.copy.step_of(shard, Input::Message { from, message });
                }
            }
            for (shard, message) in self.copy.link.as_mut().unwrap().advance(now) {
                let from = NodeId(2);
                self.primary
                    .step_of(shard, Input::Message { from, message });
            }
        }
    }

    fn arrives(&mut self, shard: ShardId, message: &Message) -> bool {
        let method = match message {
            Message::Records(_) if shard != LIVE => Method::Records,
            Message::Delta(_) => Method::Delta,
            Message::CopyChunk(_) => Method::Snapshot,
            _ => return !self.replica_hangs,
        };
        let is_lost = method != Method::Records && self.chunks_to_lose > 0;
        self.chunks_to_lose -= usize::from(is_lost);
        self.arrived[method as usize] += 1;
        !is_lost
    }

    fn is_committed(&self) -> bool {
        let report = self.primary.copies.get(LIVE).unwrap().report();
        report.committed == report.position
    }

    fn has_caught_up(&self) -> bool {
        let end =
            |process: &Process, shard| process.copies.get(ShardId(shard)).unwrap().report().durable;
        (1..=SHARDS).all(|shard| end(&self.copy, shard) == end(&self.primary, shard))
    }

    fn requested_drop(&self) -> bool {
        let drops = |notice: &Notice| {
            matches!(
                notice,
                Notice::Request(AssignmentRequest::DropInSync { .. })
            )
        };
        self.primary.notices.iter().any(drops)
    }

    /// Fills lazy shards with values of `value_bytes`, and lets node 2 join them while a client keeps writing to the
    /// `in_sync` shard.
    fn catch_up(&mut self, method: Method, value_bytes: usize, live_bytes: usize) -> Measured {
        let alone = assignment(1, 1, process(1, 1), &[]);
        for shard in (1..=SHARDS).map(ShardId) {
            self.primary.assign_of(shard, alone.clone());
            for _ in 0..if method == Method::Delta { 2 } else { 1 } {
                (0..SHARD_BYTES / value_bytes)
                    .for_each(|key| self.write(shard, key, 1, value_bytes));
            }
        }
        // Logs are trimmed.
        self.pass_ms(3_000);
        for shard in (1..=SHARDS).map(ShardId) {
            let mut assignment = assignment(2, 1, process(1, 1), &[]);
            assignment.joining.push(process(2, 1).copy());
            self.assign(shard, assignment);
        }
        let (began, before) = (self.primary.now, self.link().bytes_sent);
        let base_time = Duration(1_000_000).scale(live_bytes as u64, self.link().bytes_per_second);
        let base_time = base_time + self.link().delay.scale(2, 1);
        let (mut slowest, mut writes) = (Duration::ZERO, 0);
        while !self.has_caught_up() {
            writes += 1;
            let write_start = self.primary.now;
            self.write(LIVE, writes, 1, live_bytes);
            self.pass_until(began, TwoNodes::is_committed);
            slowest = slowest.max(self.primary.now.since(write_start));
            let next = self.primary.now + base_time.scale(2, 1).max(Duration::from_millis(20));
            self.pass_until(began, |it| it.primary.now >= next || it.has_caught_up());
        }
        assert!(
            self.arrived[method as usize] >= SHARDS as usize,
            "{method:?}: {:?}",
            self.arrived
        );
        let values = SHARDS * SHARD_BYTES as u64 + (writes * live_bytes) as u64;
        Measured {
            took: self.primary.now.since(began),
            sent_percent: (self.link().bytes_sent - before) * 100 / values,
            max_wait: slowest.saturating_sub(base_time),
        }
    }

    fn pass_until(&mut self, began: Instant, is_done: impl Fn(&TwoNodes) -> bool) {
        while !is_done(self) {
            assert!(
                self.primary.now.since(began).as_millis() < 120_000,
                "no progress"
            );
            self.pass_ms(1);
        }
    }
}

fn assert_targets(method: Method, value_bytes: usize, live_bytes: usize) {
    for (mbit, round_trip_ms) in [(8, 2), (40, 2), (100, 2), (8, 100), (100, 100)] {
        let mut nodes = TwoNodes::new(mbit, round_trip_ms, method);
        let measured = nodes.catch_up(method, value_bytes, live_bytes);
        assert!(!nodes.requested_drop());
        let (sent, waited) = (measured.sent_percent, measured.max_wait.as_millis());
        let line = format!(
            "{method:?}, values of {value_bytes} B, live writes of {live_bytes} B, {mbit} Mbit/s, round trip {round_trip_ms} ms: \
             {sent} % of the data sent in {} ms, a live write waited {waited} ms",
            measured.took.as_millis()
        );
        println!("{line}");
        assert!(sent <= 120 && waited <= 250, "{line}");
    }
}

#[test]
fn snapshots_are_sent_once_and_give_way_to_live_writes() {
    assert_targets(Method::Snapshot, 100_000, 100);
}

#[test]
fn deltas_are_sent_once_and_give_way_to_live_writes() {
    assert_targets(Method::Delta, 100_000, 100);
}

#[test]
fn old_records_are_sent_once_and_give_way_to_live_writes() {
    assert_targets(Method::Records, 100_000, 100);
}

#[test]
fn large_old_records_give_way_to_large_live_writes() {
    assert_targets(Method::Records, 1_000_000, 300_000);
}

#[test]
fn a_lost_chunk_is_sent_again() {
    for method in [Method::Snapshot, Method::Delta] {
        let [usual, lossy] = [0, 3].map(|lost| {
            let mut nodes = TwoNodes::new(100, 2, method);
            nodes.chunks_to_lose = lost;
            nodes.catch_up(method, 100_000, 100).took.as_millis()
        });
        assert!(
            lossy <= usual + 4_000,
            "{method:?}: {lossy} ms, not {usual}"
        );
    }
}

/// A new connection has to probe its window size first, which may cost a few round trips on a high-latency link.
#[test]
fn the_window_does_not_slow_fast_or_long_links() {
    for method in [Method::Records, Method::Snapshot] {
        for (mbit, round_trip_ms) in [(10_000, 0), (1_000, 20), (100, 200)] {
            let [with, without] = [true, false].map(|has_window| {
                let mut nodes = TwoNodes::new(mbit, round_trip_ms, method);
                if !has_window {
                    nodes.link().queue.disable_window();
                }
                nodes.catch_up(method, 100_000, 100).took.as_millis()
            });
            let line = format!(
                "{method:?}, {mbit} Mbit/s, round trip {round_trip_ms} ms: {with} ms, without a window {without} ms"
            );
            println!("{line}");
            assert!(with <= without + 3 * round_trip_ms + 20, "{line}");
        }
    }
}

#[test]
fn a_replica_stays_in_sync_while_a_large_record_arrives() {
    let mut nodes = TwoNodes::new(8, 2, Method::Records);
    let began = nodes.primary.now;
    nodes.write(LIVE, 0, 4, 1_000_000);
    nodes.pass_until(began, TwoNodes::is_committed);
    assert!(nodes.link().bytes_sent.abs_diff(4_000_000) < 100_000);
    assert!(!nodes.requested_drop());
}

#[test]
fn a_replica_that_acknowledges_nothing_leaves_the_set_although_bytes_arrive() {
    let mut nodes = TwoNodes::new(8, 2, Method::Records);
    nodes.replica_hangs = true;
    (0..60).for_each(|key| nodes.write(LIVE, key, 1, 100_000));
    nodes.pass_ms(1_500);
    assert!(nodes.requested_drop() && !nodes.link().is_idle());
}

#[test]
fn a_replica_leaves_the_set_when_its_link_stops_in_the_middle_of_a_record() {
    let mut nodes = TwoNodes::new(8, 2, Method::Records);
    nodes.write(LIVE, 0, 4, 1_000_000);
    nodes.pass_ms(2_000);
    assert!(!nodes.requested_drop());
    nodes.link().bytes_per_second = 1;
    nodes.pass_ms(1_500);
    assert!(nodes.requested_drop());
}

#[test]
fn a_replica_leaves_the_set_when_its_full_disk_refuses_the_same_record_again_and_again() {
    let mut nodes = TwoNodes::new(8, 2, Method::Records);
    nodes.copy.store.disk_space = DiskSpace::Short { left: 1_000_000 };
    nodes.write(LIVE, 0, 1, 1_000_000);
    nodes.pass_ms(5_000);
    assert!(nodes.requested_drop());
}
