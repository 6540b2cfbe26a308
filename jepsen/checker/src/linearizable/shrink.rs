//! Minimizes the counterexample of a part that is not linearizable: finds its longest linearizable prefix, and as few
//! operations as suffice to show the violation.
//!
//! Operations cannot simply be removed, because the reads of a removed write would become invalid. Instead an operation
//! is *weakened*: it may have taken effect at any time after its invocation or not at all, and its result constrains
//! nothing. An operation that is not weakened is *firm*. If there is still no order, the firm operations show the
//! violation by themselves.

use super::budget::Budget;
use super::prepared::Prepare;
use super::search::SearchResult;
use crate::history::{InputError, NEVER, Operation, Operations};
use crate::models::Selected;
use std::time::{Duration, Instant};

/// The configurations that one attempt may visit. An attempt that needs more is discarded, which only makes the
/// counterexample longer.
const STEPS_MAX: u64 = 300_000;
/// The memory that one attempt may use.
const BYTES_MAX: u64 = 64 << 20;
/// The time limit of all attempts for one violation, counted from the verdict.
const TIME_MAX: Duration = Duration::from_secs(20);
/// A part of up to this many calls is short enough to show every operation on which its violation depends.
const SHORT_PART_MAX: usize = 16;

#[derive(Clone, Debug)]
pub struct Violation {
    /// The operations of the part that was checked.
    pub part: Vec<u32>,
    /// The event index of the first completion that makes the history non-linearizable. Unless `prefix_exact` is set,
    /// this is only an upper bound.
    pub prefix: u32,
    pub prefix_exact: bool,
    /// The operation that completes at `prefix`.
    pub breaks: u32,
    /// The operations that show the violation whatever the others did, in order of invocation.
    pub core: Vec<u32>,
    /// The model's own explanation, if it has one. `core` may then extend beyond `prefix`, and rely on the facts about
    /// other operations that this sentence states.
    pub reason: Option<String>,
    /// The error with which a user's model ended the minimization early.
    pub minimization_error: Option<InputError>,
}

struct Shrink<'a> {
    operations: &'a Operations,
    model: &'a dyn Prepare,
    budget: &'a Budget,
    deadline: Instant,
    error: Option<InputError>,
}

/// Builds the counterexample for a part that is known to have no order.
pub fn explain(
    operations: &Operations,
    model: &dyn Prepare,
    part: &[Selected],
    budget: &Budget,
    minimize: bool,
) -> Result<Violation, InputError> {
    let latest = Instant::now() + TIME_MAX;
    let mut shrink = Shrink {
        operations,
        model,
        budget,
        deadline: budget.deadline().map_or(latest, |at| at.min(latest)),
        error: None,
    };
    let prepared = model.prepare(operations, part)?;
    let checked: Vec<u32> = prepared.calls().iter().map(|call| call.operation).collect();
    let mut ends: Vec<(u32, u32)> = prepared
        .calls()
        .iter()
        .filter(|call| call.ended != NEVER)
        .map(|call| (call.ended, call.operation))
        .collect();
    ends.sort_unstable();
    let (good, prefix_exact) = match minimize {
        true => shrink.longest_prefix(part, &ends)?,
        false => (ends.len() - 1, false),
    };
    let (prefix, breaks) = ends[good];
    let witness = prepared
        .witness(operations)
        .filter(|witness| witness.is_self_contained || checked.len() > SHORT_PART_MAX);
    let (core, reason) = match witness {
        Some(witness) => (witness.operations, Some(witness.reason)),
        None => {
            let mut kept = shrink.prefix(part, prefix + 1);
            if minimize {
                shrink.weaken(&mut kept, &prepared.costly_operations())?;
            }
            kept.retain(|it| it.firm && checked.binary_search(&it.operation).is_ok());
            (kept.iter().map(|it| it.operation).collect(), None)
        }
    };
    Ok(Violation {
        part: checked,
        prefix,
        prefix_exact,
        breaks,
        core,
        reason,
        minimization_error: shrink.error,
    })
}

impl Shrink<'_> {
    fn operation(&self, selected: Selected) -> &Operation {
        &self.operations.all[selected.operation as usize]
    }

    /// Returns the operations invoked before the event index `end`. Those that had not completed by then are weakened.
    fn prefix(&self, part: &[Selected], end: u32) -> Vec<Selected> {
        let begun = part
            .iter()
            .filter(|selected| self.operation(**selected).invoked < end);
        let weakened = |selected: &Selected| Selected {
            firm: self.operation(*selected).ended < end,
            ..*selected
        };
        begun.map(weakened).collect()
    }

    fn search(
        &mut self,
        selected: &[Selected],
        mut budget: Budget,
    ) -> Result<SearchResult, InputError> {
        let mut prepared = self.model.prepare(self.operations, selected)?;
        let (result, _) = prepared.search(&mut budget);
        self.error = prepared.error();
        Ok(result)
    }

    /// Returns the number of completions in the longest linearizable prefix, and whether that number is exact.
    fn longest_prefix(
        &mut self,
        part: &[Selected],
        ends: &[(u32, u32)],
    ) -> Result<(usize, bool), InputError> {
        // The prefix with `good` completions has an order, and the one with `bad` has none.
        let (mut good, mut bad) = (0, ends.len());
        while bad - good > 1 {
            let middle = good.midpoint(bad);
            let budget = self.budget.for_search(u64::MAX).before(self.deadline);
            match self.search(&self.prefix(part, ends[middle - 1].0 + 1), budget)? {
                SearchResult::Order => good = middle,
                SearchResult::NoOrder => bad = middle,
                SearchResult::Exhausted => return Ok((bad - 1, false)),
            }
        }
        Ok((good, true))
    }

    /// Weakens the costly operations and then ever smaller groups, as long as no order exists.
    fn weaken(&mut self, kept: &mut Vec<Selected>, costly: &[u32]) -> Result<(), InputError> {
        if let Some(time) = self.model.weakening_time_max() {
            self.deadline = self.deadline.min(Instant::now() + time);
        }
        let is_costly = |index: &usize| costly.binary_search(&kept[*index].operation).is_ok();
        let group: Vec<usize> = (0..kept.len()).filter(is_costly).collect();
        if !group.is_empty() {
            self.try_weakening(kept, &group)?;
        }
        let mut size = kept.len().div_ceil(2);
        loop {
            let mut weakened = false;
            let firm: Vec<usize> = (0..kept.len()).filter(|i| kept[*i].firm).collect();
            for group in firm.chunks(size) {
                if self.error.is_some() || Instant::now() > self.deadline {
                    return Ok(());
                }
                weakened |= self.try_weakening(kept, group)?;
            }
            if size == 1 && !weakened {
                return Ok(());
            }
            size = size.div_ceil(2);
        }
    }

    /// Weakens a group of operations if there is still no order then. Returns whether it did.
    fn try_weakening(
        &mut self,
        kept: &mut Vec<Selected>,
        group: &[usize],
    ) -> Result<bool, InputError> {
        let mut attempt = kept.clone();
        group.iter().for_each(|index| attempt[*index].firm = false);
        let budget = Budget::new(BYTES_MAX)
            .for_search(STEPS_MAX)
            .before(self.deadline);
        let still_violated = self.search(&attempt, budget)? == SearchResult::NoOrder;
        if still_violated {
            *kept = attempt;
        }
        Ok(still_violated)
    }
}
