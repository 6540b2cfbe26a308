//! Measures one subject at a time. Only one system runs at any moment, and each starts with empty directories.

use crate::etcd::Etcd;
use crate::etcd_clients::Op;
use crate::etcd_loads::{Load, Target};
use crate::load::{Caller, Dataset, Measured, Timing, Window, connect, fill, measure, workers};
use crate::minimal::Minimal;
use crate::payments::ACCOUNTS;
use crate::postgres::Postgres;
use crate::redis::{self, Redis};
use crate::subjects::{Bank, CLIENTS, Ledger, Server, Subject};
use crate::transfers::Transfers;
use crate::understudy::{self, Mode, Understudy};
use crate::usage::Usage;
use crate::writer;
use crate::{http_payer, loaded, payments, transfers};
use std::path::PathBuf;
use std::sync::Arc;

pub const VALUE_BYTES: usize = 256;
const KIB: usize = 1024;
/// The number of replicas in every system.
const COPIES: usize = 3;

/// The paths of the programs and of the data.
#[derive(Clone, Debug)]
pub struct Paths {
    pub understudy: PathBuf,
    pub redis: PathBuf,
    pub etcd: PathBuf,
    pub postgres: PathBuf,
    /// The parent of the temporary data directories.
    pub data: PathBuf,
}

/// The running system. At most one field is set.
#[derive(Default)]
struct Running {
    understudy: Option<Understudy>,
    redis: Option<Redis>,
    etcd: Option<Etcd>,
}

pub struct Runner {
    paths: Paths,
    timing: Timing,
    /// The number of leases or watches.
    many: usize,
    data: Arc<Dataset>,
    running: Running,
}

impl Runner {
    pub fn new(paths: Paths, timing: Timing, many: usize) -> Runner {
        Runner {
            paths,
            timing,
            many,
            data: Dataset::new(VALUE_BYTES),
            running: Running::default(),
        }
    }

    /// Stops the running system.
    pub fn stop(&mut self) {
        self.running = Running::default();
    }

    /// Returns the subjects that the program supports. An older program has no transactions across shards, or no additions
    /// without a result.
    pub async fn supported(&self, subjects: &[Subject]) -> anyhow::Result<Vec<Subject>> {
        let has_help = async |verb: &[&str], text: &str| {
            let mut command = tokio::process::Command::new(&self.paths.understudy);
            let help = command.args(verb).arg("--help").output().await?;
            anyhow::Ok(String::from_utf8_lossy(&help.stdout).contains(text))
        };
        let has_transfers = has_help(&["namespace", "create"], "--transactions").await?;
        let has_fees = has_help(&["txn"], "no_result").await?;
        let is_supported = |subject: &Subject| match subject {
            Subject::Transfers(_, load) => has_transfers && (load.fee == 0 || has_fees),
            _ => true,
        };
        Ok(subjects.iter().copied().filter(is_supported).collect())
    }

    pub async fn measure(&mut self, subject: Subject) -> anyhow::Result<Measured> {
        match subject {
            Subject::Understudy {
                clients,
                in_flight,
                op,
            } => self.understudy(clients, in_flight, op).await,
            Subject::UnderstudyLarge { value_kib } => self.large(value_kib * KIB).await,
            Subject::UnderstudyLoaded { keys } => self.loaded(keys).await,
            Subject::Redis { clients, op } => self.redis(clients, op).await,
            Subject::RedisPipeline { in_flight } => self.redis_pipeline(in_flight).await,
            Subject::Etcd { clients, op } => self.etcd(clients, op).await,
            Subject::EtcdApi(server, load) => self.etcd_api(server, load).await,
            Subject::Payments(ledger) => self.payments(ledger).await,
            Subject::Transfers(bank, load) => self.transfers(bank, load).await,
            Subject::Native => self.native().await,
            Subject::Minimal => self.minimal().await,
            Subject::Writer { value_kib } => self.writer(value_kib * KIB).await,
        }
    }

    async fn understudy(
        &mut self,
        clients: usize,
        in_flight: usize,
        op: understudy::Op,
    ) -> anyhow::Result<Measured> {
        let (timing, data) = (self.timing, self.data.clone());
        let understudy = self.use_understudy().await?;
        let mode = match op {
            understudy::Op::PutEverywhere => Mode::InSync,
            _ => Mode::Lazy,
        };
        let name = mode.name();
        understudy.create_namespace(name, mode, 0).await?;
        if op == understudy::Op::Get {
            let put = understudy::Op::Put;
            fill(understudy.callers(CLIENTS, 1, name, put).await?, &data).await?;
        }
        let mut callers = understudy.callers(clients, in_flight, name, op).await?;
        // Thousands of clients need longer than the warm-up to connect and register.
        connect(&mut callers, &data).await?;
        run(callers, &data, timing, || understudy.usage()).await
    }

    /// Measures puts of large values on a new cluster.
    async fn large(&mut self, value_bytes: usize) -> anyhow::Result<Measured> {
        let timing = self.timing;
        let data = Dataset::new(value_bytes);
        self.stop();
        let understudy = self.use_understudy().await?;
        let name = Mode::Lazy.name();
        understudy.create_namespace(name, Mode::Lazy, 0).await?;
        let put = understudy::Op::Put;
        let callers = understudy.callers(CLIENTS, 1, name, put).await?;
        let measured = run(callers, &data, timing, || understudy.usage()).await?;
        Ok(Measured {
            value_bytes: Some((COPIES * value_bytes) as f64),
            ..measured
        })
    }

    /// Loads `keys` objects into a new cluster, and measures puts that overwrite them.
    async fn loaded(&mut self, keys: u64) -> anyhow::Result<Measured> {
        let (timing, data) = (self.timing, loaded::data(keys));
        self.stop();
        let understudy = self.use_understudy().await?;
        let name = Mode::Lazy.name();
        understudy.create_namespace(name, Mode::Lazy, 0).await?;
        loaded::load(understudy, name, keys).await?;
        let put = understudy::Op::Put;
        let callers = understudy.callers(CLIENTS, 1, name, put).await?;
        run(callers, &data, timing, || understudy.usage()).await
    }

    async fn redis(&mut self, clients: usize, op: redis::Op) -> anyhow::Result<Measured> {
        let (timing, data) = (self.timing, self.data.clone());
        let redis = self.use_redis().await?;
        if op == redis::Op::Get {
            fill(redis.callers(CLIENTS, redis::Op::Set).await?, &data).await?;
        }
        let callers = redis.callers(clients, op).await?;
        run(callers, &data, timing, || redis.usage()).await
    }

    async fn redis_pipeline(&mut self, in_flight: usize) -> anyhow::Result<Measured> {
        let (timing, data) = (self.timing, self.data.clone());
        let redis = self.use_redis().await?;
        let window = Window::open(timing);
        let workers = redis.pipeline(in_flight, data, window).await?;
        measure(workers, window, || redis.usage()).await
    }

    async fn etcd(&mut self, clients: usize, op: Op) -> anyhow::Result<Measured> {
        let (timing, data) = (self.timing, self.data.clone());
        let etcd = self.use_etcd().await?;
        if op == Op::Get {
            fill(etcd.members.callers(CLIENTS, Op::Put).await?, &data).await?;
        }
        let callers = etcd.members.callers(clients, op).await?;
        run(callers, &data, timing, || etcd.usage()).await
    }

    async fn etcd_api(&mut self, server: Server, load: Load) -> anyhow::Result<Measured> {
        let (timing, many, program) = (self.timing, self.many, self.paths.understudy.clone());
        if load.needs_new_cluster() {
            self.stop();
        }
        let (members, pids) = match server {
            Server::Etcd => {
                let etcd = self.use_etcd().await?;
                (etcd.members.clone(), etcd.servers.pids())
            }
            Server::Understudy => {
                let understudy = self.use_understudy().await?;
                (understudy.enable_etcd(&program).await?, understudy.pids())
            }
        };
        let members = &members;
        let target = Target {
            members,
            pids,
            timing,
            many,
        };
        let measured = target.measure(load).await;
        if load == Load::Failover {
            self.stop();
        }
        measured
    }

    /// Measures payments on a new cluster, so that all systems begin without stored idempotency keys.
    async fn payments(&mut self, ledger: Ledger) -> anyhow::Result<Measured> {
        self.stop();
        let (paths, timing) = (&self.paths, self.timing);
        match ledger {
            Ledger::Understudy => {
                let understudy = Understudy::start(&paths.understudy, &paths.data).await?;
                let payers = http_payer::payers(&understudy, Mode::InSync, 0, ACCOUNTS).await?;
                payments::measure(payers, timing, || understudy.usage()).await
            }
            Ledger::Postgres => {
                let postgres = Postgres::start(&paths.postgres, &paths.data).await?;
                let payers = postgres.payers(CLIENTS, ACCOUNTS).await?;
                payments::measure(payers, timing, || postgres.usage()).await
            }
            Ledger::Redis => {
                let redis = Redis::start(&paths.redis, &paths.data).await?;
                let payers = redis.payers(CLIENTS, ACCOUNTS).await?;
                payments::measure(payers, timing, || redis.usage()).await
            }
        }
    }

    /// Measures transfers on a new cluster.
    async fn transfers(&mut self, bank: Bank, load: Transfers) -> anyhow::Result<Measured> {
        self.stop();
        let (paths, timing) = (&self.paths, self.timing);
        let accounts = load.stored_accounts();
        match bank {
            Bank::Understudy { shards } => {
                let understudy = Understudy::start(&paths.understudy, &paths.data).await?;
                let tellers =
                    http_payer::payers(&understudy, Mode::Transactions, shards, accounts).await?;
                let balances = http_payer::balances(&understudy, accounts);
                transfers::measure(tellers, load, timing, || understudy.usage(), balances).await
            }
            Bank::Postgres => {
                let postgres = Postgres::start(&paths.postgres, &paths.data).await?;
                let (tellers, balances) = (
                    postgres.payers(CLIENTS, accounts).await?,
                    postgres.balances(),
                );
                transfers::measure(tellers, load, timing, || postgres.usage(), balances).await
            }
            Bank::Redis => {
                let redis = Redis::start(&paths.redis, &paths.data).await?;
                let (tellers, balances) = (
                    redis.payers(CLIENTS, accounts).await?,
                    redis.balances(accounts),
                );
                transfers::measure(tellers, load, timing, || redis.usage(), balances).await
            }
        }
    }

    async fn native(&mut self) -> anyhow::Result<Measured> {
        let (timing, data, program) = (
            self.timing,
            self.data.clone(),
            self.paths.understudy.clone(),
        );
        let understudy = self.use_understudy().await?;
        understudy.enable_etcd(&program).await?;
        let put = understudy::Op::PutEverywhere;
        let callers = understudy.callers(CLIENTS, 1, "etcd", put).await?;
        run(callers, &data, timing, || understudy.usage()).await
    }

    async fn minimal(&mut self) -> anyhow::Result<Measured> {
        self.stop();
        let minimal = Minimal::start(&self.paths.data).await?;
        let callers = minimal.callers(CLIENTS).await?;
        let usage = || async { Usage::read(&minimal.servers.pids()) };
        run(callers, &self.data, self.timing, usage).await
    }

    /// Measures the disk alone. Between two syncs the writer appends as many bytes as the clients have in flight.
    async fn writer(&mut self, value_bytes: usize) -> anyhow::Result<Measured> {
        self.stop();
        writer::measure(&self.paths.data, CLIENTS * value_bytes, self.timing).await
    }

    /// Returns the Understudy cluster, after starting it in place of the running system if necessary.
    async fn use_understudy(&mut self) -> anyhow::Result<&Understudy> {
        if self.running.understudy.is_none() {
            self.stop();
            let understudy = Understudy::start(&self.paths.understudy, &self.paths.data).await?;
            self.running.understudy = Some(understudy);
        }
        Ok(self.running.understudy.as_ref().expect("started above"))
    }

    async fn use_redis(&mut self) -> anyhow::Result<&Redis> {
        if self.running.redis.is_none() {
            self.stop();
            self.running.redis = Some(Redis::start(&self.paths.redis, &self.paths.data).await?);
        }
        Ok(self.running.redis.as_ref().expect("started above"))
    }

    async fn use_etcd(&mut self) -> anyhow::Result<&Etcd> {
        if self.running.etcd.is_none() {
            self.stop();
            self.running.etcd = Some(Etcd::start(&self.paths.etcd, &self.paths.data).await?);
        }
        Ok(self.running.etcd.as_ref().expect("started above"))
    }
}

/// Runs the callers in a closed loop, and measures them.
pub async fn run<C, F>(
    callers: Vec<C>,
    data: &Arc<Dataset>,
    timing: Timing,
    usage: impl Fn() -> F,
) -> anyhow::Result<Measured>
where
    C: Caller,
    F: Future<Output = anyhow::Result<Usage>>,
{
    let window = Window::open(timing);
    measure(workers(callers, data, window), window, usage).await
}
