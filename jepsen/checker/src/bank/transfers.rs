//! Checks that the transfers explain each account's balances.
//!
//! The history does not give the opening balance. Each read limits it to a range, because the transfers that the read
//! can have seen have a lowest and a highest sum. Two reads whose ranges are disjoint contradict each other. Every
//! transfer with an unknown outcome widens the ranges of all later reads, so many of them can hide a lost transfer.

use super::{BalancesRead, MISSING_ACCOUNT, account_name};
use crate::bounds::Bounds;
use crate::caveats::LAGGING_ACCOUNTS;
use crate::fields::update_argument;
use crate::history::{InputError, Operation, Operations, Outcome};
use crate::report::Report;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The finding lists the earlier read, the read that contradicts it, and then the transfers.
pub(crate) const WRONG_BALANCE: &str = "wrong-balance";

pub(super) struct Transfer<'a> {
    index: u32,
    from: Cow<'a, str>,
    to: Cow<'a, str>,
    amount: i128,
}

impl Transfer<'_> {
    pub fn parse(index: u32, operation: &Operation) -> Result<Transfer<'_>, InputError> {
        let argument = update_argument(operation)?;
        let fields = match argument.elements() {
            Some([from, to, amount]) => [from, to, amount].map(Some),
            _ => ["from", "to", "amount"].map(|name| argument.get(name)),
        };
        let [Some(from), Some(to), Some(amount)] = fields else {
            return Err(InputError::at(
                operation.line,
                format!("'{argument}' has no :from, :to and :amount"),
            ));
        };
        let Some(amount) = amount.as_int() else {
            return Err(InputError::at(
                operation.line,
                format!("the amount {amount} is not a 64-bit integer"),
            ));
        };
        Ok(Transfer {
            index,
            from: account_name(from),
            to: account_name(to),
            amount: amount.into(),
        })
    }
}

/// The operations on one account, by index and in invocation order.
#[derive(Default)]
struct Account {
    changes: Vec<(u32, i128)>,
    balances: Vec<(u32, i128)>,
}

/// A read of one account, with the range of opening balances that it allows.
#[derive(Clone, Copy)]
struct Observation {
    read: u32,
    balance: i128,
    opening_min: i128,
    opening_max: i128,
}

pub(super) fn check(
    operations: &Operations,
    transfers: &[Transfer],
    reads: &[BalancesRead],
    fresh_reads: bool,
    report: &mut Report,
) {
    let operation = |index: u32| &operations.all[index as usize];
    let mut lagging = 0;
    for (name, account) in accounts(transfers, reads) {
        let changes = account.changes.iter().map(|(index, _)| *index);
        if account.balances.is_empty()
            && let Some(transfer) = changes
                .clone()
                .find(|index| operation(*index).outcome == Outcome::Ok)
        {
            report.found(MISSING_ACCOUNT, &[transfer], || {
                format!(
                    "the transfer of line {} changed the account {name}, which no read shows",
                    operation(transfer).line
                )
            });
        }
        let Some((earlier, later)) = account.contradiction(operations, fresh_reads) else {
            lagging +=
                usize::from(!fresh_reads && account.contradiction(operations, true).is_some());
            continue;
        };
        let (first, second) = (operation(earlier.read), operation(later.read));
        let between = changes.filter(|index| {
            let transfer = operation(*index);
            let is_earlier = transfer.ended < first.invoked;
            let failed_earlier = transfer.outcome == Outcome::Failed && *index < earlier.read;
            !is_earlier && !failed_earlier && transfer.invoked < first.ended.max(second.ended)
        });
        let involved: Vec<u32> = [earlier.read, later.read]
            .into_iter()
            .chain(between)
            .collect();
        report.found(WRONG_BALANCE, &involved, || {
            format!(
                "the account {name} has {} in the read of line {}, so the transfers leave it at least {} and at most {} \
                 for the read of line {}, which shows {}",
                earlier.balance,
                first.line,
                earlier.opening_min + later.balance - later.opening_max,
                earlier.opening_max + later.balance - later.opening_min,
                second.line,
                later.balance
            )
        });
    }
    report.caveat(LAGGING_ACCOUNTS, lagging);
}

fn accounts<'a>(
    transfers: &'a [Transfer],
    reads: &'a [BalancesRead],
) -> BTreeMap<&'a str, Account> {
    let mut accounts: BTreeMap<&str, Account> = BTreeMap::new();
    for transfer in transfers
        .iter()
        .filter(|transfer| transfer.from != transfer.to)
    {
        for (name, by) in [
            (&transfer.from, -transfer.amount),
            (&transfer.to, transfer.amount),
        ] {
            accounts
                .entry(name)
                .or_default()
                .changes
                .push((transfer.index, by));
        }
    }
    for read in reads {
        for (name, balance) in &read.balances {
            let balance = balance.map(|balance| (read.index, i128::from(balance)));
            accounts.entry(name).or_default().balances.extend(balance);
        }
    }
    accounts
}

impl Account {
    /// Returns the first two reads that have no opening balance in common.
    fn contradiction(
        &self,
        operations: &Operations,
        fresh_reads: bool,
    ) -> Option<(Observation, Observation)> {
        let operation = |index: u32| &operations.all[index as usize];
        let changes: Vec<_> = self
            .changes
            .iter()
            .map(|(index, by)| (operation(*index), *by))
            .collect();
        let bounds = Bounds::of(&changes);
        let mut observations = self.balances.iter().map(|&(read, balance)| {
            let (lower, upper) = if fresh_reads {
                bounds.fresh(operation(read))
            } else {
                bounds.at_any_time()
            };
            Observation {
                read,
                balance,
                opening_min: balance - upper,
                opening_max: balance - lower,
            }
        });
        // The latest reads that set the tightest limits.
        let mut floor = observations.next()?;
        let mut ceiling = floor;
        for next in observations {
            if next.opening_max < floor.opening_min {
                return Some((floor, next));
            }
            if next.opening_min > ceiling.opening_max {
                return Some((ceiling, next));
            }
            if next.opening_min >= floor.opening_min {
                floor = next;
            }
            if next.opening_max <= ceiling.opening_max {
                ceiling = next;
            }
        }
        None
    }
}
