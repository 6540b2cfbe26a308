//! Preprocesses the calls for a search: the order of their events, the groups of equal unknown calls, and the writers
//! and observers of each value.

use super::{Choice, Cursor, Search};
use crate::history::NEVER;
use crate::model::{Call, Class, Model, State};
use rustc_hash::FxHashMap;

#[derive(Clone, Copy)]
pub enum Event {
    Invoke(u32),
    Return(u32),
}

/// A group of equal calls with an unknown outcome.
pub struct UnknownKind {
    pub class: Class,
    /// The events of their invocations.
    pub invoked: Vec<u32>,
    /// After this event, no call can observe what these calls write.
    pub until: u32,
}

/// Indexes by state, for models of plain values ([`Model::plain_values`]).
pub struct Values {
    /// The last call to return among those that must observe the state.
    pub last_seen_by: FxHashMap<State, u32>,
    /// The calls and kinds that write the state.
    pub writers: FxHashMap<State, Vec<Choice>>,
    /// The event after which neither a required call nor a useful unknown one can observe the state.
    pub seen_until: FxHashMap<State, u32>,
}

/// Indexes for models that look ahead.
pub struct Ahead {
    /// The read-only calls that must be placed, in order of return.
    pub reads: Vec<u32>,
    /// For each event, the first of `reads` that returns there or later.
    pub first: Vec<u32>,
    /// For each event, the number of resetting calls invoked before it.
    pub resets: Vec<u32>,
}

impl<'a, M: Model> Search<'a, M> {
    /// Prepares a search. `calls` must be in order of invocation.
    pub fn new(model: &'a mut M, calls: &'a [Call], start: State) -> Search<'a, M> {
        let events = events_of(calls);
        let mut invoked = vec![0; calls.len()];
        let mut returned = vec![NEVER; calls.len()];
        for (at, event) in events.iter().enumerate() {
            match *event {
                Event::Invoke(call) => invoked[call as usize] = at as u32,
                Event::Return(call) => returned[call as usize] = at as u32,
            }
        }
        let (slot, slots) = slots_of(calls.len(), &events, &returned);
        let seen_until = seen_until(model, calls);
        let classes = calls
            .iter()
            .map(|call| call.class as usize + 1)
            .max()
            .unwrap_or(0);
        let mut search = Search {
            model,
            calls,
            start,
            events,
            invoked,
            returned,
            slot,
            slots,
            kinds: Vec::new(),
            kind_of: vec![NEVER; calls.len()],
            values: None,
            ahead: None,
            cursor: Cursor {
                at: 0,
                open: vec![NEVER; slots],
                ready: Vec::new(),
            },
            failed: FxHashMap::default(),
            offered: vec![(0, NEVER); classes],
            round: 0,
            visited: 0,
            bytes: 0,
        };
        search.find_kinds(&seen_until);
        if search.model.plain_values() {
            search.values = Some(search.find_values(seen_until));
        }
        if search.model.looks_ahead() {
            search.ahead = Some(search.find_ahead());
        }
        search.cursor.ready = vec![0; search.kinds.len()];
        search
    }

    fn find_kinds(&mut self, seen_until: &FxHashMap<State, u32>) {
        let mut by_class: FxHashMap<Class, u32> = FxHashMap::default();
        for call in 0..self.calls.len() as u32 {
            let class = self.class(call);
            if self.is_required(call) || self.model.reads(class) {
                continue;
            }
            let until = match self.model.plain_values() {
                false => NEVER,
                true => {
                    let left = states_left(self.model, class);
                    left.filter_map(|left| seen_until.get(&left))
                        .max()
                        .copied()
                        .unwrap_or(0)
                }
            };
            if until <= self.calls[call as usize].invoked {
                continue;
            }
            let until = self.event_after(until);
            let kind = *by_class.entry(class).or_insert_with(|| {
                self.kinds.push(UnknownKind {
                    class,
                    invoked: Vec::new(),
                    until,
                });
                self.kinds.len() as u32 - 1
            });
            self.kinds[kind as usize]
                .invoked
                .push(self.invoked[call as usize]);
            self.kind_of[call as usize] = kind;
        }
    }

    /// Converts an event index of the whole history into an index of this search's events.
    fn event_after(&self, index: u32) -> u32 {
        let position = |event: &Event| match *event {
            Event::Invoke(call) => self.calls[call as usize].invoked,
            Event::Return(call) => self.calls[call as usize].ended,
        };
        match index {
            NEVER => NEVER,
            index => self.events.partition_point(|event| position(event) < index) as u32,
        }
    }

    fn find_values(&self, seen_until: FxHashMap<State, u32>) -> Values {
        let events = seen_until
            .into_iter()
            .map(|(value, until)| (value, self.event_after(until)));
        let mut values = Values {
            last_seen_by: FxHashMap::default(),
            writers: FxHashMap::default(),
            seen_until: events.collect(),
        };
        for call in (0..self.calls.len() as u32).filter(|call| self.is_required(*call)) {
            let class = self.class(call);
            if let Some(value) = self.model.needs(class) {
                let last = values.last_seen_by.entry(value).or_insert(call);
                if self.returned[*last as usize] < self.returned[call as usize] {
                    *last = call;
                }
            }
            for value in states_left(self.model, class) {
                let writers = values.writers.entry(value).or_default();
                writers.push(Choice::Open(call));
            }
        }
        for (index, kind) in self.kinds.iter().enumerate() {
            for value in states_left(self.model, kind.class) {
                let writer = Choice::Unknown(index as u32);
                values.writers.entry(value).or_default().push(writer);
            }
        }
        values
    }

    fn find_ahead(&self) -> Ahead {
        let mut ahead = Ahead {
            reads: Vec::new(),
            first: Vec::with_capacity(self.events.len() + 1),
            resets: Vec::with_capacity(self.events.len() + 1),
        };
        let mut resets = 0;
        for event in &self.events {
            ahead.first.push(ahead.reads.len() as u32);
            ahead.resets.push(resets);
            match *event {
                Event::Return(call) if self.model.reads(self.class(call)) => ahead.reads.push(call),
                Event::Invoke(call) => resets += u32::from(self.model.resets(self.class(call))),
                Event::Return(_) => {}
            }
        }
        ahead.first.push(ahead.reads.len() as u32);
        ahead.resets.push(resets);
        ahead
    }
}

/// Returns, for each value of a model of plain values, the event index after which no call can observe it, so that it
/// no longer matters whether it was written. [`NEVER`] means that it may always be observed.
pub fn seen_until<M: Model>(model: &M, calls: &[Call]) -> FxHashMap<State, u32> {
    let mut until: FxHashMap<State, u32> = FxHashMap::default();
    if !model.plain_values() {
        return until;
    }
    for call in calls.iter().filter(|call| call.ended != NEVER) {
        for value in states_needed(model, call.class) {
            let end = until.entry(value).or_default();
            *end = (*end).max(call.ended);
        }
    }
    // An unknown call on which another call may depend can observe its inputs at any time. This applies transitively.
    let mut writers: FxHashMap<State, Vec<&Call>> = FxHashMap::default();
    for call in calls.iter().filter(|call| call.ended == NEVER) {
        for value in states_left(model, call.class) {
            writers.entry(value).or_default().push(call);
        }
    }
    let mut pending: Vec<State> = until.keys().copied().collect();
    while let Some(value) = pending.pop() {
        let end = until[&value];
        let useful = writers
            .get(&value)
            .into_iter()
            .flatten()
            .filter(|call| call.invoked < end);
        for call in useful {
            for needed in states_needed(model, call.class) {
                if until.insert(needed, NEVER) != Some(NEVER) {
                    pending.push(needed);
                }
            }
        }
    }
    until
}

/// Returns the states on which the call's behaviour depends.
pub fn states_needed<M: Model>(model: &M, class: Class) -> impl Iterator<Item = State> {
    let transitions = model.transitions(class).iter().map(|(from, _)| *from);
    model.needs(class).into_iter().chain(transitions)
}

/// Returns the states that the call may write and that another call may need.
pub fn states_left<M: Model>(model: &M, class: Class) -> impl Iterator<Item = State> {
    let transitions = model.transitions(class).iter().map(|(_, to)| *to);
    model.leaves(class).into_iter().chain(transitions)
}

pub fn events_of(calls: &[Call]) -> Vec<Event> {
    let mut events: Vec<(u32, Event)> = Vec::with_capacity(2 * calls.len());
    for (index, call) in calls.iter().enumerate() {
        events.push((call.invoked, Event::Invoke(index as u32)));
        if call.ended != NEVER {
            events.push((call.ended, Event::Return(index as u32)));
        }
    }
    events.sort_unstable_by_key(|(at, _)| *at);
    events.into_iter().map(|(_, event)| event).collect()
}

/// Assigns a bit to each call that must be placed. Calls that are open at the same time get different bits.
pub fn slots_of(calls: usize, events: &[Event], returned: &[u32]) -> (Vec<u32>, usize) {
    let mut slot = vec![NEVER; calls];
    let mut free: Vec<u32> = Vec::new();
    let mut slots = 0;
    for event in events {
        match *event {
            Event::Invoke(call) if returned[call as usize] != NEVER => {
                slot[call as usize] = free.pop().unwrap_or_else(|| {
                    slots += 1;
                    slots - 1
                });
            }
            Event::Invoke(_) => {}
            Event::Return(call) => free.push(slot[call as usize]),
        }
    }
    (slot, slots as usize)
}
