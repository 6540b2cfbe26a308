//! A slot map: stores values under numeric handles until they are taken out again.

/// A handle is never reused, so a late lookup finds nothing.
#[derive(Debug)]
pub struct Pending<T> {
    slots: Vec<Slot<T>>,
    free: Vec<u32>,
}

#[derive(Debug)]
struct Slot<T> {
    /// Incremented each time the slot is filled.
    generation: u32,
    value: Option<T>,
}

impl<T> Pending<T> {
    pub fn new() -> Pending<T> {
        Pending {
            slots: Vec::new(),
            free: Vec::new(),
        }
    }

    pub fn put(&mut self, value: T) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            let slot = Slot {
                generation: 0,
                value: None,
            };
            self.slots.push(slot);
            self.slots.len() as u32 - 1
        });
        let slot = &mut self.slots[index as usize];
        slot.generation = slot.generation.wrapping_add(1);
        slot.value = Some(value);
        u64::from(slot.generation) << 32 | u64::from(index)
    }

    pub fn get(&mut self, number: u64) -> Option<&mut T> {
        let slot = self.slots.get_mut(number as u32 as usize)?;
        let same = u64::from(slot.generation) == number >> 32;
        slot.value.as_mut().filter(|_| same)
    }

    pub fn take(&mut self, number: u64) -> Option<T> {
        self.get(number)?;
        self.free.push(number as u32);
        self.slots[number as u32 as usize].value.take()
    }

    /// Returns the handles of all stored values.
    pub fn numbers(&self) -> Vec<u64> {
        let slots = self.slots.iter().enumerate();
        let filled = slots.filter(|(_, slot)| slot.value.is_some());
        filled
            .map(|(at, slot)| u64::from(slot.generation) << 32 | at as u64)
            .collect()
    }

    pub fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        for (at, slot) in self.slots.iter_mut().enumerate() {
            if slot.value.as_ref().is_some_and(|kept| !keeps(kept)) {
                slot.value = None;
                self.free.push(at as u32);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_yields_its_own_value_once() {
        let mut pending = Pending::new();
        let (a, b) = (pending.put("a"), pending.put("b"));
        assert_eq!([pending.take(a), pending.take(a)], [Some("a"), None]);
        let c = pending.put("c");
        assert_eq!([pending.take(a), pending.take(c)], [None, Some("c")]);
        assert_eq!(pending.numbers(), [b]);
        pending.retain(|_| false);
        assert!(pending.get(b).is_none());
    }
}
