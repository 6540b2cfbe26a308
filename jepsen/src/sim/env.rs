//! What all parts of the world share: the queue of events with its time, in microseconds, the network, the trace and the checks.

use super::event::{Event, Packet};
use super::faults::{Happened, Moment};
use super::network::{Endpoint, Network};
use super::releases::Releases;
use super::sites::Sites;
use super::trace::Trace;
use super::world::World;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use understudy_forecast::queue::Queue;
use understudy_proto::{CopyId, LogPosition, NodeId, RequestId, ShardId};
use understudy_protocol::invariants::{Checked, Invariants, Violation};
use understudy_protocol::policy::{ConflictPolicy, ReplicationFormat};
use understudy_protocol::record::conflict::{Conflict, Shown, is_reserved, parse_conflict_key};
use understudy_protocol::record::sent::SentRecord;
use understudy_protocol::shard::message::Records;
use understudy_protocol::store::{Batch, StoreChange};

/// Managers' ids are apart from nodes' ids.
const FIRST_MANAGER: u64 = 1_000;

#[derive(Debug)]
pub struct Env {
    pub seed: u64,
    pub world: World,
    queue: Queue<Event>,
    pub network: Network,
    pub trace: Trace,
    pub invariants: Invariants,
    /// The first thing that was found wrong.
    pub violation: Option<Violation>,
    /// Copies that gave up because their data contradict the log, or a read failed.
    pub broken: u64,
    /// Which host bears which node id.
    pub hosts: BTreeMap<NodeId, usize>,
    pub registered: BTreeMap<usize, CopyId>,
    /// What happened in this event, for the faults that follow.
    pub happened: Vec<Happened>,
    /// When an acknowledged write last hung by a thread, while there were faults.
    pub near_miss_us: Option<u64>,
    /// Every process looks at its clock so many times more seldom.
    pub ticks: u64,
    /// Where writes were refused for want of a lease since the last look.
    pub refused: Vec<(usize, ShardId)>,
    /// Promotions that a person forced.
    pub forced: u64,
    /// Requests of which somebody heard that they never run.
    pub never: u64,
    /// Copies that were found the same as their primary, each page counted.
    pub compared: u64,
    /// What the namespaces want done with what failovers cut off.
    pub policies: BTreeMap<ShardId, ConflictPolicy>,
    /// In which format they send records to the copies.
    pub replication_formats: BTreeMap<ShardId, ReplicationFormat>,
    /// Records that were sent as operations, and with the objects that they left.
    pub operations: u64,
    pub with_objects: u64,
    /// Conflicts that were seen on some disk, the newest last: what a person may have been shown.
    pub shown: VecDeque<ShownConflict>,
    /// Where primaries follow their writers.
    pub sites: Option<Sites>,
    /// Where members tell what their versions know.
    pub releases: Option<Releases>,
    /// The shard that has subscribers.
    pub distribution: Option<ShardId>,
    /// The node that reaches the former managers in place of the others.
    pub asks_former: Option<usize>,
    /// The last id that was given to a caller who has none of his own.
    pub gateway: Option<RequestId>,
}

/// A conflict with the objects that it is about, as they were when it was found.
#[derive(Clone, Debug)]
pub struct ShownConflict {
    pub shard: ShardId,
    pub shown: Shown,
    pub objects: Vec<(Bytes, Option<LogPosition>)>,
}

const SHOWN_MAX: usize = 32;

impl Env {
    pub fn new(world: World, trace: Trace) -> Env {
        let seed = world.seed;
        Env {
            seed,
            world,
            queue: Queue::new(),
            network: Network::new(seed),
            trace,
            invariants: Invariants::default(),
            violation: None,
            broken: 0,
            hosts: BTreeMap::new(),
            registered: BTreeMap::new(),
            happened: Vec::new(),
            near_miss_us: None,
            ticks: 1,
            refused: Vec::new(),
            forced: 0,
            never: 0,
            compared: 0,
            policies: BTreeMap::new(),
            replication_formats: BTreeMap::new(),
            operations: 0,
            with_objects: 0,
            shown: VecDeque::new(),
            sites: Sites::draw(seed),
            releases: Releases::draw(seed),
            distribution: None,
            asks_former: None,
            gateway: None,
        }
    }

    /// Notes the conflicts that a batch puts.
    pub fn note_conflicts(&mut self, batch: &Batch) {
        for change in &batch.changes {
            let StoreChange::PutObject {
                key,
                object: Some(object),
                ..
            } = change
            else {
                continue;
            };
            let Some((request, cut_off)) = parse_conflict_key(key) else {
                continue;
            };
            let Ok(conflict) = Conflict::of_object(object) else {
                continue;
            };
            let pair = object.last.pair;
            let changes = conflict.request().changes.iter().zip(&conflict.stands);
            let named = changes.filter(|(change, _)| !is_reserved(&change.key));
            let objects = named.map(|(change, last)| (change.key.clone(), last.map(|l| l.pair)));
            self.shown.push_back(ShownConflict {
                shard: batch.shard,
                shown: Shown {
                    request,
                    cut_off,
                    pair,
                },
                objects: objects.collect(),
            });
            if self.shown.len() > SHOWN_MAX {
                self.shown.pop_front();
            }
        }
    }

    /// Counts the forms in which records go.
    pub fn count_formats(&mut self, records: &Records) {
        for record in &records.records {
            match record {
                SentRecord::Record(_) => {}
                SentRecord::Operation(_) => self.operations += 1,
                SentRecord::WithObjects(..) => self.with_objects += 1,
            }
        }
    }

    pub fn now_us(&self) -> u64 {
        self.queue.now()
    }

    pub fn after(&mut self, delay_us: u64, event: Event) {
        self.queue.after(delay_us, event);
    }

    /// The next event; the time moves to it.
    pub fn pop(&mut self) -> Option<Event> {
        let event = self.queue.pop();
        self.invariants.set_time(self.queue.now());
        event
    }

    pub fn send(&mut self, from: Endpoint, to: Endpoint, packet: Packet) {
        let [first, second] = self.network.send(from, to);
        if first.is_none() {
            self.note(format_args!("{from} -> {to} LOST {}", packet.brief()));
        }
        // A call of a client goes over a connection: it is lost with it, and never made twice.
        let call = from.is_client() || to.is_client();
        if let Some(delay) = second.filter(|_| !call) {
            let packet = Box::new(packet.clone());
            self.after(delay, Event::Deliver { from, to, packet });
        }
        if let Some(delay) = first {
            let packet = Box::new(packet);
            self.after(delay, Event::Deliver { from, to, packet });
        }
    }

    pub fn happens(&mut self, what: Moment, shard: Option<ShardId>, node: Option<usize>) {
        if self.world.follow_ups.is_some() {
            self.happened.push(Happened { what, shard, node });
        }
    }

    pub fn note(&mut self, line: std::fmt::Arguments<'_>) {
        self.trace.line(self.queue.now(), line);
    }

    /// Keeps the first violation; the world stops after the event.
    pub fn check(&mut self, checked: Checked) {
        if let Err(violation) = checked {
            self.note(format_args!("VIOLATION {violation}"));
            self.violation.get_or_insert(violation);
        }
    }

    /// The copy id of the process that registered last at the host.
    pub fn copy_at(&self, host: usize) -> Option<CopyId> {
        self.registered.get(&host).copied()
    }

    /// The endpoint of a server by the id that the tables know it by.
    pub fn endpoint(&self, id: NodeId) -> Option<Endpoint> {
        match id.0.checked_sub(FIRST_MANAGER) {
            Some(manager) => Some(Endpoint::Manager(manager as usize)),
            None => self.hosts.get(&id).map(|host| Endpoint::Node(*host)),
        }
    }

    pub fn manager_id(manager: usize) -> NodeId {
        NodeId(FIRST_MANAGER + manager as u64)
    }
}

/// A machine's clock: it starts anywhere and drifts within the allowance. It runs while the process does not.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    pub offset_us: u64,
    /// Millionths that it is too fast (or, below zero, too slow).
    pub drift_ppm: i64,
}

impl Clock {
    pub fn read(self, now_us: u64) -> understudy_protocol::time::Instant {
        let drift = (now_us as i64 * self.drift_ppm) / 1_000_000;
        understudy_protocol::time::Instant(self.offset_us + (now_us as i64 + drift) as u64)
    }
}

/// The world's wall clock in milliseconds since 1970; the start is any day.
pub fn wall_ms(now_us: u64) -> u64 {
    1_795_000_000_000 + now_us / 1_000
}
