//! Finds out what the functions of a user's generator do: which only read, and which a correct system never refuses.
//!
//! The functions of a built-in model are known by their names. A model program is tried on a sample of the requests.

use crate::checker::cli::ModelChoice;
use crate::checker::history::Value;
use crate::checker::linearizable::{Specification, Step};
use crate::system::Op;
use crate::workload::access::{self, Access, Keys};
use std::collections::BTreeSet;

/// The updates of the built-in models that have no condition. A `dequeue` has none after an `enqueue`.
const UNCONDITIONAL: [&str; 11] = [
    "write",
    "w",
    "put",
    "append",
    "add",
    "inc",
    "increment",
    "enqueue",
    "dequeue",
    "request",
    "generate",
];
/// The updates of the built-in models that destroy the old value.
const OVERWRITING: [&str; 5] = ["write", "w", "put", "delete", "cas"];
/// The reads of the built-in models that return the state of one object.
const PLAIN_READS: [&str; 4] = ["read", "r", "get", "seen"];
const DISTINCT_READS_MAX: usize = 16;

pub struct Functions {
    pub keys: Keys,
    /// The functions of `final_reads`, and those that never changed the state of a model program.
    reads: BTreeSet<&'static str>,
    /// The functions that a model program allowed in every state. `None` for a built-in model.
    allowed: Option<BTreeSet<&'static str>>,
    /// Distinct requests that only read.
    sample_reads: Vec<Op>,
}

/// The functions that did each thing in some state of a model program.
#[derive(Default)]
struct Behaviour {
    accepted: BTreeSet<&'static str>,
    refused: BTreeSet<&'static str>,
    changed: BTreeSet<&'static str>,
}

impl Functions {
    pub fn new(model: &ModelChoice, sample: &[Op], final_reads: &[Op]) -> Functions {
        let mut functions = Functions {
            keys: Keys::of(Some(model)),
            reads: final_reads.iter().map(|read| read.f).collect(),
            allowed: None,
            sample_reads: Vec::new(),
        };
        // A transaction reads or writes by its steps.
        functions.reads.remove(access::TXN);
        if model.command.is_some() {
            // The check of the history reports a program that fails.
            let program = model.start_program().ok().flatten();
            let tried = program.and_then(|it| Behaviour::of(&*it, functions.keys, sample).ok());
            let tried = tried
                .filter(|it| !it.changed.is_empty())
                .unwrap_or_default();
            functions.reads.extend(&tried.accepted - &tried.changed);
            let always = &tried.accepted - &tried.refused;
            functions.allowed = Some(&always | &functions.reads);
        }
        for op in final_reads.iter().chain(sample) {
            for access in functions.keys.accesses_of(op) {
                let read = functions.keys.request(op, access);
                if functions.is_plain_read(access.name)
                    && functions.sample_reads.len() < DISTINCT_READS_MAX
                    && !functions.sample_reads.contains(&read)
                {
                    functions.sample_reads.push(read);
                }
            }
        }
        functions
    }

    pub fn has_own_model(&self) -> bool {
        self.allowed.is_some()
    }

    pub fn is_read(&self, name: &str) -> bool {
        self.reads.contains(name) || access::is_read(name)
    }

    fn is_plain_read(&self, name: &str) -> bool {
        PLAIN_READS.contains(&name) || (self.has_own_model() && self.is_read(name))
    }

    pub fn is_unconditional(&self, name: &str) -> bool {
        match &self.allowed {
            Some(allowed) => allowed.contains(name),
            None => UNCONDITIONAL.contains(&name) || PLAIN_READS.contains(&name),
        }
    }

    pub fn may_overwrite(&self, name: &str) -> bool {
        match self.has_own_model() {
            true => !self.is_read(name),
            false => OVERWRITING.contains(&name),
        }
    }

    /// Returns the requests that read the object with this key. An object without a key may have several readers.
    pub fn reads_of(&self, key: &Value) -> Vec<Op> {
        let Some(read) = self.sample_reads.first().filter(|_| !key.is_nil()) else {
            return self.sample_reads.clone();
        };
        let access = self.keys.accesses_of(read)[0];
        vec![match access.key.is_nil() {
            true => read.clone(),
            false => self.keys.request(read, Access { key, ..access }),
        }]
    }
}

impl Behaviour {
    /// Runs the sample on one object. Each request is also tried in the initial state, and in the state that it leaves.
    fn of(
        program: &dyn Specification<State = Value>,
        keys: Keys,
        sample: &[Op],
    ) -> Result<Behaviour, String> {
        let (mut behaviour, mut state) = (Behaviour::default(), program.initial());
        for op in sample {
            let (key, value) = keys.split(op.key.as_ref(), &op.value);
            let step = Step {
                f: op.f.to_string(),
                key: Some(key.clone()).filter(|key| !key.is_nil()),
                value: value.clone(),
                result: None,
            };
            let mut apply = |state: &Value| {
                let next = program.step(state, &step)?;
                match next.is_empty() {
                    true => behaviour.refused.insert(op.f),
                    false => behaviour.accepted.insert(op.f),
                };
                let other = next.into_iter().find(|it| it != state);
                behaviour.changed.extend(other.as_ref().map(|_| op.f));
                Ok::<_, String>(other)
            };
            apply(&program.initial())?;
            if let Some(next) = apply(&state)? {
                apply(&next)?;
                state = next;
            }
        }
        Ok(behaviour)
    }
}
