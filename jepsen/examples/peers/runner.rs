//! Measures one subject at a time. Each subject gets a new cluster with empty directories, so it inherits no data and no pending compaction.

use crate::cases::{self, idle};
use crate::etcd::Etcd;
use crate::etcd_loads::Target;
use crate::figures::{Measured, PER_SECOND, VALUE_RATE, value};
use crate::load::{Dataset, Timing, VALUE_BYTES, Window, connect, fill, measure, run};
use crate::minimal::Minimal;
use crate::payments::Payments;
use crate::postgres::Postgres;
use crate::redis::{self, Redis};
use crate::subjects::{CLIENTS, Load, Subject};
use crate::understudy::{Mode, NAMESPACE, NODES, Op, Understudy};
use crate::usage::Usage;
use crate::{http_payer, loaded, writer};
use clap::value_parser;
use std::path::PathBuf;
use std::time::Duration;

const WARM_UP: Duration = Duration::from_secs(1);

/// The programs, and the sizes of the loads.
#[derive(clap::Args, Clone)]
pub struct Runner {
    /// How long each measurement takes, after a second of warming up
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Leases in row 14, watches in row 15, and shards and clients in row 31, in whole hundreds; rows 16 and 18 have ten times as many keys
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(100..=50_000))]
    pub many: u32,
    /// Objects of 256 B in rows 17, 32 and 35 to 37; loading 10,000,000 takes a quarter of an hour or more
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub objects: u64,
    /// Understudy's program, of a release
    #[arg(long, default_value_os_t = default_binary(), value_name = "PROGRAM")]
    pub binary: PathBuf,
    #[arg(long, default_value = "redis-server", value_name = "PROGRAM")]
    pub redis: PathBuf,
    #[arg(long, default_value = "etcd", value_name = "PROGRAM")]
    pub etcd: PathBuf,
    /// PostgreSQL's server, with initdb and pg_basebackup beside it
    #[arg(long, default_value = "postgres", value_name = "PROGRAM")]
    pub postgres: PathBuf,
    /// Directories for data are created in this one, on the disk that is to be measured, and removed
    #[arg(long, default_value_os_t = std::env::temp_dir(), value_name = "DIR")]
    pub data_dir: PathBuf,
    #[command(flatten, next_help_heading = "Row 40, the growth of a namespace")]
    pub growth: cases::Growth,
}

/// Returns the path of `understudy` in the target directory. Cargo puts examples one level below it.
fn default_binary() -> PathBuf {
    let own = std::env::current_exe().unwrap_or_default();
    own.with_file_name("").with_file_name("understudy")
}

impl Runner {
    pub fn timing(&self) -> Timing {
        Timing {
            warm_up: WARM_UP,
            measured: Duration::from_secs(self.seconds),
        }
    }

    /// Returns whether the subject runs on this build of Understudy. An older build has no transactions across shards, or no additions
    /// without a result.
    pub async fn supports(&self, subject: Subject) -> anyhow::Result<bool> {
        let has_help = async |verb: &[&str], text: &str| {
            let mut command = tokio::process::Command::new(&self.binary);
            let help = command.args(verb).arg("--help").output().await?;
            anyhow::Ok(String::from_utf8_lossy(&help.stdout).contains(text))
        };
        let Subject::Understudy(load) = subject else {
            return Ok(false);
        };
        match load {
            Load::Payments(Payments { fee: 1.., .. }, _) => has_help(&["txn"], "no_result").await,
            Load::Payments(load, _) if load.has_payee => {
                has_help(&["namespace", "create"], "--transactions").await
            }
            Load::Case(cases::Case::Growth) => {
                has_help(&["namespace", "alter"], "--separate-keys").await
            }
            _ => Ok(true),
        }
    }

    pub async fn measure(&self, subject: Subject) -> anyhow::Result<Measured> {
        let (parent, timing) = (&self.data_dir, self.timing());
        match subject {
            Subject::Understudy(load) => self.understudy(load).await,
            Subject::Redis(load) => self.redis(load).await,
            Subject::Etcd(load) => {
                let etcd = Etcd::start(&self.etcd, parent).await?;
                let target = Target::new(etcd.members.clone(), etcd.servers.pids(), self);
                target.measure(load, || etcd.usage()).await
            }
            Subject::IdleEtcd => {
                let etcd = Etcd::start(&self.etcd, parent).await?;
                idle::measure(etcd.servers.dir(), &[etcd.servers.pids()], timing).await
            }
            Subject::Postgres(load) => {
                let postgres = Postgres::start(&self.postgres, parent).await?;
                let payers = postgres.payers(CLIENTS, load.stored_accounts()).await?;
                let balances = postgres.balances();
                load.measure(payers, timing, || postgres.usage(), balances)
                    .await
            }
            Subject::Minimal => {
                let minimal = Minimal::start(parent).await?;
                let callers = minimal.callers(CLIENTS).await?;
                let usage = async || Usage::read(&minimal.servers.pids());
                run(callers, &Dataset::new(VALUE_BYTES), timing, usage).await
            }
            // Between two syncs the writer appends as many bytes as the clients have in flight.
            Subject::Writer(bytes) => writer::measure(parent, CLIENTS * bytes, timing).await,
        }
    }

    async fn understudy(&self, load: Load) -> anyhow::Result<Measured> {
        let understudy = &Understudy::start(&self.binary, &self.data_dir).await?;
        let (timing, data) = (self.timing(), Dataset::new(VALUE_BYTES));
        let usage = || understudy.usage();
        match load {
            Load::Calls(op, clients, in_flight) => {
                let mode = match op {
                    Op::PutEverywhere => Mode::InSync,
                    _ => Mode::Lazy,
                };
                understudy.create_namespace(NAMESPACE, mode, 0).await?;
                if op == Op::Get {
                    fill(understudy.writers(NAMESPACE).await?, &data).await?;
                }
                let mut callers = understudy
                    .callers(clients, in_flight, NAMESPACE, op)
                    .await?;
                // Thousands of clients need longer than the warm-up to connect and register.
                connect(&mut callers, &data).await?;
                run(callers, &data, timing, usage).await
            }
            Load::LargeValues(bytes) => {
                understudy
                    .create_namespace(NAMESPACE, Mode::Lazy, 0)
                    .await?;
                let writers = understudy.writers(NAMESPACE).await?;
                let mut measured = run(writers, &Dataset::new(bytes), timing, usage).await?;
                let rate = value(&measured, PER_SECOND).unwrap_or_default();
                measured.push((VALUE_RATE, rate * (NODES * bytes) as f64 / 1e6));
                Ok(measured)
            }
            Load::ManyKeys => {
                understudy
                    .create_namespace(NAMESPACE, Mode::Lazy, 0)
                    .await?;
                let data = loaded::load(understudy, self.objects).await?;
                run(understudy.writers(NAMESPACE).await?, &data, timing, usage).await
            }
            Load::EtcdApi(load) => {
                let target = Target::new(understudy.enable_etcd().await?, understudy.pids(), self);
                target.measure(load, usage).await
            }
            Load::Native => {
                understudy.enable_etcd().await?;
                let callers = understudy.callers(CLIENTS, 1, "etcd", Op::PutEverywhere);
                run(callers.await?, &data, timing, usage).await
            }
            Load::Payments(load, shards) => {
                let payers = http_payer::payers(understudy, load, shards).await?;
                let balances = http_payer::balances(understudy, load.stored_accounts());
                load.measure(payers, timing, usage, balances).await
            }
            Load::Case(case) => case.measure(understudy, self).await,
        }
    }

    async fn redis(&self, load: redis::Load) -> anyhow::Result<Measured> {
        let redis = Redis::start(&self.redis, &self.data_dir).await?;
        let (timing, data) = (self.timing(), Dataset::new(VALUE_BYTES));
        let usage = || redis.usage();
        match load {
            redis::Load::Calls(op, clients) => {
                if op == redis::Op::Get {
                    fill(redis.callers(CLIENTS, redis::Op::Set).await?, &data).await?;
                }
                run(redis.callers(clients, op).await?, &data, timing, usage).await
            }
            redis::Load::Pipeline => {
                let window = Window::open(timing);
                measure(redis.pipeline(CLIENTS, data, window).await?, window, usage).await
            }
            redis::Load::Payments(load) => {
                let accounts = load.stored_accounts();
                let payers = redis.payers(CLIENTS, accounts).await?;
                load.measure(payers, timing, usage, redis.balances(accounts))
                    .await
            }
            redis::Load::Idle => {
                idle::measure(redis.servers.dir(), &[redis.servers.pids()], timing).await
            }
        }
    }
}
