//! Executes the marketplace's operations with the client library.

use super::backups::{Transfer, now_ms};
use super::scale::{PROFILE_BYTES, Scale};
use super::workload::numbers;
use crate::checker::history::Value;
use crate::rng::{Purpose, SeededRng};
use crate::system::{Client, Completion, Op};
use crate::understudy::NAMESPACE;
use crate::understudy::clients::check_written;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::Mutex;
use tokio::time::Instant;
use understudy_client::{Error, Namespace, Object, Settings, Write};

/// The namespace of everything but the ledger.
pub const SHOP: &str = "shop";
pub const PRICES: &str = "price/";
const ACCOUNTS: &str = "account/";
const JOBS: &str = "job/";
pub const FEES: &str = "fees";
const VISITS: &str = "visits";
pub const COUNT: &str = "count";
const ACCOUNTS_PER_REQUEST: usize = 100;

pub struct Shopper {
    scale: Scale,
    endpoints: Vec<String>,
    ledger: Namespace,
    shop: Namespace,
    /// The prefix of this client's jobs. Its tag keeps them in one shard.
    queue: String,
    /// Counts the operations of all clients, and so gives each a unique number.
    operations: Arc<AtomicU64>,
    /// The transfers of all clients.
    transfers: Arc<Mutex<Vec<Transfer>>>,
    /// The acknowledged transfers whose idempotency keys are still promised, oldest first.
    promised: VecDeque<(Instant, u64, Value)>,
    _client: understudy_client::Client,
}

fn account(number: i64) -> String {
    format!("{ACCOUNTS}{number:09}")
}

async fn connect(endpoints: &[String], scale: Scale) -> Result<understudy_client::Client, Error> {
    let settings = Settings {
        deadline: scale.deadline(),
        ..Settings::default()
    };
    understudy_client::Client::connect_with(endpoints.to_vec(), settings).await
}

impl Shopper {
    pub async fn new(
        scale: Scale,
        endpoints: Vec<String>,
        number: usize,
        operations: Arc<AtomicU64>,
        transfers: Arc<Mutex<Vec<Transfer>>>,
    ) -> Result<Shopper, Error> {
        let client = connect(&endpoints, scale).await?;
        Ok(Shopper {
            scale,
            endpoints,
            ledger: client.namespace(NAMESPACE),
            shop: client.namespace(SHOP),
            queue: format!("{JOBS}{{{number}}}"),
            operations,
            transfers,
            promised: VecDeque::new(),
            _client: client,
        })
    }

    /// Creates the accounts, each with a profile that does not compress.
    pub async fn open_accounts(&self) -> Result<(), Error> {
        let mut rng = SeededRng::new(self.scale.seed, Purpose::Workers, 0);
        let all = Vec::from_iter(0..self.scale.accounts() as i64);
        for numbers in all.chunks(ACCOUNTS_PER_REQUEST) {
            let mut write = self.ledger.transaction();
            for number in numbers {
                let profile = (0..PROFILE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes());
                write = write.set_component(account(*number), "profile", Vec::from_iter(profile));
            }
            write.send().await?;
        }
        Ok(())
    }

    fn transfer(&self, number: u64, value: &Value) -> Write {
        let [from, to, amount] = numbers(value)[..] else {
            unreachable!("the workload gives a transfer three numbers");
        };
        let debit = self.ledger.add(account(from), COUNT, -amount - 1);
        let write = debit
            .add(account(to), COUNT, amount)
            .add_component_no_result(FEES, COUNT, 1);
        write.idempotency_key(number.to_string())
    }

    async fn execute(&mut self, op: &Op) -> Result<Value, Completion> {
        let (number, began) = (self.operations.fetch_add(1, Relaxed), Instant::now());
        let age_max = (self.scale.day() - self.scale.deadline()).mul_f64(0.95);
        let too_old = self
            .promised
            .partition_point(|(at, ..)| began - *at > age_max);
        self.promised.drain(..too_old);
        let fail = |error: Error| Completion::fail(op, error.to_string());
        let write = match op.f {
            "transfer" => self.transfer(number, &op.value),
            "retry" => match self.promised.front() {
                Some((_, number, value)) => self.transfer(*number, value),
                None => return Ok(Value::Nil),
            },
            "visit" => {
                let client = connect(&self.endpoints, self.scale).await.map_err(fail)?;
                let shop = client.namespace(SHOP);
                check_written(&shop, op, shop.add(VISITS, COUNT, 1).send().await)?;
                return Ok(Value::Nil);
            }
            "enqueue" => {
                let key = format!("{}{number:012}", self.queue);
                self.shop.put(key.clone(), "ship").if_absent(key)
            }
            "dequeue" => {
                let mut jobs = pin!(self.shop.scan().prefix(self.queue.clone()).objects());
                match jobs.try_next().await.map_err(fail)? {
                    Some(job) => self.shop.delete(job.key.clone()).if_present(job.key),
                    None => return Ok(Value::Int(0)),
                }
            }
            "login" => self
                .shop
                .put(format!("session/{}", op.value), "user")
                .ttl(self.scale.day() / 2),
            "price" => self
                .shop
                .put(format!("{PRICES}{}", op.value), number.to_string()),
            _ => return self.read_counts().await.map_err(fail),
        };
        let sent_ms = now_ms();
        let written = check_written(&self.shop, op, write.send().await);
        if let ("transfer", &[from, to, amount]) = (op.f, &numbers(&op.value)[..]) {
            let transfer = Transfer {
                from: from as usize,
                to: to as usize,
                amount,
                sent_ms,
                acknowledged_ms: written.is_ok().then(now_ms),
            };
            self.transfers.lock().await.push(transfer);
            self.promised
                .extend(written.is_ok().then(|| (began, number, op.value.clone())));
        }
        written.map(|_| op.value.clone())
    }

    async fn read_counts(&self) -> Result<Value, Error> {
        let mut all = vec![
            counts(&self.shop, VISITS).await?.iter().sum(),
            counts(&self.shop, JOBS).await?.len() as i64,
            counts(&self.ledger, FEES).await?.iter().sum(),
        ];
        all.extend(counts(&self.ledger, ACCOUNTS).await?);
        Ok(Value::List(all.into_iter().map(Value::Int).collect()))
    }
}

async fn counts(namespace: &Namespace, prefix: &'static str) -> Result<Vec<i64>, Error> {
    let objects = namespace.scan().prefix(prefix).objects();
    objects
        .map_ok(|it: Object| it.counter(COUNT).unwrap_or(0))
        .try_collect()
        .await
}

impl Client for Shopper {
    fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion> {
        Box::pin(async move {
            self.execute(op)
                .await
                .map_or_else(|failed| failed, Completion::ok)
        })
    }
}
