//! The `bank` workload: transactions transfer money between accounts, and the total must stay constant.

use super::bank_model::BankModel;
use super::cautious::Cautious;
use super::{CheckerReport, Expectation, FindLosses, Generator, Interface, Workload, durability};
use crate::checker::bank::{Rules, bank, bank_with_fresh_reads};
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::linearizable::Checker;
use crate::rng::SeededRng;
use crate::system::{Guarantees, Op};
use std::time::Instant;

pub const ACCOUNTS: i64 = 8;
pub const BALANCE: i64 = 100;
const AMOUNT_MAX: u64 = 10;
const LAST_READS: usize = 3;

#[derive(Default)]
pub struct Bank {
    /// Whether the history must also be strictly serializable. That check needs clients that retry their transfers.
    pub checks_order: bool,
}

struct WorkerGenerator;

/// The tag puts all accounts into one shard.
pub fn account_key(account: &Value) -> String {
    format!("{{bank}}{account}")
}

fn accounts() -> Vec<Value> {
    (0..ACCOUNTS).map(Value::Int).collect()
}

fn read() -> Op {
    Op::new("read", Value::List(accounts()))
}

pub fn transfer(from: i64, to: i64, amount: i64) -> Op {
    let field = |name: &str, value| (Value::Keyword(name.into()), Value::Int(value));
    let value = vec![
        field("from", from),
        field("to", to),
        field("amount", amount),
    ];
    Op::new("transfer", Value::map(value))
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        if rng.permille(400) {
            return read();
        }
        let from = rng.below(ACCOUNTS as u64) as i64;
        let to = (from + rng.between(1, ACCOUNTS as u64 - 1) as i64) % ACCOUNTS;
        transfer(from, to, rng.between(1, AMOUNT_MAX) as i64)
    }
}

impl Workload for Bank {
    fn name(&self) -> &'static str {
        "bank"
    }

    fn about(&self) -> &'static str {
        "transfers between accounts, under conditions; the total stays"
    }

    fn interface(&self) -> Interface {
        Interface::Bank
    }

    fn setup(&self) -> Vec<Op> {
        let opened = accounts().into_iter();
        let opened = opened.map(|account| (account, Value::Int(BALANCE)));
        vec![Op::new("open", Value::map(opened.collect()))]
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(Cautious::new(WorkerGenerator, read()))
    }

    fn write(&self, attempt: i64) -> Op {
        // Try each account in turn; at least one is not empty.
        let from = attempt.rem_euclid(ACCOUNTS);
        transfer(from, (from + 1) % ACCOUNTS, 1)
    }

    /// Moves 1 from the payer of `earlier` to the richest other account, or back if the payer has nothing.
    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        let Some((op, balances)) = previous else {
            return Some(read());
        };
        let payer = earlier.value.get("from").filter(|_| op.f == "read")?;
        let (payer, Value::Map(balances)) = (payer.as_int()?, balances) else {
            return None;
        };
        let balance = |account: &i64| {
            let entry = balances.iter().find(|it| it.0 == Value::Int(*account));
            entry.and_then(|(_, balance)| balance.as_int())
        };
        let richest = (0..ACCOUNTS)
            .filter(|it| *it != payer)
            .max_by_key(balance)?;
        Some(match balance(&payer) > Some(0) {
            true => transfer(payer, richest, 1),
            false => transfer(richest, payer, 1),
        })
    }

    fn find_losses(&self) -> Option<FindLosses> {
        Some(durability::lost_transfers)
    }

    fn last(&self) -> Vec<Op> {
        vec![read(); LAST_READS]
    }

    /// Holds under all guarantees, because every state of a replica is a consistent state.
    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        self.judge_before(operations, guarantees, None)
    }

    fn judge_before(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
        deadline: Option<Instant>,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let rules = Rules {
            total: Some(ACCOUNTS * BALANCE),
            negative_allowed: false,
        };
        // A lazy namespace may drop an acknowledged transfer, and a stale replica may lack it.
        let checked = match guarantees.linearizable() {
            true => bank_with_fresh_reads(operations, rules)?,
            false => bank(operations, rules)?,
        };
        let report = CheckerReport::of("bank", operations, checked);
        let mut reports = vec![report.with_fresh_reads(guarantees.linearizable())];
        if self.checks_order {
            let search = Checker::custom(BankModel, CheckerReport::search_settings());
            let order = CheckerReport::search("bank-order", operations, search.deadline(deadline))?;
            reports.push(order.with_property("strict serializability"));
        }
        Ok(reports)
    }
}
