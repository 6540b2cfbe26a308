//! The copies that one driver drives, and what is decided between them and the node's control: which row opens a copy,
//! what the process claims, asks and reports for each, who is meant by a hand-over.
//!
//! The node's data threads and the simulator's hosts hold one each and only carry out what it returns, so both decide alike.
//! With rules of its own, the real node could make mistakes that the simulator never sees. So a driver has the clock, the store
//! and the leases, carries out effects, of which none waits for another, and remembers no claims, requests or reports.

use crate::assignment::Assignment;
use crate::control::NodeControl;
use crate::control::message::{Ask, CopyReport, HandOver};
use crate::shard::effect::{self, Caller, Context, Effect, Input};
use crate::shard::{Replica, Settings};
use crate::store::{Saved, StoreError};
use crate::ticks::Ticks;
use crate::time::{Duration, Instant};
use crate::writers::{WriterShares, Writers};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, NodeId, ProcessId, ShardId};

/// The copies, each with what was last told of it.
#[derive(Debug)]
pub struct Copies {
    me: ProcessId,
    settings: Settings,
    replicas: BTreeMap<ShardId, Replica>,
    claims: BTreeMap<ShardId, Epoch>,
    asks: BTreeMap<ShardId, BTreeSet<Ask>>,
    /// Stepped since the last reports.
    changed: BTreeSet<ShardId>,
    writers: Writers,
    /// The deltas that each shard makes, if it makes any.
    delta_scans: BTreeMap<ShardId, usize>,
    catch_ups: CatchUps,
    ticks: Ticks,
}

/// The streams that have records from the store under way. Those to one node share what may be (`shard/primary/window.rs`).
#[derive(Default, Debug)]
struct CatchUps {
    nodes: BTreeMap<ShardId, Vec<NodeId>>,
    streams: BTreeMap<NodeId, usize>,
}

impl CatchUps {
    fn note(&mut self, shard: ShardId, nodes: Vec<NodeId>) {
        if nodes == self.nodes.get(&shard).map_or(&[][..], Vec::as_slice) {
            return;
        }
        for node in self.nodes.remove(&shard).unwrap_or_default() {
            self.streams.entry(node).and_modify(|streams| *streams -= 1);
        }
        for node in &nodes {
            *self.streams.entry(*node).or_default() += 1;
        }
        self.streams.retain(|_, streams| *streams > 0);
        if !nodes.is_empty() {
            self.nodes.insert(shard, nodes);
        }
    }
}

/// What a step came to. The notices come first: a lease must not be claimed later than the process acts.
#[derive(Default, Debug)]
pub struct StepOutput {
    pub notices: Vec<Notice>,
    /// Of the replica that was stepped. [`Effect::Ask`] is not among them; it became a notice.
    pub effects: Vec<Effect>,
}

/// Something for the node's control.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    Claim(ShardId, Epoch),
    GiveUp(ShardId),
    Ask(Ask),
    Withdraw(Ask),
    Report(CopyReport),
}

impl Notice {
    pub fn give(self, control: &mut NodeControl) {
        match self {
            Notice::Claim(shard, epoch) => control.claim(shard, epoch),
            Notice::GiveUp(shard) => control.give_up(shard),
            Notice::Ask(ask) => control.ask(ask),
            Notice::Withdraw(ask) => control.withdraw(&ask),
            Notice::Report(report) => control.report(report),
        }
    }
}

impl Copies {
    pub fn new(me: ProcessId, settings: Settings) -> Copies {
        Copies {
            me,
            settings,
            replicas: BTreeMap::new(),
            claims: BTreeMap::new(),
            asks: BTreeMap::new(),
            changed: BTreeSet::new(),
            writers: Writers::default(),
            delta_scans: BTreeMap::new(),
            catch_ups: CatchUps::default(),
            ticks: Ticks::default(),
        }
    }

    /// The cluster's heartbeat interval, which also paces the primaries' pulses.
    pub fn set_interval(&mut self, interval: Duration) {
        if self.settings.interval != interval {
            self.settings.interval = interval;
            for replica in self.replicas.values_mut() {
                replica.set_interval(interval);
            }
        }
    }

    /// Takes up a copy as the store has it, perhaps empty.
    pub fn open(&mut self, shard: ShardId, saved: Saved, now: Instant) {
        let replica = Replica::open(shard, self.me, saved, self.settings.clone(), now);
        self.ticks.want(shard, replica.next_tick());
        let before = self.replicas.insert(shard, replica);
        assert!(before.is_none(), "{shard}: the copy is open already");
        self.changed.insert(shard);
    }

    /// The check at start found that an open copy is damaged: it is treated like one that could not go on.
    pub fn found_damaged(&mut self, shard: ShardId, error: StoreError, now: Instant) {
        if let Some(copy) = self.replicas.get_mut(&shard) {
            copy.found_damaged(error, now);
            self.ticks.want(shard, copy.next_tick());
            self.changed.insert(shard);
        }
    }

    /// Whether the row names a copy of this process that is not open yet, or waits for what it has to tell.
    pub fn lacks(&self, shard: ShardId, row: &Assignment) -> bool {
        let wanted = row.names(self.me.copy()) || row.open_cut_lists_me;
        wanted && !self.replicas.contains_key(&shard)
    }

    /// Lets go of a copy of which no row here wants anything, so that others may write what its store has of it. The managers hear
    /// that it is gone. False: a row names it, or waits for what it has to tell.
    pub fn close(&mut self, shard: ShardId, out: &mut Vec<Notice>) -> bool {
        let me = self.me.copy();
        let row = self.replicas.get(&shard).and_then(Replica::assignment);
        let wanted = row.is_some_and(|row| row.names(me) || row.open_cut_lists_me);
        if wanted || self.claims.contains_key(&shard) {
            return false;
        }
        if let Some(replica) = self.replicas.get(&shard) {
            out.push(Notice::Report(CopyReport {
                present: false,
                ..report(shard, replica)
            }));
        }
        self.forget(shard);
        true
    }

    fn forget(&mut self, shard: ShardId) {
        self.replicas.remove(&shard);
        self.asks.remove(&shard);
        self.changed.remove(&shard);
        self.delta_scans.remove(&shard);
        self.catch_ups.note(shard, Vec::new());
        self.ticks.forget(shard);
    }

    /// Copies that could not go on and are to be opened again ([`Copies::open_again`]).
    pub fn to_open_again(&self, now: Instant) -> Vec<ShardId> {
        let broken = |shard: &ShardId| self.replicas[shard].may_open_again(now);
        self.ticks.always().filter(broken).collect()
    }

    /// Takes the copy up again as the store has it. What comes back is its row, which it is to be told anew; `None`: it cannot
    /// be opened, and is left alone for a while.
    pub fn open_again(
        &mut self,
        shard: ShardId,
        saved: Result<Saved, StoreError>,
        now: Instant,
    ) -> Option<Assignment> {
        let copy = self.replicas.get_mut(&shard)?;
        let row = copy.assignment().cloned();
        self.changed.insert(shard);
        let opened = copy.open_again(saved, now);
        self.ticks.want(shard, copy.next_tick());
        opened.then_some(row).flatten()
    }

    pub fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.replicas.get(&shard)
    }

    pub fn iter(&self) -> impl Iterator<Item = (ShardId, &Replica)> {
        self.replicas
            .iter()
            .map(|(shard, replica)| (*shard, replica))
    }

    /// The copies that are to be told that time passed, each by an [`Input::Tick`]. For all others a tick changes nothing: a
    /// thread with thousands of shards that rest has next to nothing to do for them.
    pub fn take_due(&mut self, now: Instant) -> Vec<ShardId> {
        self.ticks.take_due(now)
    }

    /// When there is something to do for [`Copies::take_due`] or [`Copies::reports`]; `None`: not before another input.
    pub fn next_tick(&self) -> Option<Instant> {
        match self.changed.is_empty() {
            true => self.ticks.next(),
            false => Some(Instant::ZERO),
        }
    }

    /// The epoch in which the process acts as primary of the shard.
    pub fn claim(&self, shard: ShardId) -> Option<Epoch> {
        self.claims.get(&shard).copied()
    }

    /// One step of one replica. False: there is no copy of the shard.
    pub fn step(
        &mut self,
        context: &Context<'_>,
        shard: ShardId,
        input: Input,
        out: &mut StepOutput,
    ) -> bool {
        let Some(replica) = self.replicas.get_mut(&shard) else {
            return false;
        };
        if let Input::Assignment(row) = &input
            && row.is_newer_than(replica.assignment())
        {
            let answered = self.asks.remove(&shard).unwrap_or_default();
            out.notices
                .extend(answered.into_iter().map(Notice::Withdraw));
        }
        // What comes again and again leaves a copy as it was, as a rule.
        let usual = match &input {
            Input::Tick => true,
            Input::Message { message, .. } => message.is_usual(),
            _ => false,
        };
        let before = (usual && !self.changed.contains(&shard)).then(|| report(shard, replica));
        let delta_scans: usize = self.delta_scans.values().sum();
        let delta_scans = delta_scans - self.delta_scans.get(&shard).unwrap_or(&0);
        replica.set_elsewhere(delta_scans, &self.catch_ups.streams);
        replica.step(context, input, &mut out.effects);
        self.catch_ups
            .note(shard, replica.fed_from_store().collect());
        match replica.delta_scans() {
            0 => self.delta_scans.remove(&shard),
            delta_scans => self.delta_scans.insert(shard, delta_scans),
        };
        self.ticks.want(shard, replica.next_tick());
        if before.is_none_or(|before| before != report(shard, replica)) {
            self.changed.insert(shard);
        }
        let (claim, promise) = (replica.claim(), replica.meta().promise);
        self.follow_claim(shard, claim, out);
        let is_for_managers = |e: &mut Effect| matches!(e, Effect::Ask(_) | Effect::Unask(_));
        for effect in out.effects.extract_if(.., is_for_managers) {
            let asks = self.asks.entry(shard).or_default();
            match effect {
                Effect::Ask(ask) => {
                    let ask = to_managers(ask, shard, promise);
                    if asks.insert(ask) {
                        out.notices.push(Notice::Ask(ask));
                    }
                }
                Effect::Unask(ask) => {
                    let ask = to_managers(ask, shard, promise);
                    if asks.remove(&ask) {
                        out.notices.push(Notice::Withdraw(ask));
                    }
                }
                _ => unreachable!("only these were taken out"),
            }
        }
        true
    }

    /// Keeps what the process claims equal to what its replicas act as.
    fn follow_claim(&mut self, shard: ShardId, claim: Option<Epoch>, out: &mut StepOutput) {
        if self.claim(shard) == claim {
            return;
        }
        self.writers.forget(shard);
        match claim {
            Some(epoch) => {
                self.claims.insert(shard, epoch);
                out.notices.push(Notice::Claim(shard, epoch));
            }
            None => {
                self.claims.remove(&shard);
                // Whoever gives up asks for nothing any more.
                self.asks.remove(&shard);
                out.notices.push(Notice::GiveUp(shard));
            }
        }
    }

    /// Tells of every copy that may have changed since the last time. One that is gone with its shard is told of for the last time.
    pub fn reports(&mut self, out: &mut Vec<Notice>) {
        for shard in std::mem::take(&mut self.changed) {
            let replica = &self.replicas[&shard];
            out.push(Notice::Report(report(shard, replica)));
            if replica.is_gone() {
                self.forget(shard);
            }
        }
    }

    /// An update of the shard from that site was acknowledged, and not for the second time. Only of shards whose primary follows
    /// its writers.
    pub fn wrote(&mut self, shard: ShardId, site: &str, now: Instant) {
        if self.claims.contains_key(&shard) {
            self.writers.count(shard, site, now);
        }
    }

    /// Where the updates come from, for each shard of which that is to be told anew.
    pub fn writers(&mut self, now: Instant) -> Vec<WriterShares> {
        let due = self.writers.take_due(now).into_iter();
        let told = due.filter_map(|(shard, sites)| {
            let epoch = self.claim(shard)?;
            Some(WriterShares {
                shard,
                epoch,
                sites,
            })
        });
        told.collect()
    }

    /// How a hand-over that the managers want is put to the copy. `None`: this process is not meant, or not any more.
    pub fn hand_over(
        &self,
        wanted: &HandOver,
        caller: Caller,
        give_up_at: Instant,
    ) -> Option<Input> {
        let replica = self.get(wanted.shard)?;
        let acts = self.claim(wanted.shard) == Some(wanted.epoch);
        // Asked again after its promise, it tells it once more.
        let promised = replica.meta().promise == wanted.new_epoch;
        (acts || promised).then_some(Input::Seal(effect::Seal {
            caller,
            epoch: wanted.new_epoch,
            hand_over: acts.then_some(effect::HandOver {
                to: wanted.target,
                give_up_at,
            }),
            // It is the old primary, which is nobody's witness.
            grace: None,
        }))
    }
}

/// What the managers are told of a copy.
fn report(shard: ShardId, replica: &Replica) -> CopyReport {
    let report = replica.report();
    CopyReport {
        shard,
        present: replica.is_present(),
        last: report.durable,
        promised: report.promise,
        followed: report.followed,
        orphans: report.orphans,
        damaged: replica.is_damaged(),
        transfer_batches: replica.transfer_batches(),
    }
}

fn to_managers(ask: effect::Ask, shard: ShardId, promise: Epoch) -> Ask {
    match ask {
        effect::Ask::NewEpoch { epoch } => Ask::NewEpoch {
            shard,
            epoch,
            at_least: promise.max(epoch.next()),
        },
        effect::Ask::Complete {
            epoch,
            revision,
            copy,
        } => Ask::Complete {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::Ask::TooFarBehind {
            epoch,
            revision,
            copy,
        } => Ask::MarkJoining {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::Ask::HandOver { epoch, to } => Ask::HandOver { shard, epoch, to },
        effect::Ask::AddInSync {
            epoch,
            revision,
            copy,
        } => Ask::AddInSync {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::Ask::DropInSync {
            epoch,
            revision,
            copy,
        } => Ask::DropInSync {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::Ask::AddWitness {
            epoch,
            revision,
            copy,
        } => Ask::AddWitness {
            shard,
            epoch,
            revision,
            copy,
        },
        effect::Ask::DropWitness {
            epoch,
            revision,
            copy,
        } => Ask::DropWitness {
            shard,
            epoch,
            revision,
            copy,
        },
    }
}
