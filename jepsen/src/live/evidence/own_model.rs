//! Asks a user's model program whether an operation observed the state.
//!
//! An operation observes if some state contradicts its result. The candidates are the initial state, which a system
//! that has lost everything would have, the state that the operation leaves, and one that a late write leaves.

use crate::checker::history::{Operation, Operations, Outcome, Value};
use crate::checker::linearizable::{Specification, Step};
use crate::workload::access::Keys;

pub struct OwnModel<'a> {
    history: &'a Operations,
    keys: Keys,
    program: Box<dyn Specification<State = Value>>,
    late_state: Option<Value>,
}

impl<'a> OwnModel<'a> {
    pub fn new(
        history: &'a Operations,
        keys: Keys,
        program: Box<dyn Specification<State = Value>>,
    ) -> OwnModel<'a> {
        let mut model = OwnModel {
            history,
            keys,
            program,
            late_state: None,
        };
        let initial = model.program.initial();
        let successes = history.all.iter().filter(|it| it.outcome == Outcome::Ok);
        model.late_state = successes.rev().find_map(|operation| {
            let states = model.next_states(&initial, operation)?;
            states.into_iter().find(|state| *state != initial)
        });
        model
    }

    pub fn observes(&self, operation: &Operation) -> bool {
        let contradicts = |state: &Value| {
            let states = self.next_states(state, operation);
            states.is_some_and(|states| states.is_empty())
        };
        let states = self.next_states(&self.program.initial(), operation);
        states.is_some_and(|states| {
            states.is_empty()
                || states
                    .iter()
                    .take(1)
                    .chain(&self.late_state)
                    .any(contradicts)
        })
    }

    /// Returns `None` if the program has failed.
    fn next_states(&self, state: &Value, operation: &Operation) -> Option<Vec<Value>> {
        let (f, key) = (self.history.name(operation), operation.key.as_ref());
        let (key, value) = self.keys.split(key, &operation.asked);
        let (_, result) = self.keys.split(operation.key.as_ref(), &operation.answered);
        let step = Step {
            f: f.to_string(),
            key: Some(key.clone()).filter(|key| !key.is_nil()),
            value: value.clone(),
            result: Some(result.clone()),
        };
        self.program.step(state, &step).ok()
    }
}
