//! A node's part in transactions across shards: it carries the messages between primaries, raises record times as a backup
//! does, and shows each new record in the trace.

use super::platform::{Leases, Platform, context};
use super::running::Running;
use crate::sim::event::{Event, Packet};
use crate::sim::network::Endpoint;
use crate::sim::simulation::START_US;
use bytes::Bytes;
use std::fmt;
use understudy_proto::{ShardId, Version};
use understudy_protocol::record::{Body, EncodedRecord, Record};
use understudy_protocol::request::Op;
use understudy_protocol::shard::effect::Clients;
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::{Batch, Stored};
use understudy_protocol::transaction::{self, is_transaction_key};

/// The chance in each tick that a backup raises a primary's record time, and the largest step.
const RAISE_PERMILLE: u32 = 4;
const RAISE_MS_MAX: u64 = 500;

fn is_fault_phase(platform: &Platform) -> bool {
    platform.env.now_us() < START_US + platform.env.world.faults_us
}

impl Running {
    pub fn spans_shards(&self, shard: ShardId, keys: &[Bytes]) -> bool {
        let layout = self.clients.layout(shard);
        layout.is_some_and(|layout| layout.spans_shards(keys.iter()))
    }

    /// Checks a message of `shard`, and sends it to the primary of `to` in this process's tables.
    pub fn send_to_shard(
        &mut self,
        shard: ShardId,
        to: ShardId,
        message: Message,
        platform: &mut Platform,
    ) {
        if let Message::Transaction(message) = &message {
            let (id, serving) = (self.id, self.served_as);
            platform.verify(|it| it.on_transaction_message(id, shard, serving, to, message));
        }
        self.route_to_shard(to, message, platform);
    }

    /// Sends a message of this node, or relays one.
    pub fn route_to_shard(&mut self, to: ShardId, mut message: Message, platform: &mut Platform) {
        let primary = self.rows.get(&to).and_then(|row| row.primary);
        let (Some(primary), Message::Transaction(sent)) = (primary, &mut message) else {
            return;
        };
        if let Some((silent, layout)) = platform.env.silent_shard.zip(self.clients.layout) {
            let is_prepare = matches!(sent.kind, transaction::Kind::Prepare(_));
            if to == layout.shard(silent) || (sent.from == silent && !is_prepare) {
                return;
            }
        }
        let nodes = || platform.env.hosts.keys().copied().collect();
        let next = sent.route.next_hop(self.id.node, primary.node, nodes);
        echo(to, &message, platform.env.endpoint(next), platform);
        self.links.send(next, to, message, platform);
    }

    /// Sometimes raises the record time of a primary, as the second pass of a backup does.
    pub fn raise_clocks(&mut self, platform: &mut Platform) {
        let Some(layout) = self.clients.layout.filter(|_| is_fault_phase(platform)) else {
            return;
        };
        for shard in (0..layout.shards).map(|index| layout.shard(index)) {
            let rng = &mut platform.env.transaction_rng;
            if !rng.permille(RAISE_PERMILLE) {
                continue;
            }
            let step_ms = rng.between(1, RAISE_MS_MAX);
            let leases = Leases(&self.control);
            let context = context(platform, &leases, &self.clients, &self.links);
            let Some(Ok((_, time_ms))) = self.copies.raise_clock(&context, shard, 0) else {
                continue;
            };
            let at_least_ms = time_ms + step_ms;
            if let Some(Ok((epoch, _))) = self.copies.raise_clock(&context, shard, at_least_ms) {
                let (env, id) = (&mut *platform.env, self.id);
                env.note(format_args!(
                    "{id} s{shard} RAISES its time to {at_least_ms}"
                ));
                env.invariants.on_clock_raised(shard, epoch, at_least_ms);
            }
        }
    }

    /// Traces the records of a batch that is about to be written, and tells the checks of unreadable predecessors.
    pub fn observe_records(&self, batch: &Batch, platform: &mut Platform) {
        let shard = batch.shard;
        if !self.clients.has_transactions(shard) {
            return;
        }
        let epoch = self.copies.get(shard).and_then(|it| it.primary_epoch());
        for (generation, record) in batch.changes.iter().filter_map(|it| it.appended()) {
            let version = Version(record.position.version.0 - 1);
            let stored = platform.disk.store.record(shard, generation, version);
            let previous = Record::decode(&record.bytes).ok().map(|it| it.0.previous);
            let is_stored = stored.ok().flatten().map(|it| it.position) == previous;
            if !is_stored || self.damage.read_error(shard).is_some() {
                let invariants = &mut platform.env.invariants;
                invariants.on_previous_unreadable(shard, record.position);
            }
            if epoch == Some(record.position.epoch) {
                let (id, record) = (self.id, Described(record));
                platform.note(format_args!("{id} s{shard} LOGS {record}"));
            }
        }
    }
}

/// Sometimes delivers a message once more, late and despite partitions. Half of these go to any node, as from a sender with
/// old tables, so that replaced primaries get some.
fn echo(shard: ShardId, message: &Message, primary: Option<Endpoint>, platform: &mut Platform) {
    let world = platform.env.world.transactions;
    let Some(world) = world.filter(|_| is_fault_phase(platform)) else {
        return;
    };
    let (nodes, rng) = (
        platform.env.world.cluster.nodes,
        &mut platform.env.transaction_rng,
    );
    if !rng.permille(world.echo_permille) {
        return;
    }
    let any = Endpoint::Node(rng.index(nodes));
    let to = primary.filter(|_| rng.permille(500)).unwrap_or(any);
    let (from, delay_us) = (Endpoint::Node(platform.node), rng.below(world.echo_us_max));
    let message = message.clone();
    let packet = Box::new(Packet::Shard { shard, message });
    platform
        .env
        .after(delay_us, Event::Deliver { from, to, packet });
}

/// A record's line in the trace. It is decoded only if the trace is recorded.
struct Described<'a>(&'a EncodedRecord);

impl fmt::Display for Described<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ok((record, _)) = Record::decode(&self.0.bytes) else {
            return write!(f, "{}, which is malformed", self.0.position);
        };
        write!(f, "{} time {} ", record.position, record.time_ms)?;
        let body = match &record.body {
            Body::Request(body) => body,
            Body::EpochStart => return write!(f, "epoch start"),
            Body::Expiry(_) => return write!(f, "expiry of outcomes"),
            Body::Conflict(body) => {
                let (id, about) = (body.id, body.conflict.orphan.position);
                return write!(f, "conflict of {id} about {about}");
            }
        };
        match body.finished_intent() {
            Some(intent) => write!(f, "finish of {intent} for {}", body.id)?,
            None if body.is_part() => write!(f, "decision of {}", body.id)?,
            None if record.is_internal() => write!(f, "internal")?,
            None => write!(f, "request {}", body.id)?,
        }
        for op in &body.ops {
            match op {
                Op::Put { key, value } if is_transaction_key(key) => write!(
                    f,
                    ", {key:?} = {:?}",
                    transaction::Stored::decode(value.clone())
                )?,
                op => write!(f, ", {op:?}")?,
            }
        }
        write!(f, ": {:?}", body.outcome)
    }
}
