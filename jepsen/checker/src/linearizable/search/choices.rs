//! Lists the calls that the search may place next. The parent module explains why omitting the others loses no order.

use super::calls::{Event, states_needed};
use super::sets::{is_set, used};
use super::{Blocked, Choice, Configuration, NONE, Search};
use crate::history::NEVER;
use crate::model::{Class, Model, State};
use smallvec::SmallVec;

impl<M: Model> Search<'_, M> {
    /// Returns the calls that may be placed next, starting with the one that returns first.
    pub(super) fn choices(
        &mut self,
        configuration: &Configuration,
    ) -> (SmallVec<Choice, 8>, Blocked) {
        let mut choices = SmallVec::new();
        let mut blocked = Blocked::new();
        let Event::Return(target) = self.events[configuration.at as usize] else {
            unreachable!("a configuration is before a return")
        };
        if self.may_follow(configuration, self.class(target)) {
            choices.push(Choice::Open(target));
        }
        self.round += 1;
        let target_class = self.class(target) as usize;
        self.offered[target_class] = (self.round, NEVER);
        for slot in 0..self.slots {
            let call = self.cursor.open[slot];
            if call == NEVER || call == target || is_set(&configuration.done, slot) {
                continue;
            }
            let class = self.class(call);
            // Among equal calls, only the one that returns first is offered, because they can swap places in any order.
            let (round, index) = self.offered[class as usize];
            if round == self.round {
                if let Some(Choice::Open(other)) = choices.get_mut(index as usize)
                    && self.returned[call as usize] < self.returned[*other as usize]
                {
                    *other = call;
                }
                continue;
            }
            // An open read that is not placed is illegal in this state.
            if !self.model.reads(class) && self.may_follow(configuration, class) {
                self.offered[class as usize] = (self.round, choices.len() as u32);
                choices.push(Choice::Open(call));
            }
        }
        match self.values.is_some() {
            true => self.offer_needed_unknown(configuration, &mut choices, &mut blocked),
            false if self.model.accumulates() => {
                self.offer_suppliers(configuration, &mut choices, &mut blocked)
            }
            false => {
                for kind in 0..self.kinds.len() as u32 {
                    if self.is_available(configuration, kind, &mut blocked) {
                        self.offer_unknown(configuration, kind, &mut choices);
                    }
                }
            }
        }
        (choices, blocked)
    }

    fn is_available(
        &self,
        configuration: &Configuration,
        kind: u32,
        blocked: &mut Blocked,
    ) -> bool {
        let ready = self.cursor.ready[kind as usize];
        if ready == 0 || self.kinds[kind as usize].until < configuration.at {
            return false;
        }
        let has_unused = ready > used(&configuration.used, kind);
        if !has_unused && !blocked.contains(&kind) {
            blocked.push(kind);
        }
        has_unused
    }

    /// Offers an unknown call, unless it would leave the state unchanged.
    fn offer_unknown(
        &mut self,
        configuration: &Configuration,
        kind: u32,
        choices: &mut SmallVec<Choice, 8>,
    ) {
        let class = self.kinds[kind as usize].class;
        let after = self.model.step(configuration.state, class);
        if after.is_some_and(|after| after != configuration.state)
            && self.may_follow(configuration, class)
        {
            choices.push(Choice::Unknown(kind));
        }
    }

    /// Offers the unknown calls that write a value which an open call needs, directly or through other unknown calls.
    fn offer_needed_unknown(
        &mut self,
        configuration: &Configuration,
        choices: &mut SmallVec<Choice, 8>,
        blocked: &mut Blocked,
    ) {
        if self.kinds.is_empty() {
            return;
        }
        let mut required: SmallVec<State, 16> = SmallVec::new();
        for slot in 0..self.slots {
            let call = self.cursor.open[slot];
            if call == NEVER || is_set(&configuration.done, slot) {
                continue;
            }
            for value in states_needed(self.model, self.class(call)) {
                if !required.contains(&value) {
                    required.push(value);
                }
            }
        }
        let mut at = 0;
        while let Some(value) = required.get(at).copied() {
            at += 1;
            let mut offered: SmallVec<u32, 8> = SmallVec::new();
            let values = self.values.as_ref().expect("this model has plain values");
            // Kinds come after calls in the list of writers.
            for writer in values.writers.get(&value).into_iter().flatten().rev() {
                let Choice::Unknown(kind) = *writer else {
                    break;
                };
                if !self.is_available(configuration, kind, blocked) {
                    continue;
                }
                for needed in states_needed(self.model, self.kinds[kind as usize].class) {
                    if !required.contains(&needed) {
                        required.push(needed);
                    }
                }
                if !offered.contains(&kind) {
                    offered.push(kind);
                }
            }
            for kind in offered {
                self.offer_unknown(configuration, kind, choices);
            }
        }
    }

    /// Offers, for each open call, one unknown call that supplies something that it needs.
    fn offer_suppliers(
        &mut self,
        configuration: &Configuration,
        choices: &mut SmallVec<Choice, 8>,
        blocked: &mut Blocked,
    ) {
        let mut offered: SmallVec<u32, 8> = SmallVec::new();
        for slot in 0..self.slots {
            let call = self.cursor.open[slot];
            if call == NEVER || is_set(&configuration.done, slot) {
                continue;
            }
            let class = self.class(call);
            let supplier = (0..self.kinds.len() as u32).find(|kind| {
                let update = self.kinds[*kind as usize].class;
                self.model.supplies(configuration.state, update, class)
                    && self.is_available(configuration, *kind, blocked)
            });
            if let Some(kind) = supplier.filter(|kind| !offered.contains(kind)) {
                offered.push(kind);
                self.offer_unknown(configuration, kind, choices);
            }
        }
    }

    /// Returns whether the call is legal here and depends on the preceding unknown call, if there is one.
    fn may_follow(&mut self, configuration: &Configuration, class: Class) -> bool {
        let Some(after) = self.model.step(configuration.state, class) else {
            return false;
        };
        configuration.before_unknown == NONE
            || self.model.step(configuration.before_unknown, class) != Some(after)
    }
}
