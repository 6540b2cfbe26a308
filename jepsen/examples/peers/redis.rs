//! Starts a Redis primary with two replicas, and implements a client. Each server appends every write to its log and syncs the log before
//! it replies.

use crate::figures::SENT;
use crate::load::{Caller, Dataset, Latencies, Window, Worker, worker_rng};
use crate::payments::{BALANCE, FEE_KEY, PRICE, Payer, Payment, Payments, account_key};
use crate::resp::{self, Reply};
use crate::servers::{START_TIMEOUT, Servers};
use crate::usage::Usage;
use anyhow::{bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use understudy_devcluster::local_cluster::free_ports;

const REPLICAS: u16 = 2;
/// The free buffer space reserved for one read.
const READ_BYTES: usize = 16 * 1024;
/// The timeout of `WAIT` and `WAITAOF`, in milliseconds.
const WAIT_MS: &[u8] = b"10000";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// An operation, and the number of clients.
    Calls(Op, usize),
    /// Pipelined writes on one connection.
    Pipeline,
    Payments(Payments),
    Idle,
}

pub struct Redis {
    pub servers: Servers,
    port: u16,
    /// The connection for `INFO` and for preparing a load.
    admin: Mutex<Connection>,
}

impl Redis {
    pub async fn start(program: &Path, parent: &Path) -> anyhow::Result<Redis> {
        let mut servers = Servers::new(parent)?;
        let ports = free_ports(usize::from(1 + REPLICAS))?;
        let ports: Vec<u16> = ports.iter().map(|ports| ports.public).collect();
        for (number, port) in ports.iter().enumerate() {
            let name = format!("redis-{}", number + 1);
            let dir = servers.create_dir(&name)?;
            let (port, dir) = (port.to_string(), dir.display().to_string());
            let mut args = [
                ["--port", port.as_str()],
                ["--bind", "127.0.0.1"],
                ["--dir", dir.as_str()],
                ["--appendonly", "yes"],
                ["--appendfsync", "always"],
                // The log provides durability, so snapshots would only add cost.
                ["--save", ""],
                ["--repl-diskless-sync-delay", "0"],
            ]
            .concat();
            let primary = ports[0].to_string();
            if number > 0 {
                args.extend(["--replicaof", "127.0.0.1", primary.as_str()]);
            }
            let args = args.into_iter().map(String::from).collect();
            servers.start(&name, program, args).await?;
        }
        servers
            .wait_until(START_TIMEOUT, || check_ready(&ports))
            .await?;
        Ok(Redis {
            admin: Mutex::new(Connection::open(ports[0]).await?),
            port: ports[0],
            servers,
        })
    }

    pub async fn callers(&self, count: usize, op: Op) -> anyhow::Result<Vec<RedisCaller>> {
        let mut callers = Vec::new();
        for _ in 0..count {
            let connection = Connection::open(self.port).await?;
            callers.push(RedisCaller { connection, op });
        }
        Ok(callers)
    }

    /// Creates the accounts, and connects `count` clients.
    pub async fn payers(&self, count: usize, accounts: usize) -> anyhow::Result<Vec<RedisPayer>> {
        let mut admin = self.admin.lock().await;
        let balance = BALANCE.to_string();
        let keys: Vec<String> = (0..accounts).map(account_key).collect();
        let pairs = keys.iter().flat_map(|key| [key.as_str(), &balance]);
        let command = ["MSET", FEE_KEY, "0"].into_iter().chain(pairs);
        admin.push(&command.map(str::as_bytes).collect::<Vec<_>>());
        admin.flush().await?;
        admin.next(expect_ok).await?;
        let script = payment_script();
        let digest = admin.text(&[b"SCRIPT", b"LOAD", script.as_bytes()]).await?;
        let mut payers = Vec::new();
        for _ in 0..count {
            let (connection, digest) = (Connection::open(self.port).await?, digest.clone());
            payers.push(RedisPayer { connection, digest });
        }
        Ok(payers)
    }

    /// Returns all balances, with the fee account last.
    pub async fn balances(&self, accounts: usize) -> anyhow::Result<Vec<i64>> {
        let (mut admin, mut balances) = (self.admin.lock().await, Vec::new());
        let keys = Vec::from_iter((0..accounts).map(account_key).chain([FEE_KEY.into()]));
        // Redis buffers the replies that are not read yet, so all commands can be sent first.
        keys.iter()
            .for_each(|key| admin.push(&[b"GET", key.as_bytes()]));
        admin.flush().await?;
        for _ in keys {
            balances.push(admin.next(expect_text).await?.parse()?);
        }
        Ok(balances)
    }

    /// Returns a worker that keeps `depth` writes in flight on one connection.
    pub async fn pipeline(
        &self,
        depth: usize,
        data: Arc<Dataset>,
        window: Window,
    ) -> anyhow::Result<Vec<Worker>> {
        let connection = Connection::open(self.port).await?;
        Ok(vec![Box::pin(pipeline(connection, depth, data, window))])
    }

    /// Returns the usage so far. The replication offset counts the bytes sent to each replica.
    pub async fn usage(&self) -> anyhow::Result<Usage> {
        let info = self.admin.lock().await.info("replication").await?;
        let offset = field(&info, "master_repl_offset").and_then(|offset| offset.parse().ok());
        let mut usage = Usage::read(&self.servers.pids())?;
        usage.totals.extend(offset.map(|bytes| (SENT, bytes)));
        Ok(usage)
    }
}

/// Checks that both replicas are online, and that every server has finished writing its initial log.
async fn check_ready(ports: &[u16]) -> anyhow::Result<()> {
    let info = Connection::open(ports[0])
        .await?
        .info("replication")
        .await?;
    let online = info.matches("state=online").count();
    ensure!(
        online == usize::from(REPLICAS),
        "{online} replicas are online"
    );
    for port in ports {
        let info = Connection::open(*port).await?.info("persistence").await?;
        for (name, expected) in [
            ("aof_enabled", "1"),
            ("aof_rewrite_in_progress", "0"),
            ("aof_rewrite_scheduled", "0"),
            ("loading", "0"),
        ] {
            let actual = field(&info, name);
            ensure!(actual == Some(expected), "{name} is {actual:?}");
        }
    }
    Ok(())
}

/// Returns a field of `INFO` output, which has one `name:value` per line.
fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = info.lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// The operation that a caller repeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op {
    Set,
    /// A `SET` followed by a `WAIT` for both replicas.
    SetEverywhere,
    Get,
}

pub struct RedisCaller {
    connection: Connection,
    op: Op,
}

impl Caller for RedisCaller {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        let connection = &mut self.connection;
        match self.op {
            Op::Get => {
                connection.push(&[b"GET", key]);
                connection.flush().await?;
                connection
                    .next(|reply| expect_value(&reply, value.len()))
                    .await
            }
            Op::Set => {
                connection.push(&[b"SET", key, value]);
                connection.flush().await?;
                connection.next(expect_ok).await
            }
            Op::SetEverywhere => {
                connection.push(&[b"SET", key, value]);
                connection.push(&[b"WAIT", b"2", WAIT_MS]);
                connection.flush().await?;
                connection.next(expect_ok).await?;
                connection.next(expect_replicated).await
            }
        }
    }
}

/// Returns the Lua script of a payment or a transfer. Its outcome, the remaining balance or -1, is kept for a day, as in Understudy.
fn payment_script() -> String {
    format!(
        "local account, idempotency_key, payee, fees = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
         local outcome = tonumber(redis.call('GET', idempotency_key))
         if not outcome then
             local has_enough = tonumber(redis.call('GET', account)) >= {PRICE}
             outcome = has_enough and redis.call('DECRBY', account, {PRICE}) or -1
             if has_enough and payee then
                 local fee = tonumber(ARGV[1])
                 redis.call('INCRBY', payee, {PRICE} - fee)
                 if fee > 0 then redis.call('INCRBY', fees, fee) end
             end
             redis.call('SET', idempotency_key, outcome, 'EX', 24 * 3600)
         end
         return outcome"
    )
}

pub struct RedisPayer {
    connection: Connection,
    /// The SHA-1 of the script.
    digest: String,
}

impl Payer for RedisPayer {
    /// Runs the script, and waits until its writes are on three disks.
    async fn pay(&mut self, payment: &Payment) -> anyhow::Result<i64> {
        let (payer, key) = (account_key(payment.payer), &payment.idempotency_key);
        let (payee, fee) = (payment.payee.map(account_key), payment.fee.to_string());
        let command: &[&str] = match &payee {
            None => &["EVALSHA", &self.digest, "2", &payer, key],
            Some(payee) => &[
                "EVALSHA",
                &self.digest,
                "4",
                &payer,
                key,
                payee,
                FEE_KEY,
                &fee,
            ],
        };
        let command = command.iter().map(|it| it.as_bytes());
        let connection = &mut self.connection;
        connection.push(&Vec::from_iter(command));
        connection.push(&[b"WAITAOF", b"1", b"2", WAIT_MS]);
        connection.flush().await?;
        let balance = connection.next(expect_balance).await?;
        // The reply has the numbers of primaries and of replicas that have synced their logs.
        let replicas = Reply::Number(REPLICAS.into());
        for expected in [Reply::Array(2), Reply::Number(1), replicas] {
            let check = |reply: Reply<'_>| {
                ensure!(reply == expected, "unexpected reply to WAITAOF: {reply:?}");
                Ok(())
            };
            connection.next(check).await?;
        }
        Ok(balance)
    }
}

fn expect_balance(reply: Reply<'_>) -> anyhow::Result<i64> {
    match reply {
        Reply::Number(balance @ 0..) => Ok(balance),
        _ => bail!("unexpected reply to a payment: {reply:?}"),
    }
}

fn expect_text(reply: Reply<'_>) -> anyhow::Result<String> {
    match reply {
        Reply::Value(Some(text)) => Ok(String::from_utf8_lossy(text).into_owned()),
        _ => bail!("expected a text from Redis, but got {reply:?}"),
    }
}

fn expect_ok(reply: Reply<'_>) -> anyhow::Result<()> {
    ensure!(
        reply == Reply::Line(b"OK"),
        "unexpected reply to SET: {reply:?}"
    );
    Ok(())
}

fn expect_replicated(reply: Reply<'_>) -> anyhow::Result<()> {
    let expected = Reply::Number(REPLICAS.into());
    ensure!(reply == expected, "unexpected reply to WAIT: {reply:?}");
    Ok(())
}

fn expect_value(reply: &Reply<'_>, bytes: usize) -> anyhow::Result<()> {
    match reply {
        Reply::Value(Some(value)) if value.len() == bytes => Ok(()),
        _ => bail!("unexpected reply to GET: {reply:?}"),
    }
}

/// Keeps `depth` writes in flight. Each reply is replaced by a new command at once, and commands that are ready together are sent together.
async fn pipeline(
    mut connection: Connection,
    depth: usize,
    data: Arc<Dataset>,
    window: Window,
) -> anyhow::Result<Latencies> {
    let mut rng = worker_rng(0);
    let mut latencies = Latencies::default();
    let mut started = VecDeque::with_capacity(depth);
    while let Some(now) = window.next_start(None).await {
        while started.len() < depth {
            let (key, value) = data.draw(&mut rng);
            connection.push(&[b"SET", key, value]);
            started.push_back(now);
        }
        connection.flush().await?;
        connection.fill().await?;
        while connection.take(expect_ok)?.is_some() {
            let Some(started) = started.pop_front() else {
                bail!("Redis sent a reply without a pending command");
            };
            latencies.on_response(started, window);
        }
    }
    Ok(latencies)
}

struct Connection {
    stream: TcpStream,
    out: Vec<u8>,
    input: BytesMut,
}

impl Connection {
    async fn open(port: u16) -> anyhow::Result<Connection> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.set_nodelay(true)?;
        Ok(Connection {
            stream,
            out: Vec::new(),
            input: BytesMut::new(),
        })
    }

    /// Buffers a command until the next `flush`.
    fn push(&mut self, args: &[&[u8]]) {
        resp::command(&mut self.out, args);
    }

    async fn flush(&mut self) -> anyhow::Result<()> {
        self.stream.write_all(&self.out).await?;
        self.out.clear();
        Ok(())
    }

    /// Waits for more bytes.
    async fn fill(&mut self) -> anyhow::Result<()> {
        self.input.reserve(READ_BYTES);
        let read = self.stream.read_buf(&mut self.input).await?;
        ensure!(read > 0, "Redis closed the connection");
        Ok(())
    }

    /// Passes the next reply to `read`, if that reply is already buffered.
    fn take<T>(
        &mut self,
        read: impl FnOnce(Reply<'_>) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<T>> {
        let Some((reply, used)) = resp::reply(&self.input)? else {
            return Ok(None);
        };
        let parsed = read(reply)?;
        self.input.advance(used);
        Ok(Some(parsed))
    }

    async fn next<T>(
        &mut self,
        read: impl Fn(Reply<'_>) -> anyhow::Result<T> + Send,
    ) -> anyhow::Result<T> {
        loop {
            if let Some(parsed) = self.take(&read)? {
                return Ok(parsed);
            }
            self.fill().await?;
        }
    }

    async fn info(&mut self, section: &str) -> anyhow::Result<String> {
        self.text(&[b"INFO", section.as_bytes()]).await
    }

    /// Runs a command whose reply is a text.
    async fn text(&mut self, args: &[&[u8]]) -> anyhow::Result<String> {
        self.push(args);
        self.flush().await?;
        self.next(expect_text).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_matched_by_its_exact_name() {
        let info = "# Replication\r\nmaster_repl_offset_old:1\r\nmaster_repl_offset:42\r\n";
        assert_eq!(field(info, "master_repl_offset"), Some("42"));
        assert_eq!(field(info, "master_repl"), None);
    }
}
