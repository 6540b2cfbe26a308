//! Divides a request into one part for each shard, and merges the outcomes of the parts.
//!
//! Each operation and each condition names one key, and a part keeps their order. So the merged outcome is the one that a
//! single shard with all keys would give, apart from the size limits.

use crate::outcome::{FailedOp, Outcome, Results};
use crate::request::{Op, Precondition, Request};
use understudy_proto::failure::Failure;
use understudy_proto::limits::{TRANSACTION_BYTES_MAX, TRANSACTION_SHARDS_MAX};
use understudy_proto::shard_of_key::shard_index;

#[derive(Debug)]
pub struct Plan {
    /// In ascending order of the shards' indexes.
    pub parts: Vec<PlannedPart>,
    /// The number of operations of the whole request.
    ops: usize,
}

#[derive(Debug)]
pub struct PlannedPart {
    /// The shard's index in the namespace.
    pub index: u32,
    pub request: Request,
    /// For each operation and each condition of the part, its index in the whole request.
    op_indexes: Vec<u32>,
    condition_indexes: Vec<u32>,
}

/// Refuses a request with keys in several shards if it is too large.
pub fn check_size(ops: &[Op], conditions: &[Precondition], shards: u32) -> Result<(), Failure> {
    let sizes = ops.iter().map(Op::size);
    let bytes = sizes.chain(conditions.iter().map(Precondition::size)).sum();
    if bytes > TRANSACTION_BYTES_MAX {
        return Err(Failure::too_large("ops", bytes, TRANSACTION_BYTES_MAX));
    }
    if (ops.len() + conditions.len()).min(shards as usize) <= TRANSACTION_SHARDS_MAX {
        return Ok(());
    }
    let keys = ops.iter().map(Op::key);
    let keys = keys.chain(conditions.iter().map(Precondition::key));
    let mut indexes = Vec::from_iter(keys.map(|key| shard_index(key, shards)));
    indexes.sort_unstable();
    indexes.dedup();
    match indexes.len() {
        count if count > TRANSACTION_SHARDS_MAX => Err(Failure::too_large(
            "the shards of the keys",
            count,
            TRANSACTION_SHARDS_MAX,
        )),
        _ => Ok(()),
    }
}

impl Plan {
    /// Divides the request among `shards` shards. The shard `coordinator` always gets a part, which may be empty.
    pub fn new(request: &Request, shards: u32, coordinator: u32) -> Plan {
        let mut plan = Plan {
            parts: Vec::with_capacity(2),
            ops: request.ops.len(),
        };
        plan.part_mut(request, coordinator);
        for (at, op) in request.ops.iter().enumerate() {
            let part = plan.part_mut(request, shard_index(op.key(), shards));
            part.request.ops.push(op.clone());
            part.op_indexes.push(at as u32);
        }
        for (at, condition) in request.preconditions.iter().enumerate() {
            let part = plan.part_mut(request, shard_index(condition.key(), shards));
            part.request.preconditions.push(condition.clone());
            part.condition_indexes.push(at as u32);
        }
        plan
    }

    /// Returns the place in `parts` of the shard with this index.
    pub fn find(&self, index: u32) -> Result<usize, usize> {
        self.parts.binary_search_by_key(&index, |part| part.index)
    }

    fn part_mut(&mut self, whole: &Request, index: u32) -> &mut PlannedPart {
        let at = self.find(index).unwrap_or_else(|at| {
            let request = Request {
                ops: Vec::new(),
                preconditions: Vec::new(),
                call: None,
                ..*whole
            };
            let part = PlannedPart {
                index,
                request,
                op_indexes: Vec::new(),
                condition_indexes: Vec::new(),
            };
            self.parts.insert(at, part);
            at
        });
        &mut self.parts[at]
    }

    /// Returns the outcome of a transaction whose results are too large. It names the last operation.
    fn too_large(&self) -> Outcome {
        Outcome::Failed(self.ops.saturating_sub(1) as u32, FailedOp::TooLarge)
    }

    /// Merges the outcomes of the parts, which are in the order of `parts`. A failure is that of the first condition that
    /// does not hold, and otherwise that of the first operation that fails.
    pub fn merge<'a>(&self, outcomes: impl Iterator<Item = &'a Outcome>) -> Outcome {
        let mut results = vec![None; self.ops];
        let (mut unmet, mut failed) = (None::<(u32, bool)>, None::<(u32, FailedOp)>);
        for (part, outcome) in self.parts.iter().zip(outcomes) {
            match outcome {
                Outcome::Applied(own) => {
                    for (at, result) in part.op_indexes.iter().zip(own) {
                        results[*at as usize] = Some(result);
                    }
                }
                Outcome::ConditionFailed(own) | Outcome::NotACounter(own) => {
                    let has_bytes = matches!(outcome, Outcome::NotACounter(_));
                    let at = part
                        .condition_indexes
                        .get(*own as usize)
                        .map(|at| (*at, has_bytes));
                    unmet = unmet.into_iter().chain(at).min();
                }
                Outcome::Failed(own, why) => {
                    let at = part.op_indexes.get(*own as usize).map(|at| (*at, *why));
                    failed = failed.into_iter().chain(at).min_by_key(|(at, _)| *at);
                }
                Outcome::Declined(_) => {}
            }
            if !matches!(outcome, Outcome::Applied(_)) && unmet.is_none() && failed.is_none() {
                // The part is too large as a whole, so its failure names none of its own operations.
                failed = Some((self.ops.saturating_sub(1) as u32, FailedOp::TooLarge));
            }
        }
        match unmet {
            Some((at, true)) => return Outcome::NotACounter(at),
            Some((at, false)) => return Outcome::ConditionFailed(at),
            None => {}
        }
        if let Some((at, why)) = failed {
            return Outcome::Failed(at, why);
        }
        let results: Option<Results> = results.into_iter().map(Option::<&_>::cloned).collect();
        let outcome = results.map(Outcome::Applied);
        let outcome = outcome.filter(|outcome| outcome.size() <= TRANSACTION_BYTES_MAX);
        outcome.unwrap_or_else(|| self.too_large())
    }
}
