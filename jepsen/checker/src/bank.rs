//! Checks that transfers between accounts preserve the total. The operations are `transfer` of `{:from :to :amount}`
//! (or a list of the three), and `read`, which returns a map from account to balance.
//!
//! Every read must show the same accounts as the first, with the same total, and no negative balance unless that is
//! allowed. Whether a transfer took effect does not matter. Source: jepsen.tests.bank, github.com/jepsen-io/jepsen.

use super::CheckResult;
use super::models::unknown_function;
use super::report::Report;
use crate::history::{InputError, Operation, Operations, Outcome, Value};

const WRONG_TOTAL: &str = "wrong-total";
const MISSING_ACCOUNT: &str = "missing-account";
const UNEXPECTED_ACCOUNT: &str = "unexpected-account";
const NIL_BALANCE: &str = "nil-balance";
const NEGATIVE_BALANCE: &str = "negative-balance";

#[derive(Clone, Copy, Default, Debug)]
pub struct Rules {
    /// The expected sum of all balances. The default is the sum of the first read.
    pub total: Option<i64>,
    pub negative_allowed: bool,
}

/// The balances that one read returned, sorted by account.
#[derive(Clone)]
struct BalancesRead<'a> {
    index: u32,
    balances: Vec<(&'a Value, &'a Value)>,
    total: i128,
}

pub fn bank(operations: &Operations, rules: Rules) -> Result<CheckResult, InputError> {
    let mut report = Report::new(&[
        WRONG_TOTAL,
        MISSING_ACCOUNT,
        UNEXPECTED_ACCOUNT,
        NIL_BALANCE,
        NEGATIVE_BALANCE,
    ]);
    let mut first: Option<BalancesRead> = None;
    let mut reads = 0;
    for (index, operation) in operations.all.iter().enumerate() {
        match operations.name(operation) {
            "transfer" => validate_transfer(operation)?,
            "read" if operation.outcome != Outcome::Ok || operation.answered.is_nil() => {}
            "read" => {
                reads += 1;
                report.count(operation);
                let read = parse_read(index as u32, operation)?;
                let first = first.get_or_insert_with(|| read.clone());
                check_read(operation, &read, first, rules, &mut report);
            }
            other => return Err(unknown_function(other, operation, "transfer, read")),
        }
    }
    report.figure("reads", reads);
    let unknown_reason = (reads == 0).then(|| "no balances were read".to_string());
    Ok(report.result_unless(unknown_reason))
}

/// Validates a transfer's format. Transfers constrain nothing, but a malformed one shows that this is not a bank
/// history.
fn validate_transfer(operation: &Operation) -> Result<(), InputError> {
    let input = &operation.asked;
    let as_map = ["from", "to", "amount"].map(|name| input.get(name).is_some());
    let as_list = input.elements().is_some_and(|parts| parts.len() == 3);
    if as_list || as_map == [true; 3] {
        return Ok(());
    }
    let what = format!("'{input}' has no :from, :to and :amount");
    Err(InputError::at(operation.line, what))
}

fn parse_read(index: u32, operation: &Operation) -> Result<BalancesRead<'_>, InputError> {
    let error_at_end = |what| InputError::at(operation.end_line, what);
    let answered = &operation.answered;
    let Value::Map(pairs) = answered else {
        return Err(error_at_end(format!("'{answered}' is no map of balances")));
    };
    let mut total = 0;
    for (account, balance) in pairs {
        match (balance, balance.as_int()) {
            (_, Some(balance)) => total += i128::from(balance),
            (Value::Nil, None) => {}
            _ => {
                return Err(error_at_end(format!(
                    "{balance} of {account} is no whole number"
                )));
            }
        }
    }
    Ok(BalancesRead {
        index,
        balances: pairs.iter().map(|(account, of)| (account, of)).collect(),
        total,
    })
}

fn check_read(
    operation: &Operation,
    read: &BalancesRead,
    first: &BalancesRead,
    rules: Rules,
    report: &mut Report,
) {
    let line = operation.line;
    let both = [first.index, read.index];
    let alone = [read.index];
    let total = rules.total.map_or(first.total, i128::from);
    let involved = match rules.total {
        Some(_) => &alone[..],
        None => &both[..],
    };
    if read.total != total {
        report.found(WRONG_TOTAL, involved, || {
            format!(
                "the read of line {line} comes to {}, not to {total}",
                read.total
            )
        });
    }
    for account in only_in(first, read) {
        report.found(MISSING_ACCOUNT, &both, || {
            format!("the read of line {line} does not show the account {account}")
        });
    }
    for account in only_in(read, first) {
        report.found(UNEXPECTED_ACCOUNT, &both, || {
            format!(
                "the read of line {line} shows the account {account}, which was not there at first"
            )
        });
    }
    for (account, balance) in &read.balances {
        match balance.as_int() {
            None => report.found(NIL_BALANCE, &alone, || {
                format!("the read of line {line} shows nothing for the account {account}")
            }),
            Some(balance) if balance < 0 && !rules.negative_allowed => {
                report.found(NEGATIVE_BALANCE, &alone, || {
                    format!("the read of line {line} shows {balance} for the account {account}")
                });
            }
            Some(_) => {}
        }
    }
}

/// Returns the accounts of `one` that `other` lacks.
fn only_in<'a>(one: &'a BalancesRead, other: &'a BalancesRead) -> impl Iterator<Item = &'a Value> {
    let search = |account: &Value| other.balances.binary_search_by(|(a, _)| (*a).cmp(account));
    let accounts = one.balances.iter().map(|(account, _)| *account);
    accounts.filter(move |account| search(account).is_err())
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::report::testing::{names, operations_of};
    use super::{Rules, bank};

    const BEGIN: &str = "0 invoke read nil
                         0 ok read {0 10, 1 5}
                         1 invoke transfer {:from 0 :to 1 :amount 3}
                         1 info transfer nil
                         2 invoke transfer [1 0 2]
                         2 ok transfer [1 0 2]\n";

    fn then_read(balances: &str, rules: Rules) -> Vec<&'static str> {
        let text = format!("{BEGIN}3 invoke read nil\n3 ok read {balances}");
        names(&bank(&operations_of(&text), rules).unwrap())
    }

    #[test]
    fn transfers_must_preserve_the_total() {
        let rules = Rules::default();
        assert_eq!(then_read("{0 7, 1 8}", rules), [""; 0]);
        assert_eq!(then_read("{0 7, 1 9}", rules), ["wrong-total"]);
        let total = Some(16);
        let rules = Rules { total, ..rules };
        assert_eq!(then_read("{0 7, 1 9}", rules), ["wrong-total"]);
    }

    #[test]
    fn accounts_must_not_appear_or_disappear() {
        let rules = Rules::default();
        assert_eq!(then_read("{0 15}", rules), ["missing-account"]);
        let more = then_read("{0 10, 1 5, 2 0}", rules);
        assert_eq!(more, ["unexpected-account"]);
        assert_eq!(then_read("{0 15, 1 nil}", rules), ["nil-balance"]);
    }

    #[test]
    fn balances_below_zero_must_be_allowed() {
        let rules = Rules::default();
        assert_eq!(then_read("{0 -1, 1 16}", rules), ["negative-balance"]);
        let negative_allowed = true;
        let rules = Rules {
            negative_allowed,
            ..rules
        };
        assert_eq!(then_read("{0 -1, 1 16}", rules), [""; 0]);
    }

    #[test]
    fn without_reads_the_verdict_is_unknown() {
        let checked = bank(&operations_of("0 invoke read nil"), Rules::default()).unwrap();
        assert!(matches!(checked.verdict, Verdict::Unknown(_)));
    }

    #[test]
    fn malformed_input_is_rejected_with_its_line() {
        let line = |text| {
            bank(&operations_of(text), Rules::default())
                .unwrap_err()
                .line
        };
        assert_eq!(line("0 invoke transfer 5"), 1);
        assert_eq!(line("0 invoke read nil\n0 ok read [1 2]"), 2);
        assert_eq!(line("0 invoke read nil\n0 ok read {0 :a}"), 2);
        assert_eq!(line("0 invoke deposit 5"), 1);
    }
}
