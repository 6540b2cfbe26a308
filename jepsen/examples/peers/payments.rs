//! The payment, which Understudy, PostgreSQL and Redis run with the same guarantees.
//!
//! A payment debits an account if the account has enough. The client chooses an idempotency key, and the system stores the outcome under
//! that key, so a retry gets the first outcome and debits nothing. The system responds when the payment is on three disks.

use crate::load::{Caller, Dataset, KEYS, Measured, Timing};
use crate::runner::run;
use crate::usage::Usage;
use anyhow::{Context, ensure};
use bytes::Bytes;

pub const ACCOUNTS: usize = KEYS;
/// The prefix of an account's key in Understudy and Redis. The account's number follows.
pub const ACCOUNT_PREFIX: &str = "balance/";
/// The first balance of every account. No measurement uses it up.
pub const BALANCE: i64 = 1_000_000;
pub const PRICE: i64 = 5;

/// A client that has one payment in flight.
pub trait Payer: Send + 'static {
    /// Pays from the account with this decimal number, and returns the remaining balance. A declined payment is an error.
    fn pay(
        &mut self,
        account: &str,
        idempotency_key: &str,
    ) -> impl Future<Output = anyhow::Result<i64>> + Send;
}

/// Returns the keys of all accounts in Understudy and Redis.
pub fn account_keys(accounts: usize) -> impl Iterator<Item = String> {
    (0..accounts).map(|number| format!("{ACCOUNT_PREFIX}{number}"))
}

/// Checks the deduplication of a system with new accounts, and then measures payments from random accounts.
pub async fn measure<P, F>(
    mut payers: Vec<P>,
    timing: Timing,
    usage: impl Fn() -> F,
) -> anyhow::Result<Measured>
where
    P: Payer,
    F: Future<Output = anyhow::Result<Usage>>,
{
    check_deduplication(payers.first_mut().context("there is no client")?).await?;
    let accounts = (0..ACCOUNTS).map(|number| number.to_string().into());
    let data = Dataset::of(accounts.collect(), 0);
    let callers = payers.into_iter().map(NewPayments).collect();
    run(callers, &data, timing, usage).await
}

async fn check_deduplication(payer: &mut impl Payer) -> anyhow::Result<()> {
    let (first, second) = (new_idempotency_key(), new_idempotency_key());
    let mut balances = Vec::new();
    for key in [&first, &first, &second] {
        balances.push(payer.pay("0", key).await?);
    }
    ensure!(
        balances == [BALANCE - PRICE, BALANCE - PRICE, BALANCE - 2 * PRICE],
        "a payment, its retry and another payment left the balances {balances:?}"
    );
    Ok(())
}

/// Returns 32 random hexadecimal digits, which PostgreSQL accepts as a UUID.
pub fn new_idempotency_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Gives each call a new idempotency key.
struct NewPayments<P>(P);

impl<P: Payer> Caller for NewPayments<P> {
    async fn call(&mut self, account: &Bytes, _value: &Bytes) -> anyhow::Result<()> {
        let (account, key) = (str::from_utf8(account)?, new_idempotency_key());
        self.0.pay(account, &key).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct WithoutDeduplication(i64);

    impl Payer for WithoutDeduplication {
        async fn pay(&mut self, _account: &str, _key: &str) -> anyhow::Result<i64> {
            self.0 -= PRICE;
            Ok(self.0)
        }
    }

    #[tokio::test]
    async fn a_system_that_runs_a_retry_again_is_not_measured() {
        let checked = check_deduplication(&mut WithoutDeduplication(BALANCE)).await;
        let error = checked.unwrap_err().to_string();
        assert!(error.contains("[999995, 999990, 999985]"), "{error}");
    }
}
