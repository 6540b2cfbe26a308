//! Finds the operations that worked during a run, and have not worked since its last fault. Each must work again: the
//! same function, on the same key, through the same server.
//!
//! A function that the workload can probe becomes a [`Probe`], whose failure is a violation. Any other function may be
//! refused for a good reason, as the acquisition of a lock is. It becomes one of the [`Goals`], for which the workers
//! continue.

mod goals;
#[cfg(test)]
mod tests;

pub use goals::Goals;

use crate::checker::history::{Operation, Operations, Outcome, Value};
use crate::faults::{AppliedFault, FaultOutcome};
use crate::sample::evenly;
use crate::system::Op;
use crate::workload::access::{Access, Keys};
use crate::workload::{Interface, Workload};
use goals::Goal;
use std::collections::{BTreeMap, BTreeSet};

/// The limit for the probes of one function through one server. It applies to the keys whose last request did not
/// succeed, and again to the other keys.
const PROBES_MAX: usize = 25;
/// A function without a probe must succeed on each key only if it has so few keys that the workers soon reach all.
const GOAL_KEYS_MAX: usize = 16;

/// An access that must succeed again.
#[derive(Debug)]
pub struct Probe {
    /// A request that made only this access.
    pub earlier: Op,
    /// The index of the final reader, or `None` if any server may execute the request.
    pub server: Option<usize>,
}

/// The lanes of a run, and the servers behind them.
#[derive(Clone, Copy, Default)]
pub struct Clients {
    pub workers: usize,
    /// The number of final readers. Zero if clients do not stay with one server.
    pub servers: usize,
}

#[derive(Default)]
pub struct Recheck {
    pub probes: Vec<Probe>,
    pub goals: Goals,
}

/// The outcomes of one function on one key through one server.
struct Record {
    key: Value,
    /// The first request that succeeded.
    earlier: Op,
    successes: u64,
    is_failing: bool,
    has_worked_again: bool,
}

/// The records of one function through one server, in the order of their first success.
#[derive(Default)]
struct Records {
    list: Vec<Record>,
    by_key: BTreeMap<Value, usize>,
}

/// A transfer has no key, but its payer's account may stay locked.
fn key_of(access: Access<'_>) -> &Value {
    let payer = access.value.get("from");
    let payer = payer.filter(|_| access.name == "transfer");
    payer.unwrap_or(access.key)
}

impl Clients {
    /// Returns `None` for an operation of the harness itself.
    fn worker_of(self, operation: &Operation) -> Option<usize> {
        let lane = operation.process as usize % (self.workers + 1);
        (lane < self.workers).then_some(lane)
    }

    fn server_of(self, worker: usize) -> Option<usize> {
        worker.checked_rem(self.servers)
    }
}

impl Recheck {
    /// `names` has the functions of the history, because a request needs a static name.
    pub fn plan(
        history: &Operations,
        workload: &dyn Workload,
        clients: Clients,
        faults: &[AppliedFault],
        names: &[&'static str],
    ) -> Recheck {
        let faults = faults.iter();
        let faults = faults.filter(|it| !matches!(it.outcome, FaultOutcome::Skipped(_)));
        let began_ns = faults.clone().map(|it| it.began_ns).min();
        let ended_ns = faults.map(|it| it.ended_ns).max();
        let keys = Keys::of(workload.model());
        let is_pinned = [false, true]
            .map(|writes| is_served_everywhere(history, workload, clients, writes, began_ns));
        let mut functions: BTreeMap<(String, Option<usize>), Records> = BTreeMap::new();
        for operation in &history.all {
            let name = history.name(operation);
            let (Some(worker), Some(f)) = (
                clients.worker_of(operation),
                names.iter().find(|known| **known == name),
            ) else {
                continue;
            };
            let (key, value) = (operation.key.clone(), operation.asked.clone());
            let op = Op { f, key, value };
            let writes = workload.writes(f, &op.value);
            let server = clients.server_of(worker);
            let server = server.filter(|_| is_pinned[usize::from(writes)]);
            for access in keys.accesses_of(&op) {
                let records = functions.entry((access.name.to_string(), server));
                // Every lock gets a probe, even without a fault, because only that detects a lease that never expires.
                let is_recent = match ended_ns {
                    _ if workload.interface() == Interface::Lock && op.f == "acquire" => false,
                    Some(ended_ns) => operation.time_ns > Some(ended_ns),
                    None => true,
                };
                let earlier = || keys.request(&op, access);
                let (key, is_ok) = (key_of(access), operation.outcome == Outcome::Ok);
                records.or_default().add(key, earlier, is_ok, is_recent);
            }
        }
        Recheck::of(functions, workload, clients)
    }

    fn of(
        functions: BTreeMap<(String, Option<usize>), Records>,
        workload: &dyn Workload,
        clients: Clients,
    ) -> Recheck {
        let (mut probes, mut goals) = (Vec::new(), Vec::new());
        // The number of successes of each function without a probe on each key, and whether one was after the faults.
        let mut by_key: BTreeMap<String, BTreeMap<Value, (u64, bool)>> = BTreeMap::new();
        for ((name, server), Records { list, .. }) in functions {
            let Some(first) = list.first() else {
                continue;
            };
            if workload.probe(&first.earlier, None).is_some() {
                let due = list.into_iter().filter(|it| !it.has_worked_again);
                let (failing, others) = due.partition(|it| it.is_failing);
                let due = evenly(failing, PROBES_MAX).chain(evenly(others, PROBES_MAX));
                probes.extend(due.map(|Record { earlier, .. }| Probe { earlier, server }));
                continue;
            }
            if !list.iter().any(|it| it.has_worked_again) {
                goals.push(Goal::through(&name, server));
            }
            let keys = by_key.entry(name).or_default();
            for record in list {
                let (successes, has_worked_again) = keys.entry(record.key).or_default();
                *successes += record.successes;
                *has_worked_again |= record.has_worked_again;
            }
        }
        by_key.retain(|_, keys| (2..=GOAL_KEYS_MAX).contains(&keys.len()));
        for (name, keys) in by_key {
            // A function that succeeded only once on a key, such as a creation, may never succeed there again.
            let due = keys.into_iter();
            let due = due.filter(|(_, (successes, again))| *successes > 1 && !again);
            goals.extend(due.map(|(key, _)| Goal::on(&name, key)));
        }
        probes.sort_by_key(|probe| probe.server);
        let goals = Goals::new(goals, Keys::of(workload.model()), clients);
        Recheck { probes, goals }
    }
}

impl Records {
    fn add(&mut self, key: &Value, earlier: impl Fn() -> Op, is_ok: bool, is_recent: bool) {
        if is_ok && !self.by_key.contains_key(key) {
            self.by_key.insert(key.clone(), self.list.len());
            self.list.push(Record {
                key: key.clone(),
                earlier: earlier(),
                successes: 0,
                is_failing: false,
                has_worked_again: false,
            });
        }
        if let Some(index) = self.by_key.get(key) {
            let record = &mut self.list[*index];
            record.successes += u64::from(is_ok);
            record.is_failing = !is_ok;
            record.has_worked_again |= is_ok && is_recent;
        }
    }
}

/// Whether several servers executed the reads, or the writes, before the first fault, and no server refused them all.
/// Otherwise only a primary may execute them, and a failover moves that role.
fn is_served_everywhere(
    history: &Operations,
    workload: &dyn Workload,
    clients: Clients,
    writes: bool,
    first_fault_ns: Option<i64>,
) -> bool {
    let (mut tried, mut served) = (BTreeSet::new(), BTreeSet::new());
    let is_early = |it: &&Operation| first_fault_ns.is_none() || it.time_ns < first_fault_ns;
    for operation in history.all.iter().take_while(is_early) {
        let server = clients.worker_of(operation);
        let server = server.and_then(|worker| clients.server_of(worker));
        let is_over = first_fault_ns.is_none() || operation.end_time_ns < first_fault_ns;
        if is_over && workload.writes(history.name(operation), &operation.asked) == writes {
            tried.extend(server);
            served.extend(server.filter(|_| operation.outcome == Outcome::Ok));
        }
    }
    served.len() > 1 && served == tried
}
