//! Minimizes the counterexample of a part that is not linearizable: finds its longest linearizable prefix, and as few
//! operations as suffice to show the violation.
//!
//! Operations cannot simply be removed, because the reads of a removed write would become invalid. Instead an operation
//! is *weakened*: it may have taken effect at any time after its invocation or not at all, and its result constrains
//! nothing. An operation that is not weakened is *firm*. If there is still no order, the firm operations show the
//! violation by themselves.

use super::budget::Budget;
use super::prepared::ModelKind;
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
}

struct Shrink<'a> {
    operations: &'a Operations,
    kind: ModelKind,
    budget: &'a Budget,
    deadline: Instant,
}

/// Builds the counterexample for a part that is known to have no order.
pub fn explain(
    operations: &Operations,
    kind: ModelKind,
    part: &[Selected],
    budget: &Budget,
    minimize: bool,
) -> Result<Violation, InputError> {
    let mut shrink = Shrink {
        operations,
        kind,
        budget,
        deadline: Instant::now() + TIME_MAX,
    };
    let prepared = kind.prepare(operations, part)?;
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
    let mut kept = shrink.prefix(part, prefix + 1);
    if minimize {
        shrink.weaken(&mut kept)?;
    }
    let firm =
        |selected: &&Selected| selected.firm && checked.binary_search(&selected.operation).is_ok();
    Ok(Violation {
        prefix,
        prefix_exact,
        breaks,
        core: kept
            .iter()
            .filter(firm)
            .map(|selected| selected.operation)
            .collect(),
        part: checked,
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
        let mut prepared = self.kind.prepare(self.operations, selected)?;
        Ok(prepared.search(&mut budget).0)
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

    /// Weakens ever smaller groups of operations, as long as no order exists.
    fn weaken(&mut self, kept: &mut Vec<Selected>) -> Result<(), InputError> {
        let mut size = kept.len().div_ceil(2);
        loop {
            let mut weakened = false;
            let firm: Vec<usize> = (0..kept.len()).filter(|i| kept[*i].firm).collect();
            for group in firm.chunks(size) {
                if Instant::now() > self.deadline {
                    return Ok(());
                }
                let mut attempt = kept.clone();
                group.iter().for_each(|index| attempt[*index].firm = false);
                let budget = Budget::new(BYTES_MAX)
                    .for_search(STEPS_MAX)
                    .before(self.deadline);
                if self.search(&attempt, budget)? == SearchResult::NoOrder {
                    *kept = attempt;
                    weakened = true;
                }
            }
            if size == 1 && !weakened {
                return Ok(());
            }
            size = size.div_ceil(2);
        }
    }
}
