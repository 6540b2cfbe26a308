//! Checks that transactions across shards make progress under a lasting failure or load (I13). Every fourth seed with
//! transactions ends with one of these trials.
//!
//! The trials send their own requests, at a fixed rate and without retries, which the simulated clients cannot do.

use super::event::{Call, CallResult, FreshRead, Packet};
use super::network::Endpoint;
use super::simulation::Simulation;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::failure::Failure;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::outcome::Outcome;
use understudy_protocol::request::{Op, Precondition, Request};
use understudy_protocol::shard::Freshness;
use understudy_protocol::time::Duration;

const SECOND_US: u64 = 1_000_000;
/// The time within which healthy keys must work again.
const RECOVERY_US: u64 = 10 * SECOND_US;
/// The added latency between nodes, which makes locks last long enough for few requests to overlap.
const LATENCY_US: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
pub enum Trial {
    /// The link between the primaries of the first two shards breaks, in one direction or in both.
    BrokenLink {
        forward: bool,
        backward: bool,
    },
    SilentShard,
    BusyOffer,
    Overload,
}

impl Trial {
    pub fn of(seed: u64) -> Option<Trial> {
        match seed % 32 {
            0 | 12 | 24 => Some(Trial::BrokenLink {
                forward: !seed.is_multiple_of(3),
                backward: seed % 3 != 1,
            }),
            4 | 16 | 28 => Some(Trial::SilentShard),
            8 => Some(Trial::BusyOffer),
            20 => Some(Trial::Overload),
            _ => None,
        }
    }
}

/// The requests of a trial.
#[derive(Debug, Default)]
pub struct TrialCalls {
    last: u64,
    responses: BTreeMap<u64, Result<CallResult, Failure>>,
}

impl TrialCalls {
    pub fn on_response(&mut self, call: u64, response: Result<CallResult, Failure>) {
        self.responses.insert(call, response);
    }

    fn has_succeeded(&self, call: u64) -> bool {
        match self.responses.get(&call) {
            Some(Ok(CallResult::Written(it))) => matches!(it.outcome, Outcome::Applied(_)),
            other => matches!(other, Some(Ok(_))),
        }
    }
}

fn add(key: &Bytes, no_result: bool) -> Op {
    let (key, name) = (key.clone(), Bytes::new());
    Op::Add {
        key,
        name,
        delta: 1,
        no_result,
    }
}

fn if_absent(key: &Bytes, absent: bool) -> Vec<Precondition> {
    let key = key.clone();
    vec![Precondition::Absent { key, absent }]
}

impl Simulation {
    /// Runs the world's trial, and returns whether it has one.
    pub(super) fn run_progress_trial(&mut self) -> Result<bool, String> {
        // Some worlds have memory for only one or two requests in a shard.
        let has_memory = self.env.world.cluster.steps.pending_bytes >= 1 << 20;
        let result = match self
            .env
            .world
            .tuning
            .trial
            .filter(|_| self.layout.shards > 1)
        {
            Some(Trial::BrokenLink { forward, backward }) => {
                self.try_broken_link([forward, backward])
            }
            Some(Trial::SilentShard) if has_memory => self.try_silent_shard(),
            Some(Trial::BusyOffer) => self.try_busy_offer(),
            Some(Trial::Overload) if has_memory => self.try_overload(),
            _ => return Ok(false),
        };
        self.env.network.heal();
        self.env.silent_shard = None;
        result.map(|()| true)
    }

    /// A transfer works soon after the link between two primaries breaks, if both shards still take writes.
    fn try_broken_link(&mut self, is_broken: [bool; 2]) -> Result<(), String> {
        let (Some(one), Some(other)) = (self.primary_endpoint(0), self.primary_endpoint(1)) else {
            return Ok(());
        };
        if one == other || self.hosts.len() < 3 {
            return Ok(());
        }
        self.env.note(format_args!("TRIAL broken link"));
        let directions = [(one, other), (other, one)].into_iter().zip(is_broken);
        for ((from, to), _) in directions.filter(|(_, is_broken)| *is_broken) {
            self.env.network.disconnect(from, to);
        }
        let ops = [0, 1].map(|shard| add(&self.key("linked", shard), false));
        let take_writes = |it: &mut Self| {
            (0..2).all(|shard| it.is_applied_soon(&[add(&it.key("plain", shard), false)]))
        };
        match take_writes(self) && !self.is_applied_soon(&ops) && take_writes(self) {
            true => Err("one broken link stops transfers, although both shards take writes".into()),
            false => Ok(()),
        }
    }

    /// Healthy keys work while some transactions wait for a silent participant, and others for a silent coordinator.
    fn try_silent_shard(&mut self) -> Result<(), String> {
        self.env.note(format_args!("TRIAL silent shard"));
        let (silent, long_us) = (self.layout.shards - 1, 2 * RECOVERY_US);
        let (fees, bystander) = (self.key("fees", 0), self.key("bystander", 0));
        self.require("the first fee", &[add(&fees, true)])?;
        self.env.silent_shard = Some(silent);
        let accounts =
            Vec::from_iter((0..=silent).map(|it| add(&self.key(&format!("payer{it}"), it), false)));
        self.submit(&accounts, Vec::new(), long_us);
        self.submit(
            &[add(&self.key("doubtful", silent), false), add(&fees, true)],
            Vec::new(),
            long_us,
        );
        self.run_for(SECOND_US / 2);
        self.submit(
            &[add(&bystander, false), add(&fees, false)],
            Vec::new(),
            long_us,
        );
        self.run_for(SECOND_US / 10);
        self.require(
            "a transfer between healthy accounts",
            &accounts[..silent as usize],
        )?;
        self.require(
            "a fee behind a blocked request",
            &[add(&bystander, false), add(&fees, true)],
        )?;
        let scan = Call::FreshRead(FreshRead {
            keys: Vec::new(),
            prefix: Some(Bytes::from("payer")),
            freshness: Freshness::Unexpired,
            timeout: Duration(SECOND_US),
        });
        match self.succeeds_soon(|it| it.send(0, scan.clone())) {
            true => Ok(()),
            false => Err("a scan waits for an intent outside its range".into()),
        }
    }

    /// An offer whose lock is never free stops selling once an idle object with the same expiry time is gone.
    fn try_busy_offer(&mut self) -> Result<(), String> {
        self.env.note(format_args!("TRIAL busy offer"));
        self.add_latency();
        let [offer, idle] = ["offer", "idle offer"].map(|name| self.key(name, 0));
        let create = |key: &Bytes| {
            [
                add(key, false),
                Op::Expire {
                    key: key.clone(),
                    after_ms: 500,
                    at_ms: 0,
                    only_if_unset: false,
                },
            ]
        };
        self.require("an offer", &[create(&offer), create(&idle)].concat())?;
        let (mut looks, mut late, primary) = (Vec::new(), Vec::new(), self.primary_endpoint(0));
        for number in 0..150 {
            let buyer = self.key(&format!("buyer{number}"), u32::from(number % 5 != 0));
            let order = self.submit(&[add(&buyer, false)], if_absent(&offer, false), SECOND_US);
            if looks.iter().any(|it| self.trial.has_succeeded(*it)) {
                late.push(order);
            } else if number % 10 == 0 {
                looks.push(self.submit(&[], if_absent(&idle, true), SECOND_US));
            }
            self.run_for(LATENCY_US);
        }
        self.run_for(SECOND_US);
        // The earliest possible time can step back a little, with a heartbeat or at another primary.
        let sold = late
            .iter()
            .skip(20)
            .filter(|it| self.trial.has_succeeded(**it))
            .count();
        match sold == 0 || primary != self.primary_endpoint(0) {
            true => Ok(()),
            false => Err(format!(
                "an offer has sold {sold} times after its time to live"
            )),
        }
    }

    /// A key keeps most of its throughput at three times its capacity. Random latencies make both measurements rough.
    fn try_overload(&mut self) -> Result<(), String> {
        const TURNS: u64 = 20;
        self.env.note(format_args!("TRIAL overload"));
        self.add_latency();
        let epochs = |it: &Self| {
            [0, 1].map(|shard| {
                it.managers
                    .tables()
                    .shard(it.shard(shard))
                    .map(|row| row.epoch)
            })
        };
        let (before, began_us, hot) = (epochs(self), self.env.now_us(), self.key("hot", 0));
        let pay = |it: &mut Self, timeout_us| {
            let payer = it.key(&format!("customer{}", it.trial.last), 1);
            it.submit(
                &[add(&payer, false), add(&hot, false)],
                Vec::new(),
                timeout_us,
            )
        };
        let first = Vec::from_iter((0..TURNS).map(|_| pay(self, RECOVERY_US)));
        if !first
            .iter()
            .all(|call| self.await_success(*call, began_us + RECOVERY_US))
        {
            return Ok(());
        }
        let period_us = self.env.now_us() - began_us;
        let mut calls = Vec::new();
        for _ in 0..4 * 3 * TURNS {
            calls.push(pay(self, period_us));
            self.run_for(period_us / TURNS / 3);
        }
        self.run_for(period_us);
        let second_half = calls[calls.len() / 2..].iter();
        let applied = second_half
            .filter(|it| self.trial.has_succeeded(**it))
            .count() as u64;
        match applied >= 2 * TURNS * 6 / 10 || epochs(self) != before {
            true => Ok(()),
            false => Err(format!(
                "an overloaded key takes {applied} transfers in the time of {}",
                2 * TURNS
            )),
        }
    }

    fn add_latency(&mut self) {
        let nodes = (0..self.hosts.len()).map(Endpoint::Node);
        for from in nodes.clone() {
            nodes
                .clone()
                .for_each(|to| self.env.network.slow_down(from, to, LATENCY_US));
        }
    }

    fn key(&self, name: &str, shard: u32) -> Bytes {
        format!("{name}{{{}}}", self.tag_of(shard)).into()
    }

    fn primary_endpoint(&self, shard: u32) -> Option<Endpoint> {
        self.primary_of(shard).map(Endpoint::Node)
    }

    /// Sends the next call to the primary of the shard with this index, and returns the call's number.
    fn send(&mut self, index: u32, body: Call) -> u64 {
        self.trial.last += 1;
        let (call, shard) = (self.trial.last, self.shard(index));
        if let Some(to) = self.primary_endpoint(index) {
            let from = Endpoint::Client(self.clients.len());
            self.env.send(from, to, Packet::Call { call, shard, body });
        }
        call
    }

    fn submit(&mut self, ops: &[Op], conditions: Vec<Precondition>, timeout_us: u64) -> u64 {
        let call = self.trial.last + 1;
        // Each request has its own client, because a shard may remember only a few outcomes of one client.
        let client = ClientId::from_parts(super::env::wall_ms(self.env.now_us()), call.into());
        let id = RequestId {
            client,
            sequence: Sequence(1),
        };
        let namespace = self.layout.namespace_of(self.shard(0));
        let request = Request::new(id, namespace, ops.to_vec(), conditions, Sequence(0));
        let index = shard_index(
            request.keys().min().expect("a request has a key"),
            self.layout.shards,
        );
        self.send(index, Call::write(request, 0, Duration(timeout_us)))
    }

    fn await_success(&mut self, call: u64, until_us: u64) -> bool {
        while !self.trial.responses.contains_key(&call)
            && self.env.now_us() < until_us
            && !self.is_over()
        {
            self.run_for(LATENCY_US);
        }
        self.trial.has_succeeded(call)
    }

    /// Makes new calls until one succeeds, for at most `RECOVERY_US`.
    fn succeeds_soon(&mut self, call: impl Fn(&mut Self) -> u64) -> bool {
        let until_us = self.env.now_us() + RECOVERY_US;
        while self.env.now_us() < until_us && !self.is_over() {
            let call = call(self);
            if self.await_success(call, self.env.now_us() + 2 * SECOND_US) {
                return true;
            }
            self.run_for(SECOND_US / 10);
        }
        false
    }

    fn is_applied_soon(&mut self, ops: &[Op]) -> bool {
        self.succeeds_soon(|it| it.submit(ops, Vec::new(), 2 * SECOND_US))
    }

    fn require(&mut self, what: &str, ops: &[Op]) -> Result<(), String> {
        match self.is_applied_soon(ops) {
            true => Ok(()),
            false => Err(format!("{what} makes no progress")),
        }
    }
}
