//! An empty node catches up on many shards, over one ordered connection that is slower than the primary.

use crate::process::{Process, process, put, row, settings};
use std::collections::VecDeque;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::record::sent::SentRecord;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::{Settings, Steps};
use understudy_protocol::time::{Duration, Instant};

const SHARDS: u64 = 8;
const RECORDS: u64 = 300;
const VALUE: usize = 1_000;
const STEP: usize = 4 * VALUE;
const SHARED: u64 = 128 * VALUE as u64;

/// One direction of the connection.
struct Link {
    from: NodeId,
    delay: Duration,
    bytes_per_second: u64,
    /// Each with the time at which it arrives.
    messages: VecDeque<(Instant, ShardId, Message)>,
    busy_until: Instant,
    carried: u64,
    most_under_way: u64,
}

fn bytes_of(message: &Message) -> u64 {
    match message {
        Message::Records(sent) => sent.records.iter().map(SentRecord::size).sum::<usize>() as u64,
        _ => 0,
    }
}

impl Link {
    fn new(from: NodeId, delay: Duration, bytes_per_second: u64) -> Link {
        Link {
            from,
            delay,
            bytes_per_second,
            messages: VecDeque::new(),
            busy_until: Instant::ZERO,
            carried: 0,
            most_under_way: 0,
        }
    }

    fn carry(&mut self, sender: &mut Process, receiver: &mut Process) {
        for (shard, message) in sender.outbox.drain(..) {
            let bytes = bytes_of(&message);
            let takes = Duration::from_millis(1_000).scale(bytes, self.bytes_per_second);
            self.busy_until = self.busy_until.max(sender.now) + takes;
            self.carried += bytes;
            self.messages
                .push_back((self.busy_until + self.delay, shard, message));
        }
        let under_way = self.messages.iter().map(|(.., message)| bytes_of(message));
        self.most_under_way = self.most_under_way.max(under_way.sum());
        let (from, now) = (self.from, sender.now);
        while let Some((_, shard, message)) = self.messages.pop_front_if(|(at, ..)| *at <= now) {
            receiver.step_of(shard, Input::Message { from, message });
        }
    }
}

/// The way to the copy once that has everything, and the bytes of the logs.
fn catch_up(delay: Duration, bytes_per_second: u64) -> (Link, u64) {
    let settings = Settings {
        log_bytes: u64::MAX / 8,
        log_age: Duration::from_millis(3_600_000),
        delta_records_min: u64::MAX,
        steps: Steps {
            records_bytes: STEP,
            catch_up_bytes: SHARED,
            ..Steps::default()
        },
        ..settings()
    };
    let (me, other) = (process(1, 1), process(2, 1));
    let mut primary = Process::with(me, settings.clone());
    let mut copy = Process::with(other, settings);
    let shards = || (1..=SHARDS).map(ShardId);
    let mut logs = 0;
    for shard in shards() {
        // What an earlier epoch wrote is only in the store.
        primary.assign_of(shard, row(1, 1, me, &[]));
        (1..=RECORDS).for_each(|sequence| primary.write(shard, sequence, vec![put(VALUE)]));
        primary.assign_of(shard, row(2, 2, me, &[other.copy()]));
        copy.assign_of(shard, row(2, 2, me, &[other.copy()]));
        logs += primary.log_bytes(shard);
    }
    let mut there = Link::new(me.node, delay, bytes_per_second);
    let mut back = Link::new(other.node, delay, bytes_per_second);
    let end = |of: &Process, shard| of.copies.get(shard).unwrap().report().durable;
    let give_up_at = primary.now + Duration::from_millis(120_000);
    while shards().any(|shard| end(&copy, shard) != end(&primary, shard)) {
        assert!(primary.now < give_up_at, "the copy never catches up");
        primary.pass_10_ms();
        copy.pass_10_ms();
        there.carry(&mut primary, &mut copy);
        back.carry(&mut copy, &mut primary);
    }
    (there, logs)
}

#[test]
fn records_are_sent_about_once_however_long_they_are_on_their_way() {
    for (delay_ms, bytes_per_second) in [(0, 200_000), (20, 2_000_000), (250, 2_000_000)] {
        let (link, logs) = catch_up(Duration::from_millis(delay_ms), bytes_per_second);
        assert!(
            link.carried <= logs + logs / 10,
            "{} bytes for logs of {logs}, with {delay_ms} ms at {bytes_per_second} B/s",
            link.carried
        );
    }
}

#[test]
fn all_shards_together_have_about_as_much_under_way_as_one_may() {
    let (link, _) = catch_up(Duration::ZERO, 200_000);
    // The last message of each shard passes its share by less than a step and a record.
    let most = SHARED + SHARDS * 2 * STEP as u64;
    assert!(
        (SHARED / 2..=most).contains(&link.most_under_way),
        "{} bytes",
        link.most_under_way
    );
}
