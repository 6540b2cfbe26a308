//! The transfer, which Understudy, PostgreSQL and Redis run with the same guarantees.
//!
//! A transfer is a payment (see `payments`) that also credits another account, atomically. The systems always have at least 10,000 accounts, also
//! if the transfers use only a few. A fee is taken out of the credit, and goes to one further account.

use crate::load::{Caller, Dataset, Measured, Timing, worker_rng};
use crate::payments::{ACCOUNTS, BALANCE, PRICE, new_idempotency_key};
use crate::runner::run;
use crate::usage::Usage;
use anyhow::{Context, ensure};
use bytes::Bytes;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// The key of the fee account in Understudy and Redis.
pub const FEE_KEY: &str = "fees";

/// The transfers of one measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfers {
    /// The number of accounts that pay and are paid.
    pub accounts: usize,
    /// With 0, a transfer does not touch the fee account.
    pub fee: i64,
}

impl Transfers {
    /// Returns the number of accounts that the systems store, without the fee account.
    pub fn stored_accounts(self) -> usize {
        self.accounts.max(ACCOUNTS)
    }
}

/// A client that has one transfer in flight.
pub trait Teller: Send + 'static {
    /// Transfers between the accounts with these decimal numbers, and returns the payer's remaining balance. A declined transfer is an error.
    fn transfer(
        &mut self,
        payer: &str,
        payee: &str,
        fee: i64,
        idempotency_key: &str,
    ) -> impl Future<Output = anyhow::Result<i64>> + Send;
}

/// Checks the deduplication of a system with new accounts, measures transfers between random pairs, and checks every balance.
/// `balances` is awaited last. It returns the accounts in the order of their numbers, and then the fee account.
pub async fn measure<T, F>(
    mut tellers: Vec<T>,
    load: Transfers,
    timing: Timing,
    usage: impl Fn() -> F,
    balances: impl Future<Output = anyhow::Result<Vec<i64>>>,
) -> anyhow::Result<Measured>
where
    T: Teller,
    F: Future<Output = anyhow::Result<Usage>>,
{
    let books = Arc::new(Books::new(load));
    check_deduplication(tellers.first_mut().context("there is no client")?, &books).await?;
    let payers = (0..load.accounts).map(|number| number.to_string().into());
    let data = Dataset::of(payers.collect(), 0);
    // The payees' generators must differ from those with which the workers draw the payers.
    let rngs = (tellers.len() as u64..).map(worker_rng);
    let callers = tellers.into_iter().zip(rngs);
    let callers = callers.map(|(teller, rng)| NewTransfers {
        teller,
        books: books.clone(),
        rng,
    });
    let measured = run(callers.collect(), &data, timing, usage).await?;
    books.check(&balances.await?)?;
    Ok(measured)
}

async fn check_deduplication(teller: &mut impl Teller, books: &Books) -> anyhow::Result<()> {
    let (key, fee) = (new_idempotency_key(), books.load.fee);
    let balances = [
        teller.transfer("0", "1", fee, &key).await?,
        teller.transfer("0", "1", fee, &key).await?,
        teller
            .transfer("1", "0", fee, &new_idempotency_key())
            .await?,
    ];
    ensure!(
        balances == [BALANCE - PRICE, BALANCE - PRICE, BALANCE - fee],
        "a transfer, its retry and a transfer back left the payers' balances {balances:?}"
    );
    books.record(0, 1);
    books.record(1, 0);
    Ok(())
}

/// The balances that follow from the acknowledged transfers. The fee account is the last one.
struct Books {
    load: Transfers,
    balances: Vec<AtomicI64>,
}

impl Books {
    fn new(load: Transfers) -> Books {
        let balances = std::iter::repeat_n(BALANCE, load.stored_accounts()).chain([0]);
        let balances = balances.map(AtomicI64::new).collect();
        Books { load, balances }
    }

    fn record(&self, payer: usize, payee: usize) {
        let (fee, fees) = (self.load.fee, self.load.stored_accounts());
        for (account, delta) in [(payer, -PRICE), (payee, PRICE - fee), (fees, fee)] {
            self.balances[account].fetch_add(delta, Relaxed);
        }
    }

    fn check(&self, found: &[i64]) -> Result<(), WrongBalance> {
        for (account, expected) in self.balances.iter().enumerate() {
            let (found, expected) = (found.get(account), expected.load(Relaxed));
            if found != Some(&expected) {
                let text = format!("account {account} has the balance {found:?}, not {expected}");
                return Err(WrongBalance(text));
            }
        }
        Ok(())
    }
}

/// A balance that differs from the acknowledged transfers.
#[derive(Debug)]
pub struct WrongBalance(String);

impl fmt::Display for WrongBalance {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for WrongBalance {}

/// Gives each call a random payee and a new idempotency key.
struct NewTransfers<T> {
    teller: T,
    books: Arc<Books>,
    rng: ChaCha8Rng,
}

impl<T: Teller> Caller for NewTransfers<T> {
    async fn call(&mut self, payer: &Bytes, _value: &Bytes) -> anyhow::Result<()> {
        let Transfers { accounts, fee } = self.books.load;
        let payer = str::from_utf8(payer)?;
        let from: usize = payer.parse()?;
        let to = (from + self.rng.random_range(1..accounts)) % accounts;
        let (payee, key) = (to.to_string(), new_idempotency_key());
        self.teller.transfer(payer, &payee, fee, &key).await?;
        self.books.record(from, to);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct WithoutDeduplication([i64; 3]);

    impl Teller for WithoutDeduplication {
        async fn transfer(
            &mut self,
            payer: &str,
            payee: &str,
            fee: i64,
            _key: &str,
        ) -> anyhow::Result<i64> {
            let (payer, payee) = (payer.parse::<usize>()?, payee.parse::<usize>()?);
            self.0[payer] -= PRICE;
            self.0[payee] += PRICE - fee;
            Ok(self.0[payer])
        }
    }

    fn books(fee: i64) -> Books {
        Books::new(Transfers { accounts: 3, fee })
    }

    #[test]
    fn a_lost_transfer_and_a_lost_fee_are_found() {
        let (books, mut found) = (books(1), [vec![BALANCE; ACCOUNTS], vec![0]].concat());
        books.record(0, 1);
        for (account, delta) in [(0, -5), (1, 4), (ACCOUNTS, 1)] {
            assert!(books.check(&found).is_err());
            found[account] += delta;
        }
        books.check(&found).unwrap();
    }

    #[tokio::test]
    async fn a_system_that_runs_a_retried_transfer_again_is_not_measured() {
        let checked = check_deduplication(&mut WithoutDeduplication([BALANCE; 3]), &books(0)).await;
        let error = checked.unwrap_err().to_string();
        assert!(error.contains("[999995, 999990, 1000005]"), "{error}");
    }

    #[tokio::test]
    async fn every_other_account_is_a_payee() {
        let mut caller = NewTransfers {
            teller: WithoutDeduplication([0; 3]),
            books: Arc::new(books(0)),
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
