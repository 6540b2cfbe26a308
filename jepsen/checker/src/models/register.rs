//! A register, with or without compare-and-set, and the mutex, which is a register of two values.
//!
//! `register`: read, write. `cas-register`: also cas `[old new]`. Both begin as nil. `mutex`: acquire, release.

use super::{Calls, Interner, Selected, argument, calls_of, keyed, took_effect, unknown_function};
use crate::history::{InputError, Operation, Operations, Value};
use crate::model::{Call, Class, Model, State};

/// The state that a call needs and the state that it writes. `None` means any state, and no change.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Swap {
    needs: Option<State>,
    leaves: Option<State>,
    /// An index into [`Register::transitions`], if the new state depends on the old one.
    transitions: Option<u32>,
}

impl Swap {
    pub fn read(value: State) -> Swap {
        Swap {
            needs: Some(value),
            leaves: None,
            transitions: None,
        }
    }

    pub fn write(value: State) -> Swap {
        Swap {
            needs: None,
            leaves: Some(value),
            transitions: None,
        }
    }

    pub fn cas(old: State, new: State) -> Swap {
        Swap {
            needs: Some(old),
            leaves: Some(new),
            transitions: None,
        }
    }

    pub fn at_transitions(index: usize) -> Swap {
        Swap {
            needs: None,
            leaves: None,
            transitions: Some(index as u32),
        }
    }
}

pub struct Register {
    swaps: Vec<Swap>,
    /// For each call whose new state depends on the old one, its transitions as (state before, state after).
    transitions: Vec<Vec<(State, State)>>,
    /// The state that such a call writes if none of its transitions matches.
    fallback: State,
}

impl Register {
    /// Builds a register from one swap per class. The initial state is 0.
    pub(super) fn with_transitions(
        swaps: Vec<Swap>,
        transitions: Vec<Vec<(State, State)>>,
        fallback: State,
    ) -> Register {
        Register {
            swaps,
            transitions,
            fallback,
        }
    }
}

/// Builds a register with compare-and-set. With `by_key`, values are `[key value]` or have a field `key`, and all
/// operations of the part have the same key.
pub fn cas_register(
    operations: &Operations,
    part: &[Selected],
    by_key: bool,
) -> Result<(Register, Vec<Call>), InputError> {
    build(operations, part, by_key, true)
}

pub fn register(
    operations: &Operations,
    part: &[Selected],
) -> Result<(Register, Vec<Call>), InputError> {
    build(operations, part, false, false)
}

fn build(
    operations: &Operations,
    part: &[Selected],
    by_key: bool,
    with_cas: bool,
) -> Result<(Register, Vec<Call>), InputError> {
    let mut values: Interner<Value> = Interner::default();
    // Every register begins as nil, which is state 0.
    values.of(Value::Nil);
    let calls = calls_of(operations, part, |name, operation| {
        if !by_key {
            return swap(name, operation, with_cas, &mut values);
        }
        let (_, asked, answered) = keyed(operation)?;
        let of_key = Operation {
            asked,
            answered,
            ..operation.clone()
        };
        swap(name, &of_key, with_cas, &mut values)
    })?;
    Ok(into_register(calls))
}

fn into_register(calls: Calls<Swap>) -> (Register, Vec<Call>) {
    (
        Register::with_transitions(calls.classes, vec![], 0),
        calls.calls,
    )
}

fn swap(
    name: &str,
    operation: &Operation,
    with_cas: bool,
    values: &mut Interner<Value>,
) -> Result<Option<Swap>, InputError> {
    match name {
        "read" if !took_effect(operation) => Ok(None),
        "read" => Ok(Some(Swap::read(values.of(operation.answered.clone())))),
        "write" => Ok(Some(Swap::write(values.of(operation.asked.clone())))),
        "cas" if with_cas => {
            let Some((old, new)) = argument(operation)?.pair() else {
                let what = format!("'{}' is no pair [old new]", operation.asked);
                return Err(InputError::at(operation.line, what));
            };
            let (old, new) = (values.of(old.clone()), values.of(new.clone()));
            Ok(Some(Swap::cas(old, new)))
        }
        _ if with_cas => Err(unknown_function(name, operation, "read, write, cas")),
        _ => Err(unknown_function(name, operation, "read, write")),
    }
}

const FREE: State = 0;
const HELD: State = 1;

pub fn mutex(
    operations: &Operations,
    part: &[Selected],
) -> Result<(Register, Vec<Call>), InputError> {
    let calls = calls_of(operations, part, |name, operation| match name {
        "acquire" => Ok(Some(Swap::cas(FREE, HELD))),
        "release" => Ok(Some(Swap::cas(HELD, FREE))),
        _ => Err(unknown_function(name, operation, "acquire, release")),
    })?;
    Ok(into_register(calls))
}

impl Model for Register {
    fn start(&self) -> State {
        0
    }

    #[inline]
    fn step(&mut self, state: State, class: Class) -> Option<State> {
        let swap = self.swaps[class as usize];
        match swap.needs {
            Some(needed) if needed != state => None,
            _ if swap.transitions.is_some() => {
                let matching = self
                    .transitions(class)
                    .iter()
                    .find(|(from, _)| *from == state);
                Some(matching.map_or(self.fallback, |(_, to)| *to))
            }
            _ => Some(swap.leaves.unwrap_or(state)),
        }
    }

    #[inline]
    fn reads(&self, class: Class) -> bool {
        let swap = self.swaps[class as usize];
        swap.leaves.is_none() && swap.transitions.is_none()
    }

    fn plain_values(&self) -> bool {
        true
    }

    #[inline]
    fn needs(&self, class: Class) -> Option<State> {
        self.swaps[class as usize].needs
    }

    #[inline]
    fn leaves(&self, class: Class) -> Option<State> {
        self.swaps[class as usize].leaves
    }

    #[inline]
    fn transitions(&self, class: Class) -> &[(State, State)] {
        let transitions = self.swaps[class as usize].transitions;
        transitions.map_or(&[], |index| &self.transitions[index as usize])
    }
}
