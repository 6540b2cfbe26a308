//! The state that all parts of the simulation share: the event queue and clock (in microseconds), the network, the
//! trace and the invariant checks.

use super::event::{Event, Packet, Wake};
use super::faults::{Moment, Trigger};
use super::growth::GrowthCounts;
use super::network::{Endpoint, Network};
use super::releases::Releases;
use super::seed_report::Statistics;
use super::trace::Trace;
use super::transactions::Transactions;
use super::world::World;
use crate::rng::SeededRng;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use understudy_forecast::queue::Queue;
use understudy_proto::{LogPosition, NodeId, ReplicaId, RequestId, ShardId};
use understudy_protocol::assignment::Children;
use understudy_protocol::invariants::{Checked, Invariants, Parent, Violation};
use understudy_protocol::policy::{ConflictPolicy, ReplicationFormat};
use understudy_protocol::record::conflict::{
    Conflict, ConflictRef, is_reserved, parse_conflict_key,
};
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::shard::message::Records;
use understudy_protocol::store::{Batch, StoreChange};
use understudy_protocol::transaction::Layout;

/// The offset that keeps managers' ids apart from nodes' ids.
const FIRST_MANAGER: u64 = 1_000;

#[derive(Debug)]
pub struct Env {
    pub seed: u64,
    pub world: World,
    queue: Queue<Event>,
    pub network: Network,
    pub trace: Trace,
    pub invariants: Invariants,
    /// True if a leader set the cluster time by wall clocks during the current event.
    pub clock_was_set: bool,
    /// The first violation found.
    pub violation: Option<Violation>,
    /// The host index of each node id.
    pub hosts: BTreeMap<NodeId, usize>,
    /// The node and store ids that last registered on each host.
    pub registered: BTreeMap<usize, ReplicaId>,
    /// The triggers of follow-up faults that occurred during the current event.
    pub triggers: Vec<Trigger>,
    /// The last time in the fault phase at which an acknowledged write came close to being lost.
    pub near_miss_us: Option<u64>,
    /// The factor by which the tick interval of every process is stretched.
    pub tick_factor: u64,
    /// The nodes and shards that refused a write for lack of a lease during the current event.
    pub refused: Vec<(usize, ShardId)>,
    /// The counts so far, except those that `invariants` keeps.
    pub statistics: Statistics,
    /// Each shard's policy for orphans.
    pub policies: BTreeMap<ShardId, ConflictPolicy>,
    /// Each shard's replication format.
    pub replication_formats: BTreeMap<ShardId, ReplicationFormat>,
    /// Conflicts written to some disk, the newest last. Clients resolve them as an operator would.
    pub conflicts: VecDeque<KnownConflict>,
    /// Set in worlds in which members report the feature level of their release.
    pub releases: Option<Releases>,
    /// The shard that has subscribers.
    pub distribution: Option<ShardId>,
    /// The node whose calls go to the former managers (those from before a recovery) instead of the current ones.
    pub former_node: Option<usize>,
    /// The last request id given to a caller that has no client id of its own.
    pub gateway: Option<RequestId>,
    /// The random stream of the nodes' choices in worlds with transactions across shards.
    pub transaction_rng: SeededRng,
    /// The index of a shard that neither receives nor sends messages of transactions, except for its own `Prepare`.
    pub silent_shard: Option<u32>,
    /// The children of each shard that a growth has replaced.
    pub splits: BTreeMap<ShardId, Children>,
    /// The old shards and the new layout, if the current event has switched a namespace.
    pub switched: Option<(Vec<Parent>, Layout)>,
    pub growths: GrowthCounts,
}

/// A conflict, with the last write position of each of its objects when the conflict was found.
#[derive(Clone, Debug)]
pub struct KnownConflict {
    pub shard: ShardId,
    pub reference: ConflictRef,
    pub objects: Vec<(Bytes, Option<LogPosition>)>,
}

const CONFLICTS_MAX: usize = 32;

impl Env {
    pub fn new(world: World, trace: Trace) -> Env {
        let seed = world.seed;
        let releases = Releases::of(&world);
        let mut invariants = Invariants::default();
        if let Some(transactions) = &world.transactions {
            invariants.set_transactions(transactions.layout);
        }
        Env {
            seed,
            world,
            queue: Queue::new(),
            network: Network::new(seed),
            trace,
            invariants,
            clock_was_set: false,
            violation: None,
            hosts: BTreeMap::new(),
            registered: BTreeMap::new(),
            triggers: Vec::new(),
            near_miss_us: None,
            tick_factor: 1,
            refused: Vec::new(),
            statistics: Statistics::default(),
            policies: BTreeMap::new(),
            replication_formats: BTreeMap::new(),
            conflicts: VecDeque::new(),
            releases,
            distribution: None,
            former_node: None,
            gateway: None,
            silent_shard: None,
            splits: BTreeMap::new(),
            switched: None,
            growths: GrowthCounts::default(),
            transaction_rng: Transactions::rng(seed),
        }
    }

    /// Remembers the conflicts that a batch writes.
    pub fn record_conflicts(&mut self, batch: &Batch) {
        for change in batch.expanded().iter() {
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
            let position = object.last.pair;
            let changes = conflict
                .request()
                .changes
                .iter()
                .zip(&conflict.last_writers);
            let user_keys = changes.filter(|(change, _)| !is_reserved(&change.key));
            let objects =
                user_keys.map(|(change, last)| (change.key.clone(), last.map(|l| l.pair)));
            self.conflicts.push_back(KnownConflict {
                shard: batch.shard,
                reference: ConflictRef {
                    request,
                    orphan: cut_off,
                    position,
                },
                objects: objects.collect(),
            });
            if self.conflicts.len() > CONFLICTS_MAX {
                self.conflicts.pop_front();
            }
        }
    }

    /// Counts the sent records by replication format.
    pub fn count_formats(&mut self, records: &Records) {
        for record in &records.records {
            match record {
                SentRecord::Record(_) => {}
                SentRecord::Operation(_) => self.statistics.operations += 1,
                SentRecord::WithObjects(..) => self.statistics.with_objects += 1,
            }
        }
    }

    pub fn now_us(&self) -> u64 {
        self.queue.now()
    }

    /// Returns how far the machine's wall clock is ahead of real time.
    pub fn wall_error_ms(&self, machine: Endpoint) -> i64 {
        let expiry = self.world.expiry.as_ref();
        expiry.map_or(0, |it| it.wall_error_ms(machine, self.now_us()))
    }

    /// Reads the machine's wall clock.
    pub fn wall_ms_of(&self, machine: Endpoint) -> u64 {
        wall_ms(self.now_us()).saturating_add_signed(self.wall_error_ms(machine))
    }

    pub fn after(&mut self, delay_us: u64, event: Event) {
        self.queue.after(delay_us, event);
    }

    pub fn wake_client(&mut self, delay_us: u64, client: usize, wake: Wake) {
        self.after(delay_us, Event::Client { client, wake });
    }

    /// Removes the next event and advances the clock to its time.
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
        // A client's call uses a connection, so it can be lost but never duplicated.
        let is_call = from.is_client() || to.is_client();
        if let Some(delay) = second.filter(|_| !is_call) {
            let packet = Box::new(packet.clone());
            self.after(delay, Event::Deliver { from, to, packet });
        }
        if let Some(delay) = first {
            let packet = Box::new(packet);
            self.after(delay, Event::Deliver { from, to, packet });
        }
    }

    /// Records a moment to which follow-up faults may react.
    pub fn trigger(&mut self, moment: Moment, shard: Option<ShardId>, node: Option<usize>) {
        if self.world.follow_ups.is_some() {
            self.triggers.push(Trigger {
                what: moment,
                shard,
                node,
            });
        }
    }

    /// Adds a line to the trace.
    pub fn note(&mut self, line: std::fmt::Arguments<'_>) {
        self.trace.line(self.queue.now(), line);
    }

    /// Records the first violation. The simulation stops after the current event.
    pub fn check(&mut self, checked: Checked) {
        if let Err(violation) = checked {
            self.note(format_args!("VIOLATION {violation}"));
            self.violation.get_or_insert(violation);
        }
    }

    /// Records a violation that the simulator itself has found.
    pub fn fail(&mut self, invariant: &'static str, what: String) {
        self.check(Err(Violation { invariant, what }));
    }

    /// Returns the replica id of the process that last registered on the host.
    pub fn replica_at(&self, host: usize) -> Option<ReplicaId> {
        self.registered.get(&host).copied()
    }

    /// Returns the index of the node's host.
    pub fn host_of(&self, node: NodeId) -> Option<usize> {
        self.hosts.get(&node).copied()
    }

    /// Returns the endpoint of the node or manager with this id in the tables.
    pub fn endpoint(&self, id: NodeId) -> Option<Endpoint> {
        match id.0.checked_sub(FIRST_MANAGER) {
            Some(manager) => Some(Endpoint::Manager(manager as usize)),
            None => self.host_of(id).map(Endpoint::Node),
        }
    }

    pub fn manager_id(manager: usize) -> NodeId {
        NodeId(FIRST_MANAGER + manager as u64)
    }
}

/// A machine's monotonic clock, with an arbitrary offset and a drift within the allowed limit. It keeps running while
/// the process is paused.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    pub offset_us: u64,
    /// The drift in parts per million. A positive value means that the clock is fast.
    pub drift_ppm: i64,
}

impl Clock {
    pub fn read(self, now_us: u64) -> understudy_protocol::time::Instant {
        let drift = (now_us as i64 * self.drift_ppm) / 1_000_000;
        understudy_protocol::time::Instant(self.offset_us + (now_us as i64 + drift) as u64)
    }
}

/// Returns the real time in milliseconds since 1970, starting at an arbitrary date.
pub fn wall_ms(now_us: u64) -> u64 {
    1_795_000_000_000 + now_us / 1_000
}
