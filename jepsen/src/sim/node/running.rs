//! A registered process: it gives the copies their inputs and carries out what they return, as the data threads of a real node do, and has the
//! node's side of heartbeats and leases. What clients ask is in `calls`, what the managers ask of copies in `seals`.

use super::calls::PendingCall;
use super::damage::Damage;
use super::leave::Stops;
use super::links::Links;
use super::platform::{Leases, Platform, context};
use super::scrub::{PAGE_BYTES, Scrubs};
use super::start_check::finds_nothing;
use crate::sim::env::{Env, wall_ms};
use crate::sim::event::Packet;
use crate::sim::faults::Moment;
use crate::sim::network::Endpoint;
use crate::sim::setup::Cluster;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{ClientId, Epoch, LogPosition, ProcessId, Revision, ShardId};
use understudy_protocol::control::message::{Ask, HeartbeatAnswer};
use understudy_protocol::control::{Arrival, HeartbeatFollowUp, NodeControl};
use understudy_protocol::copies::{Copies, Notice, StepOutput};
use understudy_protocol::invariants::{Commit, Violation};
use understudy_protocol::pace::CopyPace;
use understudy_protocol::shard::effect::{self, Caller, Effect, Input};
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::{Replica, Settings};
use understudy_protocol::store::{Batch, StoreError};
use understudy_protocol::tables::ShardRow;
use understudy_protocol::testing::KnownClients;
use understudy_protocol::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Running {
    pub id: ProcessId,
    pub control: NodeControl,
    pub copies: Copies,
    pub rows: BTreeMap<ShardId, ShardRow>,
    pub known: Revision,
    pub clients: KnownClients,
    pub pace: Links,
    wanted: Revision,
    pub pending_calls: BTreeMap<Caller, PendingCall>,
    pub last_caller: u64,
    /// In which epoch it served, and whether under a lease, at the last step of a replica.
    pub served_as: (Option<Epoch>, bool),
    pub failed: bool,
    pub began_us: u64,
    scrubs: Scrubs,
    /// In which epoch it serves each shard, and since when.
    pub serving: BTreeMap<ShardId, (Epoch, u64)>,
    /// How many members the in-sync set had at the last commit.
    committed_with: BTreeMap<ShardId, usize>,
    pub damage: Damage,
    pub stops: Stops,
}

impl Running {
    pub fn new(id: ProcessId, managers: usize, platform: &Platform) -> Running {
        let (env, managers) = (&platform.env, (0..managers).map(Env::manager_id));
        Running {
            id,
            control: NodeControl::new(id, managers.collect(), INTERVAL).with_link_reports(),
            copies: Copies::new(id, settings(&env.world.cluster)),
            rows: BTreeMap::new(),
            known: Revision::ZERO,
            clients: KnownClients {
                dedup_retention: env.world.cluster.keep,
                conflict_policies: env.policies.clone(),
                replication_formats: env.replication_formats.clone(),
                distributions: env.distribution.into_iter().collect(),
                ..KnownClients::default()
            },
            pace: Links::new(copy_pace(env.seed, platform.now())),
            wanted: Revision::ZERO,
            pending_calls: BTreeMap::new(),
            last_caller: 0,
            served_as: (None, false),
            failed: false,
            began_us: env.now_us(),
            scrubs: Scrubs::new(env.seed),
            serving: BTreeMap::new(),
            committed_with: BTreeMap::new(),
            damage: Damage::default(),
            stops: Stops::default(),
        }
    }

    /// A lease from the managers or from the witnesses.
    pub fn holds(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool {
        let copy = self.copies.get(shard);
        let witnessed = copy.is_some_and(|it| it.claim() == Some(epoch) && it.has_witnesses(now));
        let leased = witnessed || self.control.holds(shard, epoch, now);
        leased && !self.control.is_retired()
    }

    pub fn open(&mut self, shard: ShardId, platform: &mut Platform) {
        match platform.disk.store.open_shard(shard) {
            Err(error) => {
                platform
                    .env
                    .note(format_args!("{} cannot open s{shard}: {error}", self.id));
                self.failed = true;
            }
            Ok(saved) => {
                let sound = finds_nothing(self.id.copy(), shard, &saved, &platform.disk.store);
                platform.env.check(sound);
                self.copies.open(shard, saved, platform.now());
                self.check_opened(shard, platform);
            }
        }
    }

    /// A copy opens with all that was durable.
    fn check_opened(&self, shard: ShardId, platform: &mut Platform) {
        let durable = self.copies.get(shard).map(|copy| copy.report().durable);
        let durable = durable.unwrap_or_default();
        let copy = self.id.copy();
        let checked = platform.env.invariants.on_opened(copy, shard, durable);
        platform.env.check(checked);
    }

    pub fn on_tick(&mut self, platform: &mut Platform) {
        self.pace.advance(platform);
        self.copies.set_interval(self.control.interval());
        let mut ticked = self.copies.take_due(platform.now());
        if platform.env.seed % 8 == 5 {
            // Here the others get one as well, and nothing may come of it.
            ticked = self.copies.iter().map(|(shard, _)| shard).collect();
        }
        for shard in ticked {
            self.step(shard, Input::Tick, platform);
        }
        let claimed: Vec<ShardId> = self.copies.iter().map(|(shard, _)| shard).collect();
        let claimed = claimed
            .into_iter()
            .filter(|s| self.copies.claim(*s).is_some());
        if let Some((shard, after)) = self.scrubs.next(&claimed.collect::<Vec<_>>()) {
            self.last_caller += 1;
            let caller = Caller(self.last_caller);
            self.scrubs.on_begun(caller, shard);
            let deadline = platform.now() + INTERVAL.scale(10, 1);
            let bytes_max = PAGE_BYTES;
            let input = Input::Scrub(effect::ScrubPage {
                caller,
                after,
                bytes_max,
                deadline,
            });
            self.step(shard, input, platform);
        }
        self.open_again(platform);
        let mut notices = Vec::new();
        self.copies.reports(&mut notices);
        self.tell_control(notices, platform);
        for shares in self.copies.writers(platform.now()) {
            self.control.writers(shares);
        }
        self.heartbeat(platform);
    }

    /// Takes up copies that could not go on.
    fn open_again(&mut self, platform: &mut Platform) {
        for shard in self.copies.to_open_again(platform.now()) {
            // Damage here passes, and is waited out like a disk that fails.
            let error = self.damage.read_error(shard);
            let error = error.map(|error| StoreError::Io(error.to_string()));
            let saved = error.map_or_else(|| platform.disk.store.open_shard(shard), Err);
            let how = match &saved {
                Ok(_) => "IS OPENED AGAIN",
                Err(_) => "CANNOT BE OPENED",
            };
            platform
                .env
                .note(format_args!("{} s{shard} {how}", self.id));
            if saved.is_err() {
                self.note_damage(shard, platform);
            }
            if let Some(row) = self.copies.open_again(shard, saved, platform.now()) {
                self.check_opened(shard, platform);
                self.step(shard, Input::Assignment(row), platform);
            }
        }
    }

    fn note_damage(&mut self, shard: ShardId, platform: &Platform) {
        if let Some(copy) = self.copies.get(shard) {
            self.damage
                .on_broken(shard, copy, platform.now(), platform.env.now_us());
        }
    }

    fn heartbeat(&mut self, platform: &mut Platform) {
        let now = platform.now();
        let progress = platform
            .disk
            .makes_progress(platform.env.now_us(), INTERVAL.0 * 2);
        let wall = wall_ms(platform.env.now_us());
        if let Some((manager, request)) = self.control.next_heartbeat(now, wall, progress)
            && let Some(endpoint) = platform.env.endpoint(manager)
        {
            platform.send(endpoint, Packet::Heartbeat(request));
        }
    }

    /// True: this process has to end.
    pub fn on_heartbeat_answer(
        &mut self,
        from: Endpoint,
        answer: HeartbeatAnswer,
        platform: &mut Platform,
    ) -> bool {
        let Endpoint::Manager(manager) = from else {
            return false;
        };
        let now = platform.now();
        let answered = self
            .control
            .on_answer(now, Env::manager_id(manager), answer);
        let HeartbeatFollowUp {
            deletable,
            tables_revision,
            register,
            superseded,
            // People and nodes' memory are not simulated here.
            store_lost: _,
            registration_floor_ms: _,
        } = answered;
        self.wanted = self.wanted.max(tables_revision.unwrap_or_default());
        if self.wanted > self.known {
            platform.send(from, Packet::Fetch { after: self.known });
        }
        for (shard, revision) in deletable {
            self.step(shard, Input::Delete { revision }, platform);
        }
        register || superseded
    }

    pub fn on_packet(&mut self, from: Endpoint, packet: Packet, platform: &mut Platform) {
        match packet {
            Packet::Stops(stage) => {
                if let Endpoint::Node(host) = from {
                    self.on_other_stops(host, stage);
                }
            }
            Packet::Shard { shard, message } => {
                let Endpoint::Node(host) = from else { return };
                let sender = platform
                    .env
                    .hosts
                    .iter()
                    .find(|(_, h)| **h == host)
                    .map(|(id, _)| *id);
                if let Some(from) = sender {
                    self.control
                        .received(from, Arrival::Message, platform.now());
                    self.step(shard, Input::Message { from, message }, platform);
                }
            }
            // An answer to the process before this one starts too late.
            Packet::Rows {
                after,
                version,
                rows,
                ended,
                feature_level,
            } if after <= self.known => {
                platform.disk.seen = platform.disk.seen.max(version);
                platform.disk.keep_feature_level(feature_level);
                self.on_rows(version.revision, rows, ended, platform);
            }
            Packet::Seal(request) if request.to == self.id => self.on_seal(from, request, platform),
            Packet::HandOver(request) if request.to == self.id => {
                self.on_hand_over(from, request, platform);
            }
            Packet::Execute {
                call,
                shard,
                request,
                copies,
                patience_us,
                consent,
            } => {
                let deadline = platform.now() + Duration(patience_us);
                let asked = (request, copies, deadline, consent);
                self.on_execute(from, call, shard, asked, platform);
            }
            Packet::Subscriber { shard, asks } => self.on_subscriber(from, shard, asks, platform),
            Packet::Follow(request) => self.on_follow(from, request, platform),
            Packet::QueryOutcome {
                call,
                shard,
                id,
                fence,
            } => self.on_query_outcome(from, call, (shard, id), fence, platform),
            Packet::Read {
                call,
                shard,
                keys,
                level,
                freshness: None,
            } => {
                let answer = self.read(shard, &keys, level, platform);
                platform.send(from, Packet::Answered { call, answer });
            }
            Packet::Read {
                call,
                shard,
                keys,
                freshness: Some((freshness, patience_us)),
                ..
            } => {
                let deadline = platform.now() + Duration(patience_us);
                self.on_fresh_read(from, call, shard, (keys, freshness, deadline), platform);
            }
            _ => {}
        }
    }

    fn on_rows(
        &mut self,
        revision: Revision,
        rows: Vec<(ShardId, ShardRow)>,
        ended: BTreeSet<ClientId>,
        platform: &mut Platform,
    ) {
        if revision <= self.known {
            return;
        }
        self.known = revision;
        self.clients.ended = ended;
        self.clients.revision = revision;
        for (shard, row) in rows {
            let assignment = row.assignment(self.id.copy());
            if self.copies.lacks(shard, &assignment) {
                self.open(shard, platform);
            }
            self.rows.insert(shard, row);
            self.step(shard, Input::Assignment(assignment), platform);
        }
        self.control.follow(revision, false);
    }

    /// False: there is no copy of the shard.
    pub fn step(&mut self, shard: ShardId, input: Input, platform: &mut Platform) -> bool {
        let state = |copies: &Copies| {
            let copy = copies.get(shard)?;
            Some((copy.report().serving, copy.claim(), copy.committed()))
        };
        let Some((before, acted_as, committed)) = state(&self.copies) else {
            return false;
        };
        let now = platform.now();
        if platform
            .disk
            .makes_progress(platform.env.now_us(), INTERVAL.0 * 2)
        {
            self.control.progresses_until(now);
        }
        let rests = matches!(input, Input::Tick) && {
            let wants = self.copies.get(shard).and_then(Replica::next_tick);
            wants.is_none_or(|at| at > now)
        };
        let held = acted_as.filter(|epoch| self.holds(shard, *epoch, now));
        platform
            .disk
            .store
            .fail_reads(self.damage.read_error(shard));
        let leases = Leases(&self.control);
        let context = context(platform, &leases, &self.clients, &self.pace);
        let mut out = StepOutput::default();
        self.copies.step(&context, shard, input, &mut out);
        platform.disk.store.fail_reads(None);
        if rests && !(out.effects.is_empty() && out.notices.is_empty()) {
            platform.env.check(Err(Violation {
                invariant: "TICKS",
                what: format!(
                    "shard {shard}: {} needed a tick that it did not want",
                    self.id
                ),
            }));
        }
        self.damage.drop_differences(shard, &mut out.effects);
        let copy = self.copies.get(shard).expect("it was just stepped");
        self.damage.on_step(shard, copy);
        let after = copy.report().serving;
        let claims = state(&self.copies).and_then(|(_, claim, _)| claim);
        self.check_commit(shard, acted_as.or(claims), committed, platform);
        let acted = after.or(before);
        // Before the step or after it: the step itself may end the role.
        let holds = acted.is_some_and(|epoch| held == Some(epoch) || self.holds(shard, epoch, now));
        self.served_as = (acted, holds);
        self.tell_control(out.notices, platform);
        if after != self.serving.get(&shard).map(|(epoch, _)| *epoch) {
            self.serving.remove(&shard);
            let since = |epoch| (epoch, platform.env.now_us());
            self.serving
                .extend(after.map(|epoch| (shard, since(epoch))));
        }
        if let Some(epoch) = after {
            let checked = platform.env.invariants.on_serving(self.id, shard, epoch);
            platform.env.check(checked);
        }
        for effect in out.effects {
            self.carry_out(shard, effect, platform);
        }
        if before.is_some() && after.is_none() && platform.env.world.dense {
            self.read_at_once(shard, platform);
        }
        true
    }

    /// Whether the primary of an in_sync shard moved its commit point, and rightly.
    fn check_commit(
        &mut self,
        shard: ShardId,
        epoch: Option<Epoch>,
        before: Option<LogPosition>,
        platform: &mut Platform,
    ) {
        let Some(copy) = self.copies.get(shard) else {
            return;
        };
        let set = copy.assignment().and_then(|row| row.in_sync.clone());
        if let (Some(epoch), Some(set), Some(before), Some(pair)) =
            (epoch, set, before, copy.committed())
            && pair != before
        {
            let before = self.committed_with.insert(shard, set.members.len());
            let moment = match before.is_some_and(|members| members > set.members.len()) {
                true => Moment::CommitsWithFewer,
                false => Moment::Acknowledged,
            };
            let node = Some(platform.node);
            platform.env.happens(moment, Some(shard), node);
            let commit = Commit {
                copy: self.id.copy(),
                epoch,
                pair,
                set,
            };
            let checked = platform.env.invariants.on_committed(shard, &commit);
            platform.env.check(checked);
        }
    }

    fn tell_control(&mut self, notices: Vec<Notice>, platform: &mut Platform) {
        for notice in notices {
            if let Notice::Ask(
                Ask::Complete { shard, copy, .. } | Ask::AddInSync { shard, copy, .. },
            ) = notice
            {
                let node = platform.env.hosts.get(&copy.node).copied();
                platform.env.happens(Moment::Asked, Some(shard), node);
            }
            notice.give(&mut self.control);
        }
    }

    fn carry_out(&mut self, shard: ShardId, effect: Effect, platform: &mut Platform) {
        match effect {
            Effect::Persist(batch) => self.write(batch, platform),
            Effect::Send { to, mut message } => {
                if let Message::Subscribe(subscribe) = &mut message {
                    self.damage.on_subscribe(shard, subscribe);
                }
                if let Message::Submit(submit) = &message {
                    let pairs: Vec<_> = submit.orphans.iter().map(|o| o.record.pair).collect();
                    let (copy, epoch) = (self.id.copy(), submit.epoch);
                    let checked = platform
                        .env
                        .invariants
                        .on_submit(copy, shard, epoch, &pairs);
                    platform.env.check(checked);
                }
                if matches!(&message, Message::Subscribe(it) if it.copying.is_some()) {
                    let node = Some(platform.node);
                    platform.env.happens(Moment::Stages, Some(shard), node);
                }
                if let Message::Records(records) = &message {
                    platform.env.count_formats(records);
                }
                self.pace.send(to, shard, message, platform);
            }
            Effect::Reply { caller, answer } => self.reply(caller, answer, platform),
            Effect::Sealed { caller, answer } => self.on_sealed(caller, answer, platform),
            Effect::Ask(_) | Effect::Unask(_) => unreachable!("it became a notice"),
            Effect::Read {
                caller,
                answer,
                as_primary,
            } => self.on_read_answer(caller, answer, as_primary, platform),
            Effect::Dropped { pair, request } => platform.env.note(format_args!(
                "{} s{shard} drops {pair} ({request})",
                self.id
            )),
            Effect::Reconciled(_) => {}
            Effect::SubscriberAnswered { caller, answer } => {
                self.on_subscriber_answered(caller, answer, platform);
            }
            // No disk of these worlds alters an object: what is run again on the same state comes to the same.
            Effect::Differs { pair, what } => platform.env.check(Err(Violation {
                invariant: "FORWARD",
                what: format!("shard {shard}: {} at {pair}: {what:?}", self.id),
            })),
            Effect::Scrubbed { caller, answer } => {
                let (checked, same) = self.scrubs.on_answer(caller, answer);
                platform.env.compared += same;
                platform.env.check(checked);
            }
            Effect::Broken(error) => {
                let checked = self.damage.check_broken(self.id, shard, &error);
                platform.env.check(checked);
                self.note_damage(shard, platform);
                platform
                    .env
                    .note(format_args!("{} s{shard} BROKEN {error}", self.id));
                platform.env.broken += 1;
            }
        }
    }

    fn write(&mut self, batch: Batch, platform: &mut Platform) {
        let checked = platform.env.invariants.on_formed(self.id.copy(), &batch);
        platform.env.check(checked);
        platform.env.note_conflicts(&batch);
        if let Err(reason) = platform.disk.write(batch) {
            platform
                .env
                .note(format_args!("{} the disk refuses: {reason}", self.id));
            self.failed = true;
        }
    }
}

/// In every fifth world full copies go slowly.
fn copy_pace(seed: u64, now: Instant) -> CopyPace {
    let bytes_per_second = if seed % 5 == 2 { 20_000 } else { 0 };
    CopyPace::new(bytes_per_second, now)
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

/// So few that a copy that was away for a moment takes a delta when few objects were written.
const DELTA_RECORDS_MIN: u64 = 6;

/// So few that some wait for others.
const DELTA_SCANS_MAX: usize = 2;
