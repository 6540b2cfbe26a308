//! The steps of a namespace with transactions across shards. They use a few accounts and the keys of the other steps, so
//! they meet writes and reads of single shards.

use super::{COUNTER, MixedWorkload};
use crate::rng::SeededRng;
use crate::sim::workload::{Condition, Level, Operation, Step};

/// An account's key sorts before all others and has its number before its tag, so any shard can be the coordinator.
const ACCOUNTS_PER_SHARD: u64 = 2;
const AMOUNT_MAX: u64 = 6;

#[derive(Clone, Copy, Debug)]
pub struct TransactionMix {
    /// The share of the steps that this file draws.
    share_permille: u32,
    /// The weights of transfers, deposits, other transactions, those that only read, reads of several keys, and reads of
    /// one account.
    weights: [u32; 6],
    /// The share of the requests whose additions have no result.
    no_result_permille: u32,
}

impl TransactionMix {
    pub fn draw(rng: &mut SeededRng) -> TransactionMix {
        TransactionMix {
            share_permille: *rng.pick(&[400, 700, 900]),
            weights: [30, 10, 30, 15, 15, 15].map(|max| rng.between(2, max) as u32),
            no_result_permille: *rng.pick(&[200, 700, 950]),
        }
    }
}

impl MixedWorkload {
    /// Draws the next step, or returns `None` if it is to be one of the other steps.
    pub(super) fn step_across_shards(&mut self) -> Option<Step> {
        let mix = self.transactions?;
        if !self.rng.permille(mix.share_permille) {
            return None;
        }
        let (mut operations, conditions) = match self.rng.weighted(&mix.weights) {
            0 => self.transfer(),
            1 => (vec![add(self.account(), AMOUNT_MAX as i64)], Vec::new()),
            2 => self.any_transaction(),
            3 => {
                let gets = self.several_keys().into_iter();
                let gets = gets.map(|key| Operation::Get { key });
                (gets.collect(), self.conditions())
            }
            4 => {
                let (keys, level) = (self.several_keys(), Level::Primary);
                return Some(Step::Read { keys, level });
            }
            _ => {
                let levels = [Level::Primary, Level::Primary, Level::Session];
                let (keys, level) = (vec![self.account()], *self.rng.pick(&levels));
                return Some(Step::Read { keys, level });
            }
        };
        if self.rng.permille(mix.no_result_permille) {
            operations = operations.into_iter().map(without_result).collect();
        }
        let step = Step::Update {
            operations,
            conditions,
            copies: 0,
        };
        self.last_key = step.key().map(str::to_string);
        Some(step)
    }

    /// Pays one or two accounts, if the balance allows it. Most transfers also pay a fee into a hot account, or into a
    /// counter that is about to overflow.
    fn transfer(&mut self) -> (Vec<Operation>, Vec<Condition>) {
        let (from, amount) = (self.account(), self.rng.between(1, AMOUNT_MAX) as i64);
        let payees = 1 + i64::from(self.rng.permille(300));
        let mut operations = vec![add(from.clone(), -amount * payees)];
        operations.extend((0..payees).map(|_| add(self.account(), amount)));
        let nearly_full = format!("full{{{}}}", self.tags[0]);
        match self.rng.below(10) {
            0..4 => operations.push(add(account(1, &self.tags[0]), 1)),
            4..7 => operations.push(add(nearly_full, 1)),
            7 => {
                let key = nearly_full.clone();
                operations.extend([Operation::Delete { key }, add(nearly_full, i64::MAX - 1)]);
            }
            _ => {}
        }
        let covered = Condition::AtLeast {
            key: from,
            component: COUNTER.to_string(),
            bound: amount * payees,
        };
        (operations, vec![covered])
    }

    fn any_transaction(&mut self) -> (Vec<Operation>, Vec<Condition>) {
        let mut operations = Vec::new();
        for _ in 0..self.rng.between(2, 4) {
            let tag = self.any_tag();
            let operation = self.operation(&tag);
            let key = operation.key().to_string();
            operations.push(operation);
            match (self.rng.below(12), self.ttl_max_ms) {
                (0, _) => operations.push(Operation::Get { key }),
                // This fails if the component holds bytes.
                (1, _) => operations.push(Operation::Add {
                    key,
                    component: "a".to_string(),
                    delta: 1,
                }),
                (6, _) => {
                    let tag = self.any_tag();
                    let (key, component) = (self.key(&tag), "a".to_string());
                    operations.push(Operation::Add {
                        key,
                        component,
                        delta: 1,
                    });
                }
                (2..=5, Some(ttl_max_ms)) => operations.push(Operation::Expire {
                    key,
                    ttl_ms: self.rng.between(1, ttl_max_ms),
                    only_if_unset: self.rng.permille(300),
                }),
                _ => {}
            }
        }
        if self.rng.permille(500) {
            let key = self.account();
            operations.push(Operation::Get { key });
        }
        (operations, self.conditions())
    }

    fn conditions(&mut self) -> Vec<Condition> {
        let count = self.rng.weighted(&[6, 3, 1]);
        let condition = |_| {
            let tag = self.any_tag();
            self.condition(&tag)
        };
        (0..count).map(condition).collect()
    }

    /// Returns all accounts, or a few keys of any kind.
    fn several_keys(&mut self) -> Vec<String> {
        if self.rng.permille(400) {
            let of_shard = |tag| (0..ACCOUNTS_PER_SHARD).map(move |number| account(number, tag));
            return self
                .tags
                .iter()
                .map(String::as_str)
                .flat_map(of_shard)
                .collect();
        }
        let count = self.rng.between(2, 5);
        let key = |_| {
            let tag = self.any_tag();
            match self.rng.permille(500) {
                true => self.account(),
                false => self.key(&tag),
            }
        };
        (0..count).map(key).collect()
    }

    fn account(&mut self) -> String {
        account(self.rng.below(ACCOUNTS_PER_SHARD), &self.any_tag())
    }

    fn any_tag(&mut self) -> String {
        self.rng.pick(&self.tags).clone()
    }
}

fn account(number: u64, tag: &str) -> String {
    format!("account{number}{{{tag}}}")
}

fn add(key: String, delta: i64) -> Operation {
    Operation::Add {
        key,
        component: COUNTER.to_string(),
        delta,
    }
}

fn without_result(operation: Operation) -> Operation {
    match operation {
        Operation::Add {
            key,
            component,
            delta,
        } => Operation::AddNoResult {
            key,
            component,
            delta,
        },
        other => other,
    }
}
