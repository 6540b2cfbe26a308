//! Tests flow control: replicas catch up over ordered connections with low bandwidth or high latency.

use crate::replicas::process::{Process, SHARD, assignment, in_sync_set, process, put, settings};
use std::collections::VecDeque;
use understudy_proto::{NodeId, ReplicaId, ShardId};
use understudy_protocol::control::message::AssignmentRequest;
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::replicas::Notice;
use understudy_protocol::request::Op;
use understudy_protocol::shard::effect::Input;

use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::{Settings, Steps};
use understudy_protocol::store::{DiskSpace, SnapshotProgress, Stored};
use understudy_protocol::time::{Duration, Instant};

const SHARDS: u64 = 8;
const RECORDS: u64 = 300;
const VALUE: usize = 1_000;
/// The size limit of one message with records, in bytes.
const STEP: usize = 4 * VALUE;
/// The limit of catch-up bytes in flight, which all shards share.
const SHARED: u64 = 128 * VALUE as u64;

/// One direction of the connection.
struct Link {
    from: NodeId,
    to: NodeId,
    delay: Duration,
    bytes_per_second: u64,
    /// The messages in flight, each with its arrival time.
    messages: VecDeque<(Instant, ShardId, Message)>,
    busy_until: Instant,
    bytes_sent: u64,
    objects_sent: usize,
    loses_chunks: bool,
    max_in_flight: u64,
    /// The replica runs an earlier release, which ignores `held_back_after` in a replication heartbeat (pulse).
    earlier_release: bool,
}

fn bytes_of(message: &Message) -> u64 {
    match message {
        Message::Records(sent) => sent.records.iter().map(SentRecord::size).sum::<usize>() as u64,
        _ => 0,
    }
}

impl Link {
    fn new(from: NodeId, to: NodeId, delay: Duration, bytes_per_second: u64) -> Link {
        Link {
            from,
            to,
            delay,
            bytes_per_second,
            messages: VecDeque::new(),
            busy_until: Instant::ZERO,
            bytes_sent: 0,
            objects_sent: 0,
            loses_chunks: false,
            max_in_flight: 0,
            earlier_release: false,
        }
    }

    fn carry(&mut self, sender: &mut Process, receiver: &mut Process) {
        let (mine, others) = sender.outbox.drain(..).partition(|(to, ..)| *to == self.to);
        sender.outbox = others;
        for (_, shard, mut message) in mine {
            match &mut message {
                Message::Pulse(pulse) if self.earlier_release => pulse.held_back_after = None,
                Message::Subscribe(subscribe) if self.earlier_release => {
                    subscribe.knows_flow_control = false;
                }
                Message::CopyChunk(_) if self.loses_chunks => continue,
                Message::CopyChunk(chunk) => self.objects_sent += chunk.objects.len(),
                _ => {}
            }
            let bytes = bytes_of(&message);
            let send_time = Duration::from_millis(1_000).scale(bytes, self.bytes_per_second);
            self.busy_until = self.busy_until.max(sender.now) + send_time;
            self.bytes_sent += bytes;
            self.messages
                .push_back((self.busy_until + self.delay, shard, message));
        }
        let in_flight = self.messages.iter().map(|(.., message)| bytes_of(message));
        self.max_in_flight = self.max_in_flight.max(in_flight.sum());
        let (from, now) = (self.from, sender.now);
        let arrived = self.messages.partition_point(|(at, ..)| *at <= now);
        for (_, shard, message) in self.messages.drain(..arrived) {
            receiver.step_of(shard, Input::Message { from, message });
        }
    }
}

/// A primary on node 1, and other nodes with the links to them and back.
struct Nodes {
    primary: Process,
    others: Vec<(Process, Link, Link)>,
    sequence: u64,
}

const FAST: u64 = 100_000_000;
const LARGE: usize = 10_000;

fn replica_of(other: usize) -> ReplicaId {
    process(other as u64 + 2, 1).copy()
}

impl Nodes {
    fn new(others: usize, steps: Steps, round_trip_ms: u64, bytes_per_second: u64) -> Nodes {
        let settings = Settings {
            log_bytes: 4 << 20,
            log_age: Duration::from_millis(3_600_000),
            delta_records_min: u64::MAX,
            buffers_records: true,
            steps,
            ..settings()
        };
        let (me, delay) = (process(1, 1), Duration::from_millis(round_trip_ms / 2));
        let other = |other: usize| {
            let id = process(other as u64 + 2, 1);
            (
                Process::with(id, settings.clone()),
                Link::new(me.node, id.node, delay, bytes_per_second),
                Link::new(id.node, me.node, delay, bytes_per_second),
            )
        };
        Nodes {
            primary: Process::with(me, settings.clone()),
            others: (0..others).map(other).collect(),
            sequence: 0,
        }
    }

    fn write(&mut self, shard: ShardId, times: u64, value: usize) {
        for _ in 0..times {
            self.sequence += 1;
            self.primary.write(shard, self.sequence, vec![put(value)]);
        }
    }

    /// Makes the primary the shard's only replica, and applies `writes` writes.
    fn fill(&mut self, shard: ShardId, writes: u64, value: usize) {
        self.primary
            .assign_of(shard, assignment(1, 1, process(1, 1), &[]));
        self.write(shard, writes, value);
    }

    /// Starts the next epoch with a secondary and an optional joining replica, given as indexes into `others`.
    fn place(&mut self, shard: ShardId, secondary: usize, joining: Option<usize>) {
        let mut assignment = assignment(2, 2, process(1, 1), &[replica_of(secondary)]);
        assignment.joining.extend(joining.map(replica_of));
        self.primary.assign_of(shard, assignment.clone());
        for other in joining.into_iter().chain([secondary]) {
            self.others[other].0.assign_of(shard, assignment.clone());
        }
    }

    fn pass_ms(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.primary.pass_10_ms();
            for (other, there, back) in &mut self.others {
                other.pass_10_ms();
                there.carry(&mut self.primary, other);
                back.carry(other, &mut self.primary);
            }
        }
    }

    /// Returns the number of records that the first of the other nodes lacks.
    fn lag(&self) -> u64 {
        let end = |process: &Process| {
            process
                .copies
                .get(SHARD)
                .unwrap()
                .report()
                .durable
                .version
                .0
        };
        end(&self.primary) - end(&self.others[0].0)
    }

    fn ms_to_catch_up(&mut self) -> u64 {
        let mut ms = 0;
        while self.lag() > 0 {
            assert!(ms < 60_000, "the copy never catches up");
            self.pass_ms(10);
            ms += 10;
        }
        ms
    }
}

/// Sets up an empty node that has to fetch the logs of several shards, which only the primary's store has.
fn with_empty_node(round_trip_ms: u64, bytes_per_second: u64) -> Nodes {
    let steps = Steps {
        records_bytes: STEP,
        catch_up_bytes: SHARED,
        ..Steps::default()
    };
    let mut nodes = Nodes::new(1, steps, round_trip_ms, bytes_per_second);
    for shard in (1..=SHARDS).map(ShardId) {
        nodes.fill(shard, RECORDS, VALUE);
        nodes.place(shard, 0, None);
    }
    nodes
}

#[test]
fn records_are_sent_about_once_at_any_latency() {
    for (round_trip_ms, bytes_per_second) in [(0, 200_000), (40, 2_000_000), (500, 2_000_000)] {
        let mut nodes = with_empty_node(round_trip_ms, bytes_per_second);
        nodes.pass_ms(40_000);
        let log_bytes = |process: &Process| -> u64 {
            let logs = (1..=SHARDS).map(|shard| process.log_bytes(ShardId(shard)));
            logs.sum()
        };
        let (logs, (replica, there, _)) = (log_bytes(&nodes.primary), &nodes.others[0]);
        assert_eq!(log_bytes(replica), logs);
        assert!(
            there.bytes_sent <= logs + logs / 10,
            "{} bytes for logs of {logs}, with {round_trip_ms} ms at {bytes_per_second} B/s",
            there.bytes_sent
        );
    }
}

#[test]
fn shards_share_the_in_flight_limit_on_a_slow_link() {
    let in_flight = [200_000, 100_000, 50_000, 25_000].map(|bytes_per_second| {
        let mut nodes = with_empty_node(0, bytes_per_second);
        nodes.pass_ms(40_000);
        nodes.others[0].1.max_in_flight
    });
    // The last message of each shard exceeds the shard's share by less than a step plus a record.
    let max_bytes = SHARED + SHARDS * 2 * STEP as u64;
    let is_about_shared = |bytes: &u64| (SHARED / 2..=max_bytes).contains(bytes);
    assert!(in_flight.iter().all(is_about_shared), "{in_flight:?}");
}

#[test]
fn a_distant_replica_of_an_earlier_release_keeps_up_with_writes() {
    let lag = |round_trip_ms, earlier| {
        let mut nodes = Nodes::new(1, Steps::default(), round_trip_ms, FAST);
        let (_, there, back) = &mut nodes.others[0];
        (there.earlier_release, back.earlier_release) = (earlier, earlier);
        nodes.fill(SHARD, 0, LARGE);
        nodes.place(SHARD, 0, None);
        for _ in 0..250 {
            nodes.write(SHARD, 1, LARGE);
            nodes.pass_ms(40);
        }
        (
            round_trip_ms,
            earlier,
            nodes.lag(),
            nodes.others[0].1.bytes_sent,
        )
    };
    let lags = [
        lag(240, false),
        lag(140, true),
        lag(180, true),
        lag(240, true),
    ];
    // 25 records are written per second.
    assert!(lags.iter().all(|(_, _, lag, _)| *lag <= 25), "{lags:?}");
}

#[test]
fn replica_catches_up_at_normal_speed_after_disk_space_is_freed() {
    let [usual, after_short] =
        [DiskSpace::Enough, DiskSpace::Short { left: 20_000 }].map(|space| {
            let mut nodes = Nodes::new(1, Steps::default(), 60, FAST);
            nodes.fill(SHARD, 200, LARGE);
            nodes.others[0].0.store.disk_space = space;
            nodes.place(SHARD, 0, None);
            nodes.others[0].0.store.disk_space = DiskSpace::Enough;
            nodes.ms_to_catch_up()
        });
    assert!(after_short <= 4 * usual, "{after_short} ms, not {usual}");
}

#[test]
fn a_node_with_a_full_disk_does_not_slow_a_snapshot_to_another_node() {
    let [alone, beside] = [0, 128].map(|shards| {
        let mut nodes = Nodes::new(2, Steps::default(), 0, FAST);
        nodes.others[1].0.store.disk_space = DiskSpace::Short { left: 1_000 };
        nodes.fill(SHARD, 250, LARGE);
        for shard in (100..100 + shards).map(ShardId) {
            nodes.fill(shard, 1, VALUE);
            nodes.place(shard, 1, None);
        }
        // The log is trimmed. The snapshot includes the remaining log, because the secondary still lacks it.
        nodes.pass_ms(2_000);
        nodes.place(SHARD, 1, Some(0));
        let ms = nodes.ms_to_catch_up();
        let replica = nodes.others[0].0.copies.get(SHARD).unwrap();
        assert_eq!(replica.log_view().generation, 1, "it came by a full copy");
        ms
    });
    assert!(beside <= 4 * alone, "{beside} ms, not {alone}");
}

#[test]
fn a_secondary_may_lag_by_an_eighth_of_a_large_shard() {
    let is_demoted = |shard_bytes| {
        let mut nodes = Nodes::new(2, Steps::default(), 0, FAST);
        nodes.primary.store.replica_bytes = shard_bytes;
        nodes.fill(SHARD, 0, LARGE);
        nodes.place(SHARD, 0, None);
        nodes.pass_ms(2_000);
        nodes.others.clear();
        // A record has the old and the new value, so this is 20 MB of log.
        nodes.write(SHARD, 1_000, LARGE);
        nodes.pass_ms(5_000);
        nodes.primary.notices.iter().any(|notice| {
            matches!(
                notice,
                Notice::Request(AssignmentRequest::MarkJoining { .. })
            )
        })
    };
    assert_eq!([40 << 20, 400 << 20].map(is_demoted), [true, false]);
}

#[test]
fn the_log_is_kept_for_a_snapshot_that_pauses() {
    let keeps_log = |pause_ms| {
        let mut nodes = Nodes::new(1, Steps::default(), 200, FAST);
        nodes.primary.sends_beacons = true;
        nodes.others[0].0.sends_beacons = true;
        nodes.fill(SHARD, 0, LARGE);
        for number in 1..=600 {
            let (key, value) = (number.to_string().into(), vec![0; LARGE].into());
            nodes
                .primary
                .write(SHARD, number, vec![Op::Put { key, value }]);
        }
        nodes.sequence = 600;
        nodes.pass_ms(2_000);
        let mut row = assignment(2, 1, process(1, 1), &[]);
        row.joining.push(replica_of(0));
        nodes.primary.assign(row.clone());
        nodes.others[0].0.assign(row);
        let has_begun = (0..1_000).any(|_| {
            nodes.pass_ms(10);
            let mut messages = nodes.others[0].1.messages.iter();
            messages.any(|(.., it)| matches!(it, Message::CopyChunk(_)))
        });
        assert!(has_begun);
        nodes.pass_ms(250);
        let paused = nodes.others.pop().unwrap();
        nodes.write(SHARD, 2_000, LARGE);
        nodes.pass_ms(pause_ms);
        let keeps_log = nodes.primary.log_bytes(SHARD) > 2_000 * LARGE as u64;
        nodes.others.push(paused);
        nodes.ms_to_catch_up();
        keeps_log
    };
    assert_eq!([10_000, 40_000].map(keeps_log), [true, false]);
}

fn with_next_primary(in_sync: bool, has_all_chunks: bool, orphans_a_write: bool) -> Nodes {
    // The new primary's first trims precede the subscription.
    change_primary(in_sync, has_all_chunks, orphans_a_write, 2_200)
}

/// Changes the primary while a snapshot is in the given phase. The snapshot's target learns of the change after `delay_ms`.
fn change_primary(
    in_sync: bool,
    has_all_chunks: bool,
    orphans_a_write: bool,
    delay_ms: u64,
) -> Nodes {
    const OBJECTS: u64 = 600;
    let steps = Steps {
        chunk_bytes: 50 * LARGE,
        ..Steps::default()
    };
    let mut nodes = Nodes::new(2, steps, 20, FAST);
    let row = |revision, primary: u64, secondaries: &[ReplicaId]| {
        let mut row = assignment(revision, primary, process(primary, 1), secondaries);
        row.joining.extend((revision > 1).then(|| replica_of(0)));
        row.in_sync = in_sync.then(|| in_sync_set(&row));
        row
    };
    let put_all = |nodes: &mut Nodes, numbers: std::ops::Range<u64>| {
        for number in numbers {
            nodes.sequence += 1;
            let (key, value) = (format!("{number:03}").into(), vec![0; LARGE].into());
            nodes
                .primary
                .write(SHARD, nodes.sequence, vec![Op::Put { key, value }]);
            if number % 50 == 49 {
                nodes.pass_ms(50);
            }
        }
    };
    nodes.primary.sends_beacons = true;
    nodes
        .others
        .iter_mut()
        .for_each(|it| it.0.sends_beacons = true);
    nodes.primary.assign(row(1, 1, &[replica_of(1)]));
    nodes.others[1].0.assign(row(1, 1, &[replica_of(1)]));
    nodes.pass_ms(500);
    put_all(&mut nodes, 0..OBJECTS);
    nodes.pass_ms(3_000);
    nodes.primary.assign(row(2, 1, &[replica_of(1)]));
    nodes.others[0].0.assign(row(2, 1, &[replica_of(1)]));
    let pass_until = |nodes: &mut Nodes, has_reached: &dyn Fn(&SnapshotProgress) -> bool| {
        assert!((0..1_000).any(|_| {
            nodes.pass_ms(10);
            let staging = &nodes.others[0].0.copies.get(SHARD).unwrap().meta().staging;
            staging.as_ref().is_some_and(|it| has_reached(&it.progress))
        }));
    };
    let is_past = |key: &'static str| move |it: &SnapshotProgress| matches!(it, SnapshotProgress::Objects { after: Some(after) } if *after > key);
    pass_until(&mut nodes, &is_past("100"));
    // Only the snapshot now keeps these records in the log.
    let paused = nodes.others.remove(0);
    put_all(&mut nodes, 0..OBJECTS);
    nodes.pass_ms(1_500);
    let (next, ..) = std::mem::replace(&mut nodes.others[0], paused);
    if orphans_a_write {
        put_all(&mut nodes, 300..301);
    }
    match has_all_chunks {
        true => pass_until(&mut nodes, &|it| *it == SnapshotProgress::Records),
        false => pass_until(&mut nodes, &is_past("400")),
    }

    nodes.primary = next;
    nodes.primary.assign(row(3, 3, &[]));
    let (_, there, back) = &mut nodes.others[0];
    *there = Link::new(NodeId(3), NodeId(2), there.delay, FAST);
    *back = Link::new(NodeId(2), NodeId(3), back.delay, FAST);
    nodes.pass_ms(delay_ms);
    nodes.others[0].0.assign(row(3, 3, &[]));
    nodes
}

/// Completes the snapshot, and returns the number of objects that the new primary has sent.
fn objects_sent(mut nodes: Nodes) -> usize {
    nodes.ms_to_catch_up();
    let contents = |process: &Process| {
        let generation = process.copies.get(SHARD).unwrap().log_view().generation;
        let objects = process
            .store
            .objects_after(SHARD, generation, None, usize::MAX);
        let entries = process
            .store
            .dedup_after(SHARD, generation, None, usize::MAX);
        (objects.unwrap().items, entries.unwrap().items)
    };
    nodes.pass_ms(500);
    assert!(contents(&nodes.primary) == contents(&nodes.others[0].0));
    nodes.others[0].1.objects_sent
}

#[test]
fn a_snapshot_continues_from_a_new_primary_that_has_its_writes() {
    // In an `in_sync` shard, the lost write is uncommitted, and so in no chunk.
    for (in_sync, loses_a_write) in [(false, false), (true, false), (true, true)] {
        let sent =
            [false, true].map(|it| objects_sent(with_next_primary(in_sync, it, loses_a_write)));
        assert!(
            matches!(sent, [1..200, 0]),
            "{sent:?} with in_sync {in_sync}"
        );
    }
}

#[test]
fn a_snapshot_with_an_orphaned_write_starts_again() {
    for has_all_chunks in [false, true] {
        assert_eq!(
            objects_sent(with_next_primary(false, has_all_chunks, true)),
            600
        );
    }
}

#[test]
fn a_snapshot_continues_from_a_new_primary_that_is_busy_with_other_snapshots() {
    let mut nodes = with_next_primary(false, false, false);
    nodes.primary.is_copy_rate_reached = true;
    nodes.pass_ms(10_000);
    nodes.primary.is_copy_rate_reached = false;
    assert!(objects_sent(nodes) < 200);
}

#[test]
fn a_snapshot_that_the_new_primary_does_not_confirm_starts_again() {
    let mut nodes = with_next_primary(false, false, false);
    nodes.others[0].1.loses_chunks = true;
    nodes.pass_ms(10_000);
    nodes.others[0].1.loses_chunks = false;
    assert_eq!(objects_sent(nodes), 600);
}

#[test]
fn a_new_primary_on_a_nearly_full_disk_does_not_wait_for_a_snapshot_to_resume() {
    let is_trimmed = [DiskSpace::Enough, DiskSpace::Short { left: 20_000 }].map(|space| {
        let mut nodes = change_primary(false, false, false, 1_500);
        nodes.others.clear();
        let base = |nodes: &Nodes| nodes.primary.copies.get(SHARD).unwrap().meta().live.base;
        let before = base(&nodes);
        nodes.primary.store.disk_space = space;
        nodes.pass_ms(1_000);
        base(&nodes) > before
    });
    assert_eq!(is_trimmed, [false, true]);
}
