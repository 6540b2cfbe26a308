//! Allocates the slots in which intents and decisions are stored, lowest first.

use crate::transaction::Slot;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Slots {
    /// No slot from this one on is in use.
    end: u32,
    free: BTreeSet<Slot>,
}

impl Slots {
    /// Returns the slot to use next.
    pub fn lowest_free(&self) -> Slot {
        self.free.first().copied().unwrap_or(Slot(self.end))
    }

    pub fn mark_used(&mut self, slot: Slot) {
        self.free.extend((self.end..slot.0).map(Slot));
        self.free.remove(&slot);
        self.end = self.end.max(slot.0 + 1);
    }

    pub fn mark_free(&mut self, slot: Slot) {
        self.free.insert(slot);
    }
}
