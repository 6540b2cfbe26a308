//! The workload `custom`, whose requests come from the user's generator.
//!
//! Each client has its own generator, so that a client's requests can depend on its earlier ones. One more generator
//! supplies the values for the harness's own writes. Those have no condition, so they never leave a lock held.
//! `functions` finds out what the requests do, and `shaping` makes sure that they give evidence.

mod functions;
mod shaping;
#[cfg(test)]
mod tests;

use super::generator::{GeneratorCommand, Requests};
use super::protocol::CUSTOM;
use crate::checker::cli::{ModelChoice, ModelName};
use crate::checker::history::event::Type;
use crate::checker::history::{InputError, Operations, Value};
use crate::rng::SeededRng;
use crate::system::{Completion, Guarantees, Op};
use crate::workload::access::{self, Access};
use crate::workload::{CheckerReport, Expectation, Generator, Interface, Workload};
use anyhow::bail;
use functions::Functions;
use shaping::{Replacement, Shaping};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The number of the harness's own requests that are read before the run, which finds a broken generator early.
const OWN_REQUESTS: usize = 10_000;
/// The sample has this many requests of the harness's generator, and of the first few others, which may have other roles.
const SAMPLE_REQUESTS: usize = 100;
const SAMPLED_CLIENTS: usize = 8;
/// The number of the harness's own requests that are searched for one function.
const SEARCH_MAX: usize = 1_000;
/// The messages that a queue keeps. A dequeue with an unknown outcome may remove one unseen.
const QUEUE_RESERVE: i64 = 16;
/// The same if values repeat. The search for an order is then exponential in the length of the queue.
const QUEUE_RESERVE_WITH_REPEATS: i64 = 1;

pub struct Custom {
    /// The generators by worker. They start early, because a runtime may start slowly.
    generators: Vec<Arc<Mutex<Requests>>>,
    shared: Arc<Shared>,
    final_reads: Vec<Op>,
    /// The request that empties a queue in the end. `None` if values repeat, because a long queue is then too slow to check.
    dequeue: Option<Op>,
    /// The first request of the harness's own generator.
    any_request: Op,
}

struct Shared {
    functions: Functions,
    shaping: Mutex<Shaping>,
    own_requests: Mutex<Requests>,
    /// The keys and values of the harness's own writes.
    own_writes: Mutex<BTreeSet<(Value, Value)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Custom {
    pub fn new(
        command: &GeneratorCommand,
        model: &ModelChoice,
        final_reads: Vec<Op>,
        has_faults: bool,
    ) -> anyhow::Result<Custom> {
        let mut own_requests = Requests::start(command, command.clients)?;
        own_requests.read_ahead(OWN_REQUESTS)?;
        let generators = (0..command.clients).map(|index| Requests::start(command, index));
        let mut generators = generators.collect::<anyhow::Result<Vec<_>>>()?;
        let mut sample = Vec::from_iter(own_requests.ahead().take(SAMPLE_REQUESTS).cloned());
        for requests in generators.iter_mut().take(SAMPLED_CLIENTS) {
            // The worker reports an error when it gets there.
            let _ = requests.read_ahead(SAMPLE_REQUESTS);
            sample.extend(requests.ahead().cloned());
        }
        let is_queue = model.model == Some(ModelName::Queue);
        let is_unique = is_queue && has_unique_messages(&sample);
        let reserve = match (has_faults && is_queue, is_unique) {
            (true, true) => QUEUE_RESERVE,
            (true, false) => QUEUE_RESERVE_WITH_REPEATS,
            (false, _) => 0,
        };
        let dequeue = sample.iter().find(|op| is_unique && op.f == "dequeue");
        let share = |requests| Arc::new(Mutex::new(requests));
        Ok(Custom {
            generators: generators.into_iter().map(share).collect(),
            shared: Arc::new(Shared {
                functions: Functions::new(model, &sample, &final_reads),
                shaping: Mutex::new(Shaping::with_reserve(reserve)),
                own_requests: Mutex::new(own_requests),
                own_writes: Mutex::default(),
            }),
            final_reads,
            dequeue: dequeue.cloned(),
            any_request: sample.swap_remove(0),
        })
    }
}

fn has_unique_messages(sample: &[Op]) -> bool {
    let (mut messages, mut seen) = (
        sample.iter().filter(|op| op.f == "enqueue"),
        BTreeSet::new(),
    );
    messages.all(|op| seen.insert((&op.key, &op.value)))
}

impl Shared {
    /// A model program may lack a condition that the system has, because failed operations never reach it. So does
    /// the model `queue` if the queue has a capacity. The probe of a `dequeue` begins with an `enqueue`.
    fn is_unconditional(&self, name: &str) -> bool {
        let was_refused = |name| lock(&self.shaping).was_refused(name);
        let has_condition = (self.functions.has_own_model() && was_refused(name))
            || (matches!(name, "enqueue" | "dequeue") && was_refused("enqueue"));
        self.functions.is_unconditional(name) && !has_condition
    }

    /// Returns a write from the harness's own generator, for `key` if there is one. Prefers a value that the harness has
    /// not written to that key yet.
    fn own_write(&self, is_wanted: impl Fn(&str) -> bool, key: Option<&Value>) -> Option<Op> {
        let (keys, mut requests) = (self.functions.keys, lock(&self.own_requests));
        let mut repeated = None;
        for op in std::iter::from_fn(|| requests.next().ok()).take(SEARCH_MAX) {
            let mut accesses = keys.accesses_of(&op).into_iter();
            let Some(access) = accesses.find(|it| is_wanted(it.name)) else {
                continue;
            };
            let key = key.unwrap_or(access.key);
            let write = Some(keys.request(&op, Access { key, ..access }));
            let written = (key.clone(), access.value.clone());
            if access.value.is_nil() || lock(&self.own_writes).insert(written) {
                return write;
            }
            repeated = write;
        }
        repeated
    }
}

impl Workload for Custom {
    fn name(&self) -> &'static str {
        CUSTOM
    }

    fn about(&self) -> &'static str {
        "the requests of a generator"
    }

    /// The closest one. No client is chosen by the interface of this workload.
    fn interface(&self) -> Interface {
        Interface::Register
    }

    /// A second call for a worker continues the requests of the first.
    fn generator(&self, worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(WorkerGenerator {
            requests: self.generators[worker].clone(),
            shared: self.shared.clone(),
            failure: None,
            faults: 0,
            refused: None,
            has_failed: false,
        })
    }

    fn write(&self, attempt: i64) -> Op {
        let write = self.final_write(attempt);
        write.unwrap_or_else(|| self.any_request.clone())
    }

    fn final_write(&self, _attempt: i64) -> Option<Op> {
        let shared = &self.shared;
        let is_wanted = |name: &str| {
            name != "dequeue" && !shared.functions.is_read(name) && shared.is_unconditional(name)
        };
        shared.own_write(is_wanted, None)
    }

    fn last(&self) -> Vec<Op> {
        self.final_reads.clone()
    }

    fn read_back(&self) -> Vec<Op> {
        let keys = lock(&self.shared.shaping).keys_to_read_back();
        let reads = keys
            .iter()
            .flat_map(|it| self.shared.functions.reads_of(it));
        // The model `convergence` allows no write after such a read.
        let final_reads = self.final_reads.iter().filter(|op| op.f != "final-read");
        let dequeues = keys.iter().filter_map(|key| {
            let dequeue = self.dequeue.clone()?;
            let has_messages = lock(&self.shared.shaping).has_messages(key);
            let key = Some(key.clone()).filter(|key| !key.is_nil());
            has_messages.then_some(Op { key, ..dequeue })
        });
        let mut distinct = Vec::new();
        for read in final_reads.cloned().chain(reads).chain(dequeues) {
            if !distinct.contains(&read) {
                distinct.push(read);
            }
        }
        distinct
    }

    fn writes(&self, f: &str, value: &Value) -> bool {
        let functions = &self.shared.functions;
        match access::steps(f, value) {
            Some(steps) => steps.iter().any(|step| !functions.is_read(step.name)),
            None => !functions.is_read(f),
        }
    }

    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        let shared = &self.shared;
        let Access { name, key, .. } = shared.functions.keys.accesses_of(earlier).pop()?;
        match (name, previous.map(|(op, _)| op.f)) {
            _ if !shared.is_unconditional(name) => None,
            ("dequeue", None) => shared.own_write(|it| it == "enqueue", Some(key)),
            ("dequeue", Some("enqueue")) => Some(earlier.clone()),
            (_, Some(_)) => None,
            _ if shared.functions.is_read(name) => Some(earlier.clone()),
            _ => shared.own_write(|it| it == name, Some(key)),
        }
    }

    fn on_fault(&self) {
        lock(&self.shared.shaping).on_fault();
    }

    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    /// Only the user's model can judge these requests.
    fn judge(&self, _: &Operations, _: Guarantees) -> Result<Vec<CheckerReport>, InputError> {
        Err(InputError::at(0, "the workload custom needs a model"))
    }
}

struct WorkerGenerator {
    requests: Arc<Mutex<Requests>>,
    shared: Arc<Shared>,
    failure: Option<anyhow::Error>,
    /// The number of faults before the current request.
    faults: u64,
    /// The refused requests since the last success. `None` until the first success.
    refused: Option<Vec<Op>>,
    /// Whether the last request did not succeed.
    has_failed: bool,
}

impl WorkerGenerator {
    fn replace(&self, replacement: Replacement) -> Option<Op> {
        match replacement {
            // The queue may be full.
            Replacement::Enqueue(_) if self.has_failed => None,
            Replacement::Enqueue(key) => self.shared.own_write(|it| it == "enqueue", Some(&key)),
            Replacement::Read(key) => {
                let read = self.shared.functions.reads_of(&key).into_iter().next()?;
                // A read that may never succeed would block the key for good.
                let is_reliable = |it: &Access| {
                    *it.key == key && !lock(&self.shared.shaping).was_refused(it.name)
                };
                let accesses = self.shared.functions.keys.accesses_of(&read);
                accesses.iter().all(is_reliable).then_some(read)
            }
        }
    }
}

impl Generator for WorkerGenerator {
    fn next(&mut self, _rng: &mut SeededRng) -> Op {
        let op = match lock(&self.requests).next() {
            Ok(op) => op,
            Err(error) => {
                self.failure = Some(error);
                // `check` ends the run before this operation is sent.
                return Op::new(CUSTOM, Value::Nil);
            }
        };
        let (functions, shaping) = (&self.shared.functions, &self.shared.shaping);
        let replacement = lock(shaping).replacement(functions, &op);
        let op = replacement.and_then(|it| self.replace(it)).unwrap_or(op);
        let mut shaping = lock(shaping);
        shaping.on_invoke(functions, &op);
        self.faults = shaping.faults();
        op
    }

    fn learn(&mut self, op: &Op, done: &Completion) {
        let (functions, mut shaping) = (&self.shared.functions, lock(&self.shared.shaping));
        shaping.learn(functions, op, done, self.faults);
        self.has_failed = done.kind != Type::Ok;
        match (done.kind, &mut self.refused) {
            (Type::Ok, refused) => {
                let refused = refused.replace(Vec::new()).unwrap_or_default();
                refused
                    .iter()
                    .for_each(|op| shaping.on_refusal(functions, op));
            }
            (Type::Fail, Some(refused)) if shaping.faults() == 0 => refused.push(op.clone()),
            _ => {}
        }
    }

    fn check(&self) -> anyhow::Result<()> {
        match &self.failure {
            None => Ok(()),
            Some(error) => bail!("{error:#}"),
        }
    }
}
