//! Places a chosen call, detects dead ends early, and advances the configuration to the next return that needs a choice.

use super::calls::Event;
use super::sets::{clear, is_set, set, use_up, used};
use super::{Blocked, Choice, Configuration, NONE, Search};
use crate::history::NEVER;
use crate::model::{Model, State};

/// If a value has more writers than this, one of them is assumed to remain.
const WRITERS_CHECKED_MAX: usize = 8;

impl<M: Model> Search<'_, M> {
    /// Places a call. An error means a dead end, and lists the used-up kinds that caused it.
    pub(super) fn choose(
        &mut self,
        configuration: &mut Configuration,
        choice: Choice,
    ) -> Result<(), Blocked> {
        let before = configuration.state;
        let class = match choice {
            Choice::Open(call) => {
                set(&mut configuration.done, self.slot[call as usize] as usize);
                configuration.before_unknown = NONE;
                self.class(call)
            }
            Choice::Unknown(kind) => {
                use_up(&mut configuration.used, kind);
                configuration.before_unknown = before;
                self.kinds[kind as usize].class
            }
        };
        configuration.state = self
            .model
            .step(before, class)
            .expect("only legal calls are chosen");
        configuration.resets += u32::from(self.model.resets(class));
        if self.values.is_some() && configuration.state != before {
            if self.model.needs(class).is_none() && self.model.leaves(class).is_some() {
                self.place_unobserved_writes(configuration);
            }
            if let Some(blocked) = self.check_overwrite(configuration, before) {
                return Err(blocked);
            }
        }
        if self.ahead.is_some() && !self.can_satisfy_next_read(configuration) {
            // Had fewer of these calls been placed, one of them could still reset the state that causes the dead end.
            let kinds = configuration.used.iter().map(|(kind, _)| *kind);
            return Err(kinds.filter(|kind| self.resets(*kind)).collect());
        }
        self.settle(configuration);
        Ok(())
    }

    fn resets(&self, kind: u32) -> bool {
        self.model.resets(self.kinds[kind as usize].class)
    }

    /// Places the blind writes that no call must observe, before the blind write that was just placed.
    fn place_unobserved_writes(&mut self, configuration: &mut Configuration) {
        let values = self.values.as_ref().expect("this model has plain values");
        for slot in 0..self.slots {
            let call = self.cursor.open[slot];
            if call == NEVER || is_set(&configuration.done, slot) {
                continue;
            }
            let class = self.calls[call as usize].class;
            let (None, Some(value)) = (self.model.needs(class), self.model.leaves(class)) else {
                continue;
            };
            let seen = values.seen_until.get(&value);
            if seen.is_none_or(|until| *until < configuration.at) {
                set(&mut configuration.done, slot);
            }
        }
    }

    /// Returns `Some` if a call must still observe `value` and no writer of it remains. The result lists the used-up
    /// kinds of writers.
    fn check_overwrite(&self, configuration: &Configuration, value: State) -> Option<Blocked> {
        let values = self.values.as_ref().expect("this model has plain values");
        let last = values.last_seen_by.get(&value)?;
        if self.is_done(configuration, *last) {
            return None;
        }
        let until = self.returned[*last as usize];
        let writers = values.writers.get(&value).map_or(&[][..], Vec::as_slice);
        if writers.len() > WRITERS_CHECKED_MAX {
            return None;
        }
        let mut blocked = Blocked::new();
        let has_writer = writers.iter().any(|writer| match *writer {
            Choice::Open(call) => {
                call != *last
                    && self.invoked[call as usize] < until
                    && !self.is_done(configuration, call)
            }
            Choice::Unknown(kind) => {
                blocked.push(kind);
                let invoked = &self.kinds[kind as usize].invoked;
                let ready = invoked.partition_point(|event| *event < until) as u32;
                ready > used(&configuration.used, kind)
            }
        });
        (!has_writer).then_some(blocked)
    }

    fn is_done(&self, configuration: &Configuration, call: u32) -> bool {
        let at = configuration.at;
        self.returned[call as usize] < at
            || (self.invoked[call as usize] < at
                && is_set(&configuration.done, self.slot[call as usize] as usize))
    }

    /// Returns whether the read that returns next can still be satisfied.
    fn can_satisfy_next_read(&mut self, configuration: &Configuration) -> bool {
        let ahead = self.ahead.as_ref().expect("this model looks ahead");
        let from = ahead.first[configuration.at as usize] as usize;
        let next = ahead.reads[from..]
            .iter()
            .find(|read| !self.is_done(configuration, **read));
        let Some(read) = next.copied() else {
            return true;
        };
        let resets = ahead.resets[self.returned[read as usize] as usize];
        resets > configuration.resets || self.model.leads_to(configuration.state, self.class(read))
    }

    /// Places the legal reads, and advances to the next return of a call that is not placed.
    pub(super) fn settle(&mut self, configuration: &mut Configuration) {
        self.place_reads(configuration);
        loop {
            self.seek(configuration.at);
            let Some(event) = self.events.get(configuration.at as usize) else {
                return;
            };
            match *event {
                Event::Invoke(call) => {
                    configuration.at += 1;
                    let class = self.class(call);
                    if self.is_required(call)
                        && self.model.reads(class)
                        && self.model.step(configuration.state, class).is_some()
                    {
                        set(&mut configuration.done, self.slot[call as usize] as usize);
                    }
                }
                Event::Return(call) => {
                    let slot = self.slot[call as usize] as usize;
                    if !is_set(&configuration.done, slot) {
                        break;
                    }
                    clear(&mut configuration.done, slot);
                    configuration.at += 1;
                }
            }
        }
        if !configuration.used.is_empty() {
            let at = configuration.at;
            configuration
                .used
                .retain(|(kind, _)| self.kinds[*kind as usize].until >= at);
        }
    }

    fn place_reads(&mut self, configuration: &mut Configuration) {
        for slot in 0..self.slots {
            let call = self.cursor.open[slot];
            if call == NEVER || is_set(&configuration.done, slot) {
                continue;
            }
            let class = self.class(call);
            if self.model.reads(class) && self.model.step(configuration.state, class).is_some() {
                set(&mut configuration.done, slot);
                // The read depends on the preceding unknown call, because it would have been placed earlier otherwise.
                configuration.before_unknown = NONE;
            }
        }
    }

    /// Moves the cursor to just before an event.
    pub(super) fn seek(&mut self, at: u32) {
        let cursor = &mut self.cursor;
        while cursor.at < at {
            match self.events[cursor.at as usize] {
                Event::Invoke(call) if self.returned[call as usize] != NEVER => {
                    cursor.open[self.slot[call as usize] as usize] = call;
                }
                Event::Invoke(call) => {
                    let kind = self.kind_of[call as usize];
                    if kind != NEVER {
                        cursor.ready[kind as usize] += 1;
                    }
                }
                Event::Return(call) => cursor.open[self.slot[call as usize] as usize] = NEVER,
            }
            cursor.at += 1;
        }
        while cursor.at > at {
            cursor.at -= 1;
            match self.events[cursor.at as usize] {
                Event::Invoke(call) if self.returned[call as usize] != NEVER => {
                    cursor.open[self.slot[call as usize] as usize] = NEVER;
                }
                Event::Invoke(call) => {
                    let kind = self.kind_of[call as usize];
                    if kind != NEVER {
                        cursor.ready[kind as usize] -= 1;
                    }
                }
                Event::Return(call) => cursor.open[self.slot[call as usize] as usize] = call,
            }
        }
    }
}
