//! Searches for an order of calls that their model allows. This is the algorithm of Wing and Gong with Lowe's two
//! improvements: failed configurations are memoized, and a call is linearized (*placed*) just in time, only when a call
//! that returns needs it. An *unknown* call is one whose outcome is unknown, and a *kind* is a group of equal unknown
//! calls.
//!
//! Sources: Wing and Gong, "Testing and verifying concurrent objects" (1993); Lowe, "Testing for linearizability" (2017).
//! Further optimizations, each with the reason why it loses no order:
//!
//! - A read is placed as soon as it is legal. It changes nothing, so whatever could follow it later can follow it now.
//! - An unknown call is placed only if the next call depends on it. Otherwise the order without it is legal too, and
//!   the call stays available. Equal unknown calls are interchangeable, so only their number matters.
//! - A configuration that failed with some unknown calls used also fails with more of them used. Only the kinds that
//!   ran out on the way to that failure (*blocked* kinds) matter, because any number of the others gives the same
//!   search.
//! - An unknown call is dropped if no later call observes the value that it writes, for the same reason as above.
//! - A state that a later read rules out is not explored ([`Model::leads_to`]). For models of plain values, a value
//!   that a call must still observe is not overwritten if no writer of it remains.
//! - If a model [accumulates](Model::accumulates), an unknown call is placed only for an open call that needs it. The
//!   order of such calls does not matter, so only one is offered for each open call.
//! - A blind write whose value no call must still observe is placed, unobserved, right before the next blind write.

mod calls;
mod choices;
mod placement;
mod sets;

pub use calls::{seen_until, states_left};

use crate::history::NEVER;
use crate::linearizable::budget::Budget;
use crate::model::{Call, Class, Model, State};
use calls::{Ahead, Event, UnknownKind, Values};
use rustc_hash::FxHashMap;
use sets::{Bits, Used, heap, is_within};
use smallvec::SmallVec;

/// Marks the absence of a state.
const NONE: State = State::MAX;
/// The maximum number of sets of used unknown calls that are memoized for one configuration. The oldest is evicted.
const SETS_KEPT: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SearchResult {
    /// An order exists.
    Order,
    /// No order exists.
    NoOrder,
    /// The budget ran out before a verdict.
    Exhausted,
}

/// A node of the search: the calls placed so far, and the resulting state.
#[derive(Clone)]
struct Configuration {
    /// The next event, which is the return of a call that is not placed yet.
    at: u32,
    state: State,
    /// The open (invoked, not yet returned) calls that are placed. Each open call has one bit, its slot.
    done: Bits,
    /// The number of placed unknown calls of each kind.
    used: Used,
    /// The number of placed calls that reset the state.
    resets: u32,
    /// The state before the unknown call that was just placed. The next call must depend on that call.
    before_unknown: State,
}

#[derive(PartialEq, Eq, Hash)]
struct Key {
    at: u32,
    state: State,
    before_unknown: State,
    done: Bits,
}

struct Frame {
    configuration: Configuration,
    choices: SmallVec<Choice, 8>,
    next: u32,
    /// The kinds that the search needed from this frame on, but whose calls were all used.
    blocked: Blocked,
    /// The bytes that this frame took from the budget.
    bytes: usize,
}

type Blocked = SmallVec<u32, 4>;

#[derive(Clone, Copy)]
enum Choice {
    Open(u32),
    Unknown(u32),
}

pub struct Search<'a, M> {
    model: &'a mut M,
    calls: &'a [Call],
    start: State,
    events: Vec<Event>,
    /// The invocation and return event of each call. Unknown calls return at [`NEVER`].
    invoked: Vec<u32>,
    returned: Vec<u32>,
    /// Each call's bit in `done`.
    slot: Vec<u32>,
    slots: usize,
    kinds: Vec<UnknownKind>,
    /// The kind of each unknown call, or [`NEVER`] if the call is of no use.
    kind_of: Vec<u32>,
    values: Option<Values>,
    ahead: Option<Ahead>,
    cursor: Cursor,
    failed: FxHashMap<Key, SmallVec<Used, 1>>,
    /// For each class, the last round in which it was offered, and its index among that round's choices.
    offered: Vec<(u64, u32)>,
    round: u64,
    /// The number of configurations visited.
    pub visited: u64,
    /// The size of `failed`.
    bytes: usize,
}

/// The calls that are open just before an event.
struct Cursor {
    at: u32,
    /// The open call in each slot.
    open: Vec<u32>,
    /// The number of invoked calls of each kind.
    ready: Vec<u32>,
}

impl<M: Model> Search<'_, M> {
    fn class(&self, call: u32) -> Class {
        self.calls[call as usize].class
    }

    fn is_required(&self, call: u32) -> bool {
        self.returned[call as usize] != NEVER
    }

    /// Returns the bytes that the finished search can return to its budget.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn run(&mut self, budget: &mut Budget) -> SearchResult {
        let mut configuration = Configuration {
            at: 0,
            state: self.start,
            done: std::iter::repeat_n(0, self.slots.div_ceil(64)).collect(),
            used: Used::new(),
            resets: 0,
            before_unknown: NONE,
        };
        self.settle(&mut configuration);
        let mut stack: Vec<Frame> = Vec::new();
        let mut pending = Some(configuration);
        loop {
            if let Some(configuration) = pending.take() {
                if configuration.at as usize == self.events.len() {
                    return SearchResult::Order;
                }
                if let Some(set) = self.failed_with(&configuration) {
                    let kinds = set.iter().map(|(kind, _)| *kind).collect();
                    block(stack.last_mut(), kinds);
                } else {
                    self.visited += 1;
                    let (choices, blocked) = self.choices(&configuration);
                    let bytes = size_of::<Frame>()
                        + heap_of(&configuration)
                        + heap(&choices)
                        + heap(&blocked);
                    if !budget.take(1, bytes + self.model.grown()) || self.model.is_interrupted() {
                        return SearchResult::Exhausted;
                    }
                    stack.push(Frame {
                        configuration,
                        choices,
                        next: 0,
                        blocked,
                        bytes,
                    });
                }
            }
            let Some(frame) = stack.last_mut() else {
                return SearchResult::NoOrder;
            };
            match frame.choices.get(frame.next as usize).copied() {
                Some(choice) => {
                    frame.next += 1;
                    // The last choice of a configuration needs no copy of it, but its key is needed when it fails.
                    let mut configuration = frame.configuration.clone();
                    self.seek(configuration.at);
                    match self.choose(&mut configuration, choice) {
                        Ok(()) => pending = Some(configuration),
                        Err(blocked) => block(stack.last_mut(), blocked),
                    }
                }
                None => {
                    let failed = stack.pop().expect("the stack is not empty");
                    budget.give_back(failed.bytes);
                    let grown = self.memoize(failed.configuration, &failed.blocked);
                    block(stack.last_mut(), failed.blocked);
                    self.bytes += grown;
                    if !budget.take(0, grown) {
                        return SearchResult::Exhausted;
                    }
                }
            }
        }
    }

    /// Returns the used calls with which this configuration failed before, if they are all used now too.
    fn failed_with(&self, configuration: &Configuration) -> Option<&Used> {
        if self.failed.is_empty() {
            return None;
        }
        let key = Key {
            at: configuration.at,
            state: configuration.state,
            before_unknown: configuration.before_unknown,
            done: configuration.done.clone(),
        };
        let sets = self.failed.get(&key).map_or(&[][..], SmallVec::as_slice);
        sets.iter().find(|set| is_within(set, &configuration.used))
    }

    /// Memoizes that the configuration fails with its current use of the blocked kinds. Returns the bytes that this
    /// takes.
    fn memoize(&mut self, mut configuration: Configuration, blocked: &Blocked) -> usize {
        configuration
            .used
            .retain(|(kind, _)| blocked.contains(kind));
        let heap = heap_of(&configuration);
        let key = Key {
            at: configuration.at,
            state: configuration.state,
            before_unknown: configuration.before_unknown,
            done: configuration.done,
        };
        let sets = self.failed.entry(key).or_default();
        let old_len = sets.len();
        sets.retain(|set| !is_within(&configuration.used, set));
        if sets.len() == SETS_KEPT {
            sets.remove(0);
        }
        sets.push(configuration.used);
        match old_len {
            // The size is doubled, because a hash table that has just grown is half empty.
            0 => 2 * size_of::<(Key, SmallVec<Used, 1>)>() + heap,
            old_len if sets.len() > old_len => size_of::<Used>() + heap,
            _ => 0,
        }
    }
}

fn heap_of(configuration: &Configuration) -> usize {
    heap(&configuration.done) + heap(&configuration.used)
}

/// Adds kinds to the frame's blocked kinds.
fn block(frame: Option<&mut Frame>, kinds: Blocked) {
    if let Some(frame) = frame {
        let new = kinds
            .into_iter()
            .filter(|kind| !frame.blocked.contains(kind))
            .collect::<Blocked>();
        frame.blocked.extend(new);
    }
}
