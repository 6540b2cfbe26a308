//! A registered process of a simulated node. Like the data threads of a real node, it feeds inputs to the replicas. It
//! also runs the node's side of heartbeats and leases. `step` executes the replicas' effects. Client calls are in
//! `calls` and `reads`, the managers' requests to replicas in `seals`, and changes of the tables in `tables`.

use super::calls::{Origin, PendingCall};
use super::damage::Damage;
use super::grants::WitnessGrants;
use super::leave::Shutdown;
use super::links::Links;
use super::platform::Platform;
use super::scrub::Scrubs;
use super::start_check::check_at_start;
use crate::sim::env::Env;
use crate::sim::event::Packet;
use crate::sim::network::Endpoint;
use crate::sim::setup::Cluster;
use std::collections::BTreeMap;
use understudy_proto::{Epoch, ProcessId, Revision, ShardId};
use understudy_protocol::control::message::HeartbeatResponse;
use understudy_protocol::control::{Arrival, HeartbeatFollowUp, NodeControl};
use understudy_protocol::invariants::Serving;
use understudy_protocol::pace::SnapshotPace;
use understudy_protocol::replicas::Replicas;
use understudy_protocol::shard::Settings;
use understudy_protocol::shard::effect::{Caller, Input};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::StoreError;
use understudy_protocol::tables::ShardRow;
use understudy_protocol::testing::KnownClients;
use understudy_protocol::time::{Duration, Instant};

/// The heartbeat interval.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Running {
    pub id: ProcessId,
    pub control: NodeControl,
    pub copies: Replicas,
    pub rows: BTreeMap<ShardId, ShardRow>,
    /// The revision of the tables that `rows` and `clients` reflect.
    pub known_revision: Revision,
    pub clients: KnownClients,
    pub links: Links,
    /// The newest revision that a heartbeat response has named.
    latest_revision: Revision,
    pub pending_calls: BTreeMap<Caller, PendingCall>,
    pub last_caller: u64,
    /// The role of the replica that was stepped last, against which its responses are checked.
    pub served_as: Serving,
    pub(super) grants: WitnessGrants,
    /// True after a failure of the disk, which ends the process.
    pub failed: bool,
    pub began_us: u64,
    pub(super) scrubs: Scrubs,
    /// The shards that this process serves as primary.
    pub tenures: BTreeMap<ShardId, Tenure>,
    /// The size of each in-sync set at the last commit.
    pub(super) committed_with: BTreeMap<ShardId, usize>,
    pub damage: Damage,
    pub shutdown: Shutdown,
}

/// The epoch in which a process serves a shard as primary, and the time at which serving began.
#[derive(Clone, Copy, Debug)]
pub struct Tenure {
    pub epoch: Epoch,
    pub since_us: u64,
}

impl Running {
    pub fn new(id: ProcessId, platform: &Platform) -> Running {
        let (env, tuning) = (&platform.env, &platform.env.world.tuning);
        let managers = (0..env.world.cluster.managers).map(Env::manager_id);
        let pace = SnapshotPace::new(tuning.snapshot_bytes_per_second, platform.now());
        Running {
            id,
            control: NodeControl::new(id, managers.collect(), INTERVAL).with_link_reports(),
            copies: Replicas::new(id, settings(&env.world.cluster)),
            rows: BTreeMap::new(),
            known_revision: Revision::ZERO,
            clients: KnownClients {
                dedup_retention: env.world.cluster.keep,
                conflict_policies: env.policies.clone(),
                replication_formats: env.replication_formats.clone(),
                distributions: env.distribution.into_iter().collect(),
                compaction_rule: tuning.compaction_rule(),
                layout: env.world.transactions.map(|it| it.layout),
                transactions: env.world.transactions.is_some(),
                ..KnownClients::default()
            },
            links: Links::new(pace),
            latest_revision: Revision::ZERO,
            pending_calls: BTreeMap::new(),
            last_caller: 0,
            served_as: Serving::default(),
            grants: WitnessGrants::default(),
            failed: false,
            began_us: env.now_us(),
            scrubs: Scrubs::default(),
            tenures: BTreeMap::new(),
            committed_with: BTreeMap::new(),
            damage: Damage::default(),
            shutdown: Shutdown::default(),
        }
    }

    /// Returns whether the process holds a lease, from the managers or from the witnesses.
    pub fn has_lease(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool {
        let is_witnessed = |replica| self.grants.form_lease(shard, replica, epoch, now);
        let leased = self.control.holds(shard, epoch, now)
            || self.copies.get(shard).is_some_and(is_witnessed);
        leased && !self.control.is_retired()
    }

    /// Returns whether the process believes that it holds a lease.
    pub fn claims_lease(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool {
        let replica = self.copies.get(shard);
        let witnessed = replica
            .is_some_and(|it| it.primary_epoch() == Some(epoch) && it.has_witness_lease(now));
        let leased = witnessed || self.control.holds(shard, epoch, now);
        leased && !self.control.is_retired()
    }

    pub(super) fn shards(&self) -> Vec<ShardId> {
        self.copies.iter().map(|(shard, _)| shard).collect()
    }

    pub fn open(&mut self, shard: ShardId, platform: &mut Platform) {
        match platform.disk.store.open_shard(shard) {
            Err(error) => {
                platform.note(format_args!("{} cannot open s{shard}: {error}", self.id));
                self.failed = true;
            }
            Ok(saved) => {
                let checked = check_at_start(self.id.copy(), shard, &saved, &platform.disk.store);
                platform.env.check(checked);
                self.copies.open(shard, saved, platform.now());
                self.check_opened(shard, platform);
            }
        }
    }

    /// Checks that a replica opens with all its durable records.
    fn check_opened(&self, shard: ShardId, platform: &mut Platform) {
        let replica = self.copies.get(shard);
        let durable = replica.map(|it| it.report().durable).unwrap_or_default();
        platform.verify(|it| it.on_opened(self.id.copy(), shard, durable));
    }

    pub fn on_tick(&mut self, platform: &mut Platform) {
        self.links.advance(platform);
        self.copies.set_interval(self.control.interval());
        let mut ticked = self.copies.take_due(platform.now());
        if platform.env.world.tuning.ticks_all_replicas {
            ticked = self.shards();
        }
        for shard in ticked {
            self.step(shard, Input::Tick, platform);
        }
        if platform.env.world.tuning.scrubs {
            self.scrub(platform);
        }
        self.raise_clocks(platform);
        self.reopen_failed(platform);
        let mut notices = Vec::new();
        self.copies.take_reports(&mut notices);
        self.notify_control(notices, platform);
        for shares in self.copies.take_writer_stats(platform.now()) {
            self.control.set_writers(shares);
        }
        self.heartbeat(platform);
    }

    /// Reopens failed replicas.
    fn reopen_failed(&mut self, platform: &mut Platform) {
        for shard in self.copies.due_for_reopen(platform.now()) {
            // The injected corruption is transient, so it is reported as an I/O error and the open is retried.
            let error = self.damage.read_error(shard);
            let error = error.map(|error| StoreError::Io(error.to_string()));
            let saved = error.map_or_else(|| platform.disk.store.open_shard(shard), Err);
            let how = match &saved {
                Ok(_) => "IS OPENED AGAIN",
                Err(_) => "CANNOT BE OPENED",
            };
            platform.note(format_args!("{} s{shard} {how}", self.id));
            if saved.is_err() {
                self.record_damage(shard, platform);
            }
            if let Some(assignment) = self.copies.reopen(shard, saved, platform.now()) {
                self.check_opened(shard, platform);
                self.step(shard, Input::Assignment(Box::new(assignment)), platform);
            }
        }
    }

    pub(super) fn record_damage(&mut self, shard: ShardId, platform: &Platform) {
        if let Some(replica) = self.copies.get(shard) {
            self.damage
                .on_broken(shard, replica, platform.now(), platform.env.now_us());
        }
    }

    fn heartbeat(&mut self, platform: &mut Platform) {
        let now = platform.now();
        let progress = platform.disk_makes_progress();
        let wall = platform.wall_ms();
        if let Some((manager, request)) = self.control.next_heartbeat(now, wall, progress)
            && let Some(endpoint) = platform.env.endpoint(manager)
        {
            platform.send(endpoint, Packet::Heartbeat(request));
        }
    }

    /// Handles a heartbeat response. Returns true if this process must exit.
    pub fn on_heartbeat_response(
        &mut self,
        from: Endpoint,
        response: HeartbeatResponse,
        platform: &mut Platform,
    ) -> bool {
        let Endpoint::Manager(manager) = from else {
            return false;
        };
        let now = platform.now();
        let follow_up = self
            .control
            .on_response(now, Env::manager_id(manager), response);
        let HeartbeatFollowUp {
            deletable,
            tables_revision,
            register,
            superseded,
            // The operator and the node's memory are not simulated here.
            store_lost: _,
            registration_floor_ms: _,
        } = follow_up;
        let named = tables_revision.unwrap_or_default();
        self.latest_revision = self.latest_revision.max(named);
        let after = self.known_revision;
        if self.latest_revision > after {
            platform.send(from, Packet::Fetch { after });
        }
        for (shard, revision) in deletable {
            self.step(shard, Input::Delete { revision }, platform);
        }
        register || superseded
    }

    pub fn on_packet(&mut self, from: Endpoint, packet: Packet, platform: &mut Platform) {
        match packet {
            Packet::Shutdown(stage) => {
                if let Endpoint::Node(host) = from {
                    self.on_peer_shutdown(host, stage);
                }
            }
            Packet::Shard { shard, message } => self.on_message(from, shard, message, platform),
            Packet::Tables(update) => self.on_tables(update, platform),
            Packet::Seal(request) if request.to == self.id => self.on_seal(from, request, platform),
            Packet::HandOver(request) if request.to == self.id => {
                self.on_hand_over(from, request, platform);
            }
            Packet::Call { call, shard, body } => {
                let origin = Origin {
                    endpoint: from,
                    call,
                    shard,
                };
                self.on_call(origin, body, platform);
            }
            Packet::Subscriber { shard, asks } => self.on_subscriber(from, shard, asks, platform),
            Packet::Follow(request) => self.on_follow(from, request, platform),
            _ => {}
        }
    }

    fn on_message(
        &mut self,
        from: Endpoint,
        shard: ShardId,
        mut message: Message,
        platform: &mut Platform,
    ) {
        if let Message::Transaction(relayed) = &mut message
            && relayed.route.on_arrival()
        {
            return self.route_to_shard(shard, message, platform);
        }
        let mut hosts = platform.env.hosts.iter();
        let Some((&from, _)) = hosts.find(|(_, host)| Endpoint::Node(**host) == from) else {
            return;
        };
        // A message between shards says nothing about the link: it may be an echo, or come from this process.
        if !matches!(message, Message::Transaction(_)) {
            let now = platform.now();
            self.control.received(from, Arrival::Message, now);
        }
        self.step(shard, Input::Message { from, message }, platform);
    }
}

fn settings(cluster: &Cluster) -> Settings {
    Settings {
        interval: INTERVAL,
        log_bytes: cluster.log_bytes,
        log_age: cluster.log_age,
        delta_records_min: DELTA_RECORDS_MIN,
        delta_scans_max: DELTA_SCANS_MAX,
        buffers_records: true,
        steps: cluster.steps,
    }
}

/// Low, so that a replica that was briefly away takes a delta if few objects were written.
const DELTA_RECORDS_MIN: u64 = 6;

/// Low, so that some delta scans have to wait for others.
const DELTA_SCANS_MAX: usize = 2;
