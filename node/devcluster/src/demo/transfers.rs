//! The demo's tellers: clients that transfer money between accounts in different shards, and the audit of the balances.
//!
//! A transfer is one transaction across shards. A teller retries it under the same request id until it has a response, so
//! the tellers know what every balance has to be at the end.

use super::ACCOUNTS;
use anyhow::{Context, bail, ensure};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use understudy_client::{Client, Namespace, Object, Outcome};
use understudy_proto::shard_of_key::shard_index;

const TELLERS: u64 = 4;
const ACCOUNT_COUNT: usize = 100;
const OPENING_BALANCE: i64 = 1_000;
const AMOUNT_MAX: i64 = 100;
/// The pause after each of a teller's requests.
const PAUSE: Duration = Duration::from_millis(50);
/// The timeout for the retries of one transfer. The demo's faults are over far sooner.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The running tellers.
#[derive(Debug)]
pub struct Tellers {
    namespace: Namespace,
    before: Vec<i64>,
    stop: Arc<AtomicBool>,
    running: JoinSet<anyhow::Result<Vec<Transfer>>>,
}

#[derive(Clone, Copy, Debug)]
struct Transfer {
    payer: usize,
    payee: usize,
    amount: i64,
}

/// The comparison of the final balances with the tellers' responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TransfersAudit {
    /// The number of transfers that moved money.
    pub acknowledged: u64,
    pub total_before: i64,
    pub total_after: i64,
    /// The accounts whose balance differs from the sum of their acknowledged transfers.
    pub wrong_balances: Vec<String>,
}

impl Tellers {
    /// Opens the accounts, reads their balances, and starts the transfers.
    pub async fn start(client: &Client, seed: u64) -> anyhow::Result<Tellers> {
        let namespace = client.namespace(ACCOUNTS);
        let open = (0..ACCOUNT_COUNT).fold(namespace.transaction(), |write, account| {
            write.add(key(account), "", OPENING_BALANCE)
        });
        let opened = open.send().await.context("opening the accounts")?;
        ensure!(
            opened.applied(),
            "opening the accounts: {:?}",
            opened.outcome
        );
        let before = read_balances(&namespace).await?;
        let shards = namespace.route().await?.shard_count();
        let (stop, mut running) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        for number in 0..TELLERS {
            // The customers use stream 0 of their seeds.
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            rng.set_stream(1 + number);
            let session = client.new_session().namespace(ACCOUNTS);
            running.spawn(run_teller(session, shards, rng, stop.clone()));
        }
        Ok(Tellers {
            namespace,
            before,
            stop,
            running,
        })
    }

    pub fn total_before(&self) -> i64 {
        self.before.iter().sum()
    }

    /// Stops the tellers after their current transfers, and checks the balances.
    pub async fn finish(mut self) -> anyhow::Result<TransfersAudit> {
        self.stop.store(true, Ordering::Relaxed);
        let mut transfers = Vec::new();
        while let Some(joined) = self.running.join_next().await {
            transfers.extend(joined??);
        }
        let after = read_balances(&self.namespace).await?;
        Ok(TransfersAudit::judge(&self.before, &transfers, &after))
    }
}

fn key(account: usize) -> String {
    format!("account/{account}")
}

/// Reads all accounts at one moment. A missing account has the balance 0.
async fn read_balances(namespace: &Namespace) -> anyhow::Result<Vec<i64>> {
    let read = namespace.read((0..ACCOUNT_COUNT).map(key)).send().await;
    let accounts = read.context("reading the balances")?.objects;
    let balance = |account: Option<Object>| account.and_then(|it| it.counter("")).unwrap_or(0);
    Ok(accounts.into_iter().map(balance).collect())
}

/// Makes transfers until `stop` is set, and returns those that were applied.
async fn run_teller(
    namespace: Namespace,
    shards: u32,
    mut rng: ChaCha8Rng,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<Vec<Transfer>> {
    let mut applied = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let transfer = Transfer::draw(&mut rng, shards);
        if transfer.send(&namespace).await? {
            applied.push(transfer);
        }
        sleep(PAUSE).await;
    }
    Ok(applied)
}

impl Transfer {
    /// Picks two accounts in different shards, of which the namespace has at least two.
    fn draw(rng: &mut ChaCha8Rng, shards: u32) -> Transfer {
        let shard = |account| shard_index(key(account).as_bytes(), shards);
        loop {
            let transfer = Transfer {
                payer: rng.random_range(0..ACCOUNT_COUNT),
                payee: rng.random_range(0..ACCOUNT_COUNT),
                amount: rng.random_range(1..=AMOUNT_MAX),
            };
            if shard(transfer.payer) != shard(transfer.payee) {
                return transfer;
            }
        }
    }

    /// Returns whether the transfer was applied. It is declined if the payer has too little.
    async fn send(self, namespace: &Namespace) -> anyhow::Result<bool> {
        let id = namespace.session().next_request_id();
        let until = Instant::now() + RETRY_TIMEOUT;
        loop {
            let write = namespace
                .transaction()
                .if_at_least(key(self.payer), self.amount)
                .add(key(self.payer), "", -self.amount)
                .add(key(self.payee), "", self.amount);
            match write.request_id(id).send().await.map(|it| it.outcome) {
                Ok(Outcome::Applied(_)) => return Ok(true),
                Ok(Outcome::ConditionFailed { .. }) => return Ok(false),
                Ok(Outcome::Failed { why, .. }) => bail!("the transfer {id} failed: {why:?}"),
                Err(error) if Instant::now() >= until => {
                    bail!("the transfer {id} got no response: {error}")
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }
}

impl TransfersAudit {
    fn judge(before: &[i64], transfers: &[Transfer], after: &[i64]) -> TransfersAudit {
        let mut expected = before.to_vec();
        for transfer in transfers {
            expected[transfer.payer] -= transfer.amount;
            expected[transfer.payee] += transfer.amount;
        }
        let balances = expected.iter().zip(after).enumerate();
        let wrong = balances.filter(|(_, (expected, found))| expected != found);
        let wrong = wrong.map(|(account, (expected, found))| {
            format!(
                "{} holds {found}, but its transfers leave {expected}",
                key(account)
            )
        });
        TransfersAudit {
            acknowledged: transfers.len() as u64,
            total_before: before.iter().sum(),
            total_after: after.iter().sum(),
            wrong_balances: wrong.collect(),
        }
    }

    pub fn passed(&self) -> bool {
        self.total_before == self.total_after && self.wrong_balances.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn audit(after: [i64; 2]) -> TransfersAudit {
        let transfer = Transfer {
            payer: 0,
            payee: 1,
            amount: 30,
        };
        TransfersAudit::judge(&[100, 100], &[transfer], &after)
    }

    #[test]
    fn half_a_transfer_changes_the_total_and_fails() {
        assert!(audit([70, 130]).passed());
        let half = audit([70, 100]);
        assert!(!half.passed());
        assert_eq!((half.total_before, half.total_after), (200, 170));
        let wrong = ["account/1 holds 100, but its transfers leave 130"];
        assert_eq!(half.wrong_balances, wrong);
    }

    #[test]
    fn a_lost_or_repeated_transfer_fails_although_the_total_is_right() {
        assert!(!audit([100, 100]).passed());
        assert!(!audit([40, 160]).passed());
    }
}
