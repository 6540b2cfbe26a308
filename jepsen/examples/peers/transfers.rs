//! The transfer, which Understudy and PostgreSQL run with the same guarantees.
//!
//! A transfer is a payment (see `payments`) that also credits another account, atomically. Both systems always have all accounts, also
//! if the transfers use only a few.

use crate::load::{Caller, Dataset, Measured, Timing, worker_rng};
use crate::payments::{ACCOUNTS, BALANCE, PRICE, new_idempotency_key};
use crate::runner::run;
use crate::usage::Usage;
use anyhow::{Context, ensure};
use bytes::Bytes;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::fmt;

const TOTAL: i64 = ACCOUNTS as i64 * BALANCE;

/// A client that has one transfer in flight.
pub trait Teller: Send + 'static {
    /// Transfers between the accounts with these decimal numbers, and returns the payer's remaining balance. A declined transfer is an error.
    fn transfer(
        &mut self,
        payer: &str,
        payee: &str,
        idempotency_key: &str,
    ) -> impl Future<Output = anyhow::Result<i64>> + Send;
}

/// Checks the deduplication of a system with new accounts, and then measures transfers between random pairs of the first `accounts`.
pub async fn measure<T, F>(
    mut tellers: Vec<T>,
    accounts: usize,
    timing: Timing,
    usage: impl Fn() -> F,
) -> anyhow::Result<Measured>
where
    T: Teller,
    F: Future<Output = anyhow::Result<Usage>>,
{
    check_deduplication(tellers.first_mut().context("there is no client")?).await?;
    let payers = (0..accounts).map(|number| number.to_string().into());
    let data = Dataset::of(payers.collect(), 0);
    // The payees' generators must differ from those with which the workers draw the payers.
    let rngs = (tellers.len() as u64..).map(worker_rng);
    let callers = tellers.into_iter().zip(rngs);
    let callers = callers.map(|(teller, rng)| NewTransfers {
        teller,
        accounts,
        rng,
    });
    run(callers.collect(), &data, timing, usage).await
}

async fn check_deduplication(teller: &mut impl Teller) -> anyhow::Result<()> {
    let key = new_idempotency_key();
    let balances = [
        teller.transfer("0", "1", &key).await?,
        teller.transfer("0", "1", &key).await?,
        teller.transfer("1", "0", &new_idempotency_key()).await?,
    ];
    ensure!(
        balances == [BALANCE - PRICE, BALANCE - PRICE, BALANCE],
        "a transfer, its retry and a transfer back left the payers' balances {balances:?}"
    );
    Ok(())
}

/// The sum of all balances after transfers that have created or destroyed money.
#[derive(Debug)]
pub struct WrongTotal(i64);

impl fmt::Display for WrongTotal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the balances come to {}, not to {TOTAL}", self.0)
    }
}

impl std::error::Error for WrongTotal {}

pub fn check_total(total: i64) -> Result<(), WrongTotal> {
    match total {
        TOTAL => Ok(()),
        _ => Err(WrongTotal(total)),
    }
}

/// Gives each call a random payee and a new idempotency key.
struct NewTransfers<T> {
    teller: T,
    accounts: usize,
    rng: ChaCha8Rng,
}

impl<T: Teller> Caller for NewTransfers<T> {
    async fn call(&mut self, payer: &Bytes, _value: &Bytes) -> anyhow::Result<()> {
        let payer = str::from_utf8(payer)?;
        let offset = self.rng.random_range(1..self.accounts);
        let payee = ((payer.parse::<usize>()? + offset) % self.accounts).to_string();
        let key = new_idempotency_key();
        self.teller.transfer(payer, &payee, &key).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct WithoutDeduplication([i64; 3]);

    impl Teller for WithoutDeduplication {
        async fn transfer(&mut self, payer: &str, payee: &str, _key: &str) -> anyhow::Result<i64> {
            let (payer, payee) = (payer.parse::<usize>()?, payee.parse::<usize>()?);
            self.0[payer] -= PRICE;
            self.0[payee] += PRICE;
            Ok(self.0[payer])
        }
    }

    #[tokio::test]
    async fn a_system_that_runs_a_retried_transfer_again_is_not_measured() {
        let checked = check_deduplication(&mut WithoutDeduplication([BALANCE; 3])).await;
        let error = checked.unwrap_err().to_string();
        assert!(error.contains("[999995, 999990, 1000005]"), "{error}");
    }

    #[tokio::test]
    async fn every_other_account_is_a_payee() {
        let mut caller = NewTransfers {
            teller: WithoutDeduplication([0; 3]),
            accounts: 3,
            rng: worker_rng(0),
        };
        for _ in 0..100 {
            caller.call(&"1".into(), &Bytes::new()).await.unwrap();
        }
        let [first, payer, third] = caller.teller.0;
        assert_eq!(payer, -100 * PRICE);
        assert!(first > 0 && third > 0);
    }
}
