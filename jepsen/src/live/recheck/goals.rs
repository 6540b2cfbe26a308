//! The successes for which the workers continue after the faults, and the verdict if some never come.

use super::{Clients, key_of};
use crate::checker::Verdict;
use crate::checker::history::Value;
use crate::checker::history::event::Type;
use crate::run::RunResult;
use crate::system::{Completion, Op};
use crate::workload::CheckerReport;
use crate::workload::access::Keys;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A goal with fewer attempts gives only a warning, because a rare or conditional function may need more.
const ATTEMPTS_MIN: u64 = 20;

/// One success of a function. `None` means any key, or any server.
pub(super) struct Goal {
    name: String,
    key: Option<Value>,
    server: Option<usize>,
    attempts: u64,
    last_error: String,
}

#[derive(Default)]
pub struct Goals {
    open: Mutex<Vec<Goal>>,
    keys: Keys,
    clients: Clients,
}

impl Goal {
    pub fn through(name: &str, server: Option<usize>) -> Goal {
        Goal {
            name: name.to_string(),
            key: None,
            server,
            attempts: 0,
            last_error: String::new(),
        }
    }

    pub fn on(name: &str, key: Value) -> Goal {
        Goal {
            key: Some(key),
            ..Goal::through(name, None)
        }
    }

    fn describe(&self) -> String {
        let mut text = format!("`{}`", self.name);
        text.extend(self.key.as_ref().map(|key| format!(" of key {key}")));
        text.extend(self.server.map(|it| format!(" through client {it}")));
        let attempts = self.attempts;
        text += &format!(" worked before, but in none of {attempts} attempts after the faults");
        if !self.last_error.is_empty() {
            text += &format!(": {}", self.last_error);
        }
        text
    }
}

impl Goals {
    pub(super) fn new(goals: Vec<Goal>, keys: Keys, clients: Clients) -> Goals {
        let open = Mutex::new(goals);
        Goals {
            open,
            keys,
            clients,
        }
    }

    pub fn are_met(&self) -> bool {
        self.open().is_empty()
    }

    pub fn learn(&self, worker: usize, op: &Op, done: &Completion) {
        let (server, accesses) = (self.clients.server_of(worker), self.keys.accesses_of(op));
        self.open().retain_mut(|goal| {
            let is_attempt = (goal.server.is_none() || goal.server == server)
                && accesses.iter().any(|access| {
                    access.name == goal.name && goal.key.iter().all(|key| key == key_of(*access))
                });
            if is_attempt {
                goal.attempts += 1;
                goal.last_error.clone_from(&done.note);
            }
            !is_attempt || done.kind != Type::Ok
        });
    }

    /// Adds the goals that were not met to the result. They are no violation, because the refusals may be correct.
    pub fn report(&self, result: &mut RunResult) {
        let open = self.open();
        let Some(goal) = open.iter().max_by_key(|goal| goal.attempts) else {
            return;
        };
        if goal.attempts < ATTEMPTS_MIN {
            let warning = format!("warning: {}", goal.describe());
            return result.failovers.remarks.push(warning);
        }
        result.found.push(CheckerReport {
            checker: "recovery",
            property: "every function works again after the faults".to_string(),
            verdict: Verdict::Unknown(goal.describe()),
            operations: goal.attempts as usize,
            unknown: 0,
            figures: vec![("goals not met", open.len() as u64)],
            lines: Vec::new(),
        });
    }

    fn open(&self) -> MutexGuard<'_, Vec<Goal>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
