//! Starts a PostgreSQL primary with two synchronous standbys, and sends payments and transfers to it. A commit returns when all three
//! servers have synced their logs. The settings that affect speed have their defaults.

use crate::payments::{BALANCE, PRICE, Payer, Payment};
use crate::postgres_wire::{Connection, SqlError, USER};
use crate::servers::{START_TIMEOUT, Servers};
use crate::usage::Usage;
use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process, test_kill_process};
use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use understudy_devcluster::local_cluster::free_ports;
use understudy_devcluster::measure::procfs;

const STANDBYS: usize = 2;
/// The ids of the user and the group `nobody`. PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const UNIQUE_VIOLATION: &str = "23505";

pub struct Postgres {
    servers: Servers,
    port: u16,
}

impl Drop for Postgres {
    /// Requests an immediate shutdown, because a killed server would leak its shared memory segment.
    fn drop(&mut self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let pids = self.servers.pids().into_iter();
        for pid in pids.filter_map(|pid| Pid::from_raw(pid as i32)) {
            let _ = kill_process(pid, Signal::QUIT);
            while test_kill_process(pid).is_ok() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

impl Postgres {
    /// `program` is `postgres`. `initdb` and `pg_basebackup` must be beside it.
    pub async fn start(program: &Path, parent: &Path) -> anyhow::Result<Postgres> {
        let ports = free_ports(1 + STANDBYS)?;
        let mut postgres = Postgres {
            servers: Servers::new(parent)?,
            port: ports[0].public,
        };
        for (number, ports) in ports.iter().enumerate() {
            let name = format!("postgres-{}", number + 1);
            let dir = postgres.create_dir(&name)?;
            let (tool, flags) = match number {
                0 => ("initdb", "--auth=trust --no-locale".to_string()),
                _ => (
                    "pg_basebackup",
                    format!("-h 127.0.0.1 -p {} -R -c fast", postgres.port),
                ),
            };
            let flags = flags.split(' ').chain(["-U", USER, "-D", &dir]);
            run_tool(&program.with_file_name(tool), flags).await?;
            let port = ports.public.to_string();
            let standbys = format!("synchronous_standby_names=ANY {STANDBYS} (*)");
            let flags = [
                ["-D", &dir],
                ["-h", "127.0.0.1"],
                ["-p", &port],
                ["-k", ""],
                ["-c", &standbys],
            ];
            let (program, arguments) = unprivileged(program, flags.concat());
            postgres.servers.start(&name, &program, arguments).await?;
            let ready = || check_standbys(postgres.port, number);
            postgres.servers.wait_until(START_TIMEOUT, ready).await?;
        }
        Ok(postgres)
    }

    /// Creates a data directory with the owner and the permissions that PostgreSQL requires.
    fn create_dir(&self, name: &str) -> anyhow::Result<String> {
        let dir = self.servers.create_dir(name)?;
        std::fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
        if geteuid().is_root() {
            std::fs::set_permissions(self.servers.dir(), Permissions::from_mode(0o755))?;
            chown(&dir, Some(NOBODY), Some(NOBODY))?;
        }
        Ok(dir.display().to_string())
    }

    /// Creates the accounts, and connects `count` clients.
    pub async fn payers(
        &self,
        count: usize,
        accounts: usize,
    ) -> anyhow::Result<Vec<PostgresPayer>> {
        let schema = format!(
            "CREATE TABLE accounts (id integer PRIMARY KEY, balance bigint NOT NULL);
             CREATE TABLE payments (idempotency_key uuid PRIMARY KEY, balance bigint, created timestamptz DEFAULT now());
             INSERT INTO accounts SELECT generate_series(0, {accounts} - 1), {BALANCE};
             INSERT INTO accounts VALUES ({accounts}, 0);
             ANALYZE accounts"
        );
        Connection::open(self.port).await?.query(&schema).await?;
        // The function locks the account with the lower id first, so that transfers cannot deadlock. The fee account has the highest id.
        // It is updated last, so that its lock is held as briefly as possible.
        let function = format!(
            "CREATE FUNCTION transfer(payer integer, payee integer, fee integer, request uuid) RETURNS bigint LANGUAGE plpgsql AS $$
             DECLARE remaining bigint;
             BEGIN
                 IF payee < payer THEN
                     PERFORM 1 FROM accounts WHERE id = payee FOR NO KEY UPDATE;
                 END IF;
                 UPDATE accounts SET balance = balance - {PRICE} WHERE id = payer AND balance >= {PRICE} RETURNING balance INTO remaining;
                 IF FOUND THEN
                     UPDATE accounts SET balance = balance + {PRICE} - fee WHERE id = payee;
                 END IF;
                 INSERT INTO payments (idempotency_key, balance) VALUES (request, remaining);
                 IF fee > 0 AND remaining IS NOT NULL THEN
                     UPDATE accounts SET balance = balance + fee WHERE id = {accounts};
                 END IF;
                 RETURN remaining;
             END $$"
        );
        Connection::open(self.port).await?.query(&function).await?;
        let transfer = "SELECT transfer($1, $2, $3, $4)";
        // For a retry the insert fails, which rolls the update back.
        let pay = format!(
            "WITH debited AS (UPDATE accounts SET balance = balance - {PRICE} WHERE id = $1 AND balance >= {PRICE} RETURNING balance)
             INSERT INTO payments (idempotency_key, balance) VALUES ($2, (SELECT balance FROM debited)) RETURNING balance"
        );
        let recall = "SELECT balance FROM payments WHERE idempotency_key = $1";
        let mut payers = Vec::new();
        for _ in 0..count {
            let mut connection = Connection::open(self.port).await?;
            connection.prepare("pay", &pay).await?;
            connection.prepare("transfer", transfer).await?;
            connection.prepare("recall", recall).await?;
            payers.push(PostgresPayer { connection });
        }
        Ok(payers)
    }

    /// Returns all balances, with the fee account last.
    pub async fn balances(&self) -> anyhow::Result<Vec<i64>> {
        let sql = "SELECT json_agg(balance ORDER BY id) FROM accounts";
        let list = Connection::open(self.port).await?.query(sql).await?;
        Ok(serde_json::from_str(
            &list.context("there are no accounts")?,
        )?)
    }

    /// Returns the usage so far. PostgreSQL does its work in child processes, one for each connection and background task.
    pub async fn usage(&self) -> anyhow::Result<Usage> {
        let servers = self.servers.pids();
        let mut server_cpu = procfs::cpu_time_with_children(&servers)?;
        let mut disk_bytes = procfs::written_bytes(&servers)?;
        for pid in servers {
            let path = format!("/proc/{pid}/task/{pid}/children");
            let children = std::fs::read_to_string(&path);
            let children = children.with_context(|| format!("cannot read {path}"))?;
            for child in children.split_whitespace() {
                // A child may exit at any moment. Its usage then counts for its parent.
                let child = [child.parse()?];
                server_cpu += procfs::cpu_time(&child).unwrap_or_default();
                disk_bytes += procfs::written_bytes(&child).unwrap_or_default();
            }
        }
        Usage::new(server_cpu, disk_bytes)
    }
}

/// Checks that the primary is up, and has this many synchronous standbys.
async fn check_standbys(port: u16, expected: usize) -> anyhow::Result<()> {
    let sql = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";
    let count = Connection::open(port).await?.query(sql).await?;
    ensure!(
        count == Some(expected.to_string()),
        "the number of synchronous standbys is {count:?}"
    );
    Ok(())
}

/// Returns the program and the arguments of a command that runs `program` as the current user, or as `nobody` in place of root.
fn unprivileged<'a>(
    program: &Path,
    flags: impl IntoIterator<Item = &'a str>,
) -> (PathBuf, Vec<String>) {
    let flags = flags.into_iter().map(String::from);
    if !geteuid().is_root() {
        return (program.to_path_buf(), flags.collect());
    }
    let prefix = [
        format!("--reuid={NOBODY}"),
        format!("--regid={NOBODY}"),
        "--clear-groups".to_string(),
        program.display().to_string(),
    ];
    ("setpriv".into(), prefix.into_iter().chain(flags).collect())
}

async fn run_tool(tool: &Path, flags: impl IntoIterator<Item = &str>) -> anyhow::Result<()> {
    let (program, arguments) = unprivileged(tool, flags);
    let mut command = tokio::process::Command::new(program);
    // A variable such as PGHOSTADDR would direct the tool to another server.
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"PG") {
            command.env_remove(name);
        }
    }
    let output = command.args(arguments).kill_on_drop(true).output();
    let tool = tool.display();
    let output = tokio::time::timeout(START_TIMEOUT, output).await;
    let output = output.with_context(|| format!("{tool} did not finish in time"))?;
    let output = output.with_context(|| format!("cannot run {tool}"))?;
    let hint = match geteuid().is_root() {
        true => {
            "\nPostgreSQL runs as `nobody`, which needs access to its programs and to --data-dir"
        }
        false => "",
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{tool}: {}{hint}", stderr.trim());
    Ok(())
}

pub struct PostgresPayer {
    connection: Connection,
}

impl Payer for PostgresPayer {
    /// Runs a prepared statement that stores its balance under the idempotency key. A retry returns the stored balance.
    async fn pay(&mut self, payment: &Payment) -> anyhow::Result<i64> {
        let is_retry = |error: &anyhow::Error| {
            let error = error.downcast_ref::<SqlError>();
            error.is_some_and(|error| error.code == UNIQUE_VIOLATION)
        };
        let connection = &mut self.connection;
        let (payer, key) = (payment.payer.to_string(), &payment.idempotency_key);
        let paid = match payment.payee {
            None => connection.execute("pay", &[&payer, key]).await,
            Some(payee) => {
                let values = [
                    &payer[..],
                    &payee.to_string(),
                    &payment.fee.to_string(),
                    key,
                ];
                connection.execute("transfer", &values).await
            }
        };
        let balance = match paid {
            Err(error) if is_retry(&error) => connection.execute("recall", &[key]).await,
            paid => paid,
        };
        Ok(balance?.context("a payment was declined")?.parse()?)
    }
}
