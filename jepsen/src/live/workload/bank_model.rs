//! The sequential model of the `bank` workload. All accounts form one object, so a linearizable history is strictly
//! serializable.
//!
//! The search is exponential in the number of transfers with an unknown outcome, so clients must retry their transfers.

use super::bank::{ACCOUNTS, BALANCE};
use crate::checker::history::Value;
use crate::checker::linearizable::{Specification, Step};

pub struct BankModel;

type Balances = [i64; ACCOUNTS as usize];

impl Specification for BankModel {
    type State = Balances;

    fn initial(&self) -> Balances {
        [BALANCE; ACCOUNTS as usize]
    }

    fn step(&self, balances: &Balances, step: &Step) -> Result<Vec<Balances>, String> {
        match step.f.as_str() {
            "read" => {
                let read = step.result.as_ref();
                let is_possible = read.is_none_or(|read| parse_balances(read) == Some(*balances));
                Ok(Vec::from_iter(is_possible.then_some(*balances)))
            }
            "transfer" => {
                let (from, to, amount) = parse_transfer(&step.value)
                    .ok_or_else(|| format!("{} is not a transfer", step.value))?;
                let mut after = *balances;
                after[from] -= amount;
                after[to] += amount;
                Ok(Vec::from_iter((balances[from] >= amount).then_some(after)))
            }
            other => Err(format!("unknown function {other}")),
        }
    }
}

/// A history in JSON has the numbers of accounts as strings where they are keys.
fn parse_account(account: &Value) -> Option<usize> {
    let number = account.to_plain_string().parse().ok()?;
    (number < ACCOUNTS as usize).then_some(number)
}

fn parse_transfer(transfer: &Value) -> Option<(usize, usize, i64)> {
    let account = |field| parse_account(transfer.get(field)?);
    let amount = transfer.get("amount")?.as_int()?;
    Some((account("from")?, account("to")?, amount))
}

fn parse_balances(read: &Value) -> Option<Balances> {
    let Value::Map(entries) = read else {
        return None;
    };
    let mut balances = Balances::default();
    for (account, balance) in entries {
        balances[parse_account(account)?] = balance.as_int()?;
    }
    (entries.len() == balances.len()).then_some(balances)
}

#[cfg(test)]
mod tests {
    use super::super::Workload;
    use super::super::bank::Bank;
    use crate::checker::Verdict;
    use crate::checker::history::Operations;
    use crate::checker::history::read::read_from;
    use crate::system::{Durability, Guarantees, ReadGuarantee};
    use serde_json::{Map, Value, json};
    use std::io::Cursor;

    const NEITHER: [i64; 4] = [100, 100, 100, 100];
    const FIRST: [i64; 4] = [95, 105, 100, 100];
    const SECOND: [i64; 4] = [100, 100, 93, 107];
    const BOTH: [i64; 4] = [95, 105, 93, 107];

    /// Checks two transfers that overlap a sequence of reads, which show these balances of the first four accounts.
    /// Returns whether the bank's invariants hold, and whether the history is strictly serializable.
    fn judge(reads: &[[i64; 4]]) -> Vec<bool> {
        let event = |process: u8, kind: &str, f: &str, value: Value| {
            let event = json!({"process": process, "type": kind, "f": f, "value": value});
            format!("{event}\n")
        };
        let transfers = |kind| {
            let first = json!({"from": 0, "to": 1, "amount": 5});
            let second = json!({"from": 2, "to": 3, "amount": 7});
            event(0, kind, "transfer", first) + &event(1, kind, "transfer", second)
        };
        let mut history = transfers("invoke");
        for read in reads {
            let balances = read.iter().chain(&[100; 4]).enumerate();
            let balances = balances.map(|(account, balance)| (account.to_string(), json!(balance)));
            history += &event(2, "invoke", "read", Value::Null);
            history += &event(2, "ok", "read", Map::from_iter(balances).into());
        }
        history += &transfers("ok");
        let (_, events) = read_from(Cursor::new(history), None).unwrap();
        let guarantees = Guarantees {
            durability: Durability::Always,
            reads: ReadGuarantee::Latest,
        };
        let operations = Operations::collect(events).unwrap();
        let reports = Bank { checks_order: true }.judge(&operations, guarantees);
        let reports = reports.unwrap().into_iter();
        reports
            .map(|report| matches!(report.verdict, Verdict::Holds))
            .collect()
    }

    #[test]
    fn concurrent_transfers_may_take_effect_in_either_order() {
        assert_eq!(judge(&[NEITHER, FIRST, BOTH]), [true, true]);
        assert_eq!(judge(&[SECOND, SECOND, BOTH]), [true, true]);
    }

    #[test]
    fn reads_with_the_right_total_must_also_fit_one_order() {
        assert!(!judge(&[FIRST, SECOND])[1]);
        assert!(!judge(&[BOTH, FIRST])[1]);
    }

    #[test]
    fn half_a_transfer_fails_both_checks() {
        assert_eq!(judge(&[[95, 100, 100, 100]]), [false, false]);
    }
}
