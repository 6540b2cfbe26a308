//! The payment and the transfer, which Understudy, PostgreSQL and Redis run with the same guarantees.
//!
//! A payment debits an account if the account has enough. The client chooses an idempotency key, and the system stores the outcome under
//! that key, so a retry gets the first outcome and debits nothing. The system responds when the payment is on three disks.
//!
//! A transfer is a payment that also credits another account, atomically. A fee is taken out of the credit, and goes to one further account.

use crate::figures::Measured;
use crate::load::{Caller, Dataset, KEYS, Timing, run, worker_rng};
use crate::usage::Usage;
use anyhow::{Context, ensure};
use bytes::Bytes;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// The systems always store at least this many accounts, also if the payments use only a few.
pub const ACCOUNTS: usize = KEYS;
/// The key of the fee account in Understudy and Redis.
pub const FEE_KEY: &str = "fees";
/// The first balance of every account. No measurement uses it up.
pub const BALANCE: i64 = 1_000_000;
pub const PRICE: i64 = 5;

/// The payments of one measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Payments {
    /// The number of accounts that pay and are paid.
    pub accounts: usize,
    /// Whether the payments are transfers.
    pub has_payee: bool,
    /// With 0, a transfer does not touch the fee account.
    pub fee: i64,
}

/// One payment, with the numbers of its accounts.
pub struct Payment {
    pub payer: usize,
    pub payee: Option<usize>,
    pub fee: i64,
    /// 32 random hexadecimal digits, which PostgreSQL accepts as a UUID.
    pub idempotency_key: String,
}

/// A client that has one payment in flight.
pub trait Payer: Send + 'static {
    /// Returns the payer's remaining balance. A declined payment is an error.
    fn pay(&mut self, payment: &Payment) -> impl Future<Output = anyhow::Result<i64>> + Send;
}

/// Returns the key of an account in Understudy and Redis.
pub fn account_key(number: usize) -> String {
    format!("balance/{number}")
}

impl Payments {
    pub const DEBITS: Payments = Payments {
        accounts: ACCOUNTS,
        has_payee: false,
        fee: 0,
    };

    /// Returns the number of accounts that the systems store, without the fee account.
    pub fn stored_accounts(self) -> usize {
        self.accounts.max(ACCOUNTS)
    }

    /// Checks the deduplication of a system with new accounts, measures payments of random accounts, and checks every balance.
    /// `balances` is awaited last. It returns the accounts in the order of their numbers, and then the fee account.
    pub async fn measure(
        self,
        mut payers: Vec<impl Payer>,
        timing: Timing,
        usage: impl AsyncFn() -> anyhow::Result<Usage>,
        balances: impl Future<Output = anyhow::Result<Vec<i64>>>,
    ) -> anyhow::Result<Measured> {
        let books = Arc::new(Books::new(self));
        check_deduplication(payers.first_mut().context("there is no client")?, &books).await?;
        let callers = payers.into_iter().zip(0..);
        let callers = callers.map(|(payer, number)| NewPayments {
            payer,
            books: books.clone(),
            rng: worker_rng(number),
        });
        let measured = run(callers.collect(), &Dataset::new(0), timing, usage).await?;
        books.check(&balances.await?)?;
        Ok(measured)
    }

    /// Returns a payment with a new idempotency key. The payee counts only for a transfer.
    fn payment(self, payer: usize, payee: usize) -> Payment {
        Payment {
            payer,
            payee: self.has_payee.then_some(payee),
            fee: self.fee,
            idempotency_key: format!("{:032x}", rand::random::<u128>()),
        }
    }
}

impl fmt::Display for Payments {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let accounts = self.accounts;
        match (self.has_payee, self.fee) {
            (false, _) => write!(out, "payments from {accounts} accounts"),
            (true, 0) => write!(out, "transfers among {accounts} accounts"),
            (true, _) => write!(
                out,
                "transfers among {accounts} accounts, with a fee account"
            ),
        }
    }
}

async fn check_deduplication(payer: &mut impl Payer, books: &Books) -> anyhow::Result<()> {
    let [first, second] = [books.load.payment(0, 1), books.load.payment(0, 1)];
    let mut balances = Vec::new();
    for payment in [&first, &first, &second] {
        balances.push(payer.pay(payment).await?);
    }
    ensure!(
        balances == [BALANCE - PRICE, BALANCE - PRICE, BALANCE - 2 * PRICE],
        "a payment, its retry and another payment left the balances {balances:?}"
    );
    books.record(&first);
    books.record(&second);
    Ok(())
}

/// The balances that follow from the acknowledged payments. The fee account is the last one.
struct Books {
    load: Payments,
    balances: Vec<AtomicI64>,
}

impl Books {
    fn new(load: Payments) -> Books {
        let balances = std::iter::repeat_n(BALANCE, load.stored_accounts()).chain([0]);
        let balances = balances.map(AtomicI64::new).collect();
        Books { load, balances }
    }

    fn record(&self, payment: &Payment) {
        self.balances[payment.payer].fetch_sub(PRICE, Relaxed);
        if let Some(payee) = payment.payee {
            self.balances[payee].fetch_add(PRICE - payment.fee, Relaxed);
            self.balances[self.load.stored_accounts()].fetch_add(payment.fee, Relaxed);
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

/// A balance that differs from the acknowledged payments.
#[derive(Debug)]
pub struct WrongBalance(String);

impl fmt::Display for WrongBalance {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for WrongBalance {}

/// Turns each call into a new payment between two different random accounts.
struct NewPayments<P> {
    payer: P,
    books: Arc<Books>,
    rng: ChaCha8Rng,
}

impl<P: Payer> Caller for NewPayments<P> {
    async fn call(&mut self, _key: &Bytes, _value: &Bytes) -> anyhow::Result<()> {
        let load = self.books.load;
        let payer = self.rng.random_range(0..load.accounts);
        let payee = (payer + self.rng.random_range(1..load.accounts)) % load.accounts;
        let payment = load.payment(payer, payee);
        self.payer.pay(&payment).await?;
        self.books.record(&payment);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const TRANSFERS: Payments = Payments {
        accounts: 3,
        has_payee: true,
        fee: 1,
    };

    /// Lists the payer and the payee of each payment.
    struct WithoutDeduplication(Vec<(usize, Option<usize>)>);

    impl Payer for WithoutDeduplication {
        async fn pay(&mut self, payment: &Payment) -> anyhow::Result<i64> {
            self.0.push((payment.payer, payment.payee));
            Ok(BALANCE - PRICE * self.0.len() as i64)
        }
    }

    #[test]
    fn a_lost_transfer_and_a_lost_fee_are_found() {
        let books = Books::new(TRANSFERS);
        let mut found = [vec![BALANCE; ACCOUNTS], vec![0]].concat();
        books.record(&TRANSFERS.payment(0, 1));
        for (account, delta) in [(0, -5), (1, 4), (ACCOUNTS, 1)] {
            assert!(books.check(&found).is_err());
            found[account] += delta;
        }
        books.check(&found).unwrap();
    }

    #[tokio::test]
    async fn a_system_that_runs_a_retry_again_is_not_measured() {
        for books in [Payments::DEBITS, TRANSFERS].map(Books::new) {
            let checked = check_deduplication(&mut WithoutDeduplication(vec![]), &books).await;
            let error = checked.unwrap_err().to_string();
            assert!(error.contains("[999995, 999990, 999985]"), "{error}");
        }
    }

    #[tokio::test]
    async fn every_account_pays_every_other_account() {
        let mut caller = NewPayments {
            payer: WithoutDeduplication(vec![]),
            books: Arc::new(Books::new(TRANSFERS)),
            rng: worker_rng(0),
        };
        for _ in 0..100 {
            caller.call(&Bytes::new(), &Bytes::new()).await.unwrap();
        }
        let pairs = BTreeSet::from_iter(caller.payer.0);
        assert_eq!(pairs.len(), 6);
        assert!(pairs.iter().all(|(payer, payee)| Some(*payer) != *payee));
    }
}
