//! Tries each function of a workload alone before any fault, so that a wrong client is not reported as a violation.
//!
//! The trial's writes and their reads are part of the history, so the checkers know their effects. A read may be stale
//! for a while: that is a property of the system, which the checkers judge.

use super::client::ProgramClient;
use super::protocol::{Protocol, request};
use super::retry::{RETRY_INTERVAL, Retry};
use crate::Lane;
use crate::checker::history::Value;
use crate::checker::history::event::Type;
use crate::rng::{Purpose, SeededRng};
use crate::system::{Client, Completion, Op};
use crate::workload::{Interface, Workload, bank};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Not 1, so that the trial notices a client that ignores the amount.
const AMOUNT: i64 = 3;

/// Waits until the system serves requests, and creates the workload's initial data.
pub async fn initialize(
    client: &mut ProgramClient,
    workload: &dyn Workload,
    startup: Duration,
) -> anyhow::Result<()> {
    for op in workload.setup() {
        let mut retry = Retry::new(format!("a successful `{}`", op.f), startup);
        while client.invoke(&op).await.kind != Type::Ok {
            client.check_protocol()?;
            retry.pause(client).await?;
        }
    }
    first_read(client, workload, startup).await.map(drop)
}

/// Repeats a read until it succeeds, outside the history. A replica must have received the accounts of `bank`, because
/// the history assumes that they exist. A custom workload may have no read.
pub async fn first_read(
    client: &mut ProgramClient,
    workload: &dyn Workload,
    startup: Duration,
) -> anyhow::Result<Value> {
    let Some(read) = workload.last().into_iter().next() else {
        return Ok(Value::Nil);
    };
    let mut retry = Retry::new("a successful and complete read", startup);
    loop {
        let done = client.invoke(&read).await;
        client.check_protocol()?;
        let is_complete = match &done.value {
            Value::Map(balances) if workload.interface() == Interface::Bank => {
                balances
                    .iter()
                    .filter(|(_, balance)| !balance.is_nil())
                    .count()
                    >= bank::ACCOUNTS as usize
            }
            _ => true,
        };
        if done.kind == Type::Ok && is_complete {
            return Ok(done.value);
        }
        retry.pause(client).await?;
    }
}

fn any_read(workload: &dyn Workload) -> Op {
    workload.last().swap_remove(0)
}

pub struct Trial<'a> {
    pub client: ProgramClient,
    pub workload: &'a dyn Workload,
    pub lane: &'a mut Lane,
    pub startup: Duration,
    /// The time within which a write must become visible.
    pub lag: Duration,
}

impl Trial<'_> {
    pub async fn run(mut self, protocol: Protocol) -> anyhow::Result<()> {
        let initial = first_read(&mut self.client, self.workload, self.startup).await?;
        let (is_initial, expected) = match protocol {
            Protocol::Register | Protocol::Sessions => (initial.is_nil(), "null"),
            Protocol::Custom => (true, ""),
            Protocol::Set => (elements(&initial).is_empty(), "an empty list"),
            Protocol::Counter => (initial.as_int().unwrap_or(0) == 0, "0"),
            Protocol::Append => (elements(step_value(&initial)).is_empty(), "an empty list"),
            Protocol::Bank => (initial == balances_after(0), "the opened balances"),
        };
        if !is_initial {
            let problem = format!(
                "the first read must return {expected}; also check that the servers keep all data in $DIR"
            );
            return Err(self.client.blame(&problem));
        }
        match protocol {
            Protocol::Register => self.register().await,
            Protocol::Set => self.set().await,
            Protocol::Counter => self.counter().await,
            Protocol::Append => self.append().await,
            Protocol::Bank => self.bank().await,
            Protocol::Sessions => self.sessions().await,
            Protocol::Custom => self.custom().await,
        }
    }

    /// Any success will do. The requests are the first of worker 0, which continues them, and so releases a lock that
    /// the trial has acquired.
    async fn custom(&mut self) -> anyhow::Result<()> {
        let mut generator = self.workload.generator(0, self.lane.workers);
        let mut rng = SeededRng::new(0, Purpose::Workers, 0);
        let mut retry = Retry::new("a successful request", self.startup);
        loop {
            let op = generator.next(&mut rng);
            generator.check()?;
            let done = self.invoke(&op).await?;
            generator.learn(&op, &done);
            if done.kind == Type::Ok {
                return Ok(());
            }
            retry.pause(&self.client).await?;
        }
    }

    async fn sessions(&mut self) -> anyhow::Result<()> {
        let workload = self.workload;
        let read = any_read(workload);
        // The workload moves on to other keys after many attempts.
        let writes = self
            .write(|| Op {
                key: read.key.clone(),
                ..workload.write(0)
            })
            .await?;
        let is_written = |value: &Value| writes.iter().any(|write| write.value == *value);
        self.read(&read, &writes, is_written).await.map(drop)
    }

    async fn register(&mut self) -> anyhow::Result<()> {
        let workload = self.workload;
        let mut writes = self.write(|| workload.write(0)).await?;
        let key = writes[0].key.clone();
        let read = Op {
            f: "read",
            key: key.clone(),
            value: Value::Nil,
        };
        let fresh = || workload.write(0).value;
        let cas = |old| Op {
            f: "cas",
            key: key.clone(),
            value: Value::List(vec![old, fresh()]),
        };
        let is_written = |writes: &[Op], value: &Value| {
            writes
                .iter()
                .any(|op| op.value.pair().map_or(&op.value, |(_, new)| new) == value)
        };
        let mut retry = Retry::new("a successful `cas` of the current value", self.startup);
        // Read before each attempt, because an attempt with an unknown outcome may have changed the value.
        let old = loop {
            let old = self
                .read(&read, &writes, |value| is_written(&writes, value))
                .await?;
            let op = cas(old.clone());
            let done = self.invoke(&op).await?;
            writes.push(op);
            if done.kind == Type::Ok {
                break old;
            }
            retry.pause(&self.client).await?;
        };
        self.read(&read, &writes, |value| {
            *value != old && is_written(&writes, value)
        })
        .await?;
        self.expect_refusal(&cas(fresh()), "the key never had the expected value")
            .await
    }

    /// Adds twice, to notice a client that overwrites. The trials of `counter` and `append` do the same.
    async fn set(&mut self) -> anyhow::Result<()> {
        let workload = self.workload;
        let (adds, acknowledged) = self.write_twice(|| workload.write(0)).await?;
        let has_both = |set: &Value| {
            acknowledged
                .iter()
                .all(|added| elements(set).contains(added))
        };
        self.read(&any_read(workload), &adds, has_both)
            .await
            .map(drop)
    }

    async fn counter(&mut self) -> anyhow::Result<()> {
        let (adds, _) = self
            .write_twice(|| Op::new("add", Value::Int(AMOUNT)))
            .await?;
        let is_sum =
            |sum: &Value| (2..=adds.len() as i64).any(|count| *sum == Value::Int(count * AMOUNT));
        self.read(&any_read(self.workload), &adds, is_sum)
            .await
            .map(drop)
    }

    async fn append(&mut self) -> anyhow::Result<()> {
        let workload = self.workload;
        let read = any_read(workload);
        // The workload moves on to other lists after many attempts, so only its unique elements are used.
        let append = || {
            let list = elements(&elements(&read.value)[0])[1].clone();
            let element = step_value(&workload.write(0).value).clone();
            let step = Value::List(vec![Value::Keyword("append".into()), list, element]);
            Op::new("txn", Value::List(vec![step]))
        };
        let (appends, acknowledged) = self.write_twice(append).await?;
        let has_both = |txn: &Value| {
            acknowledged
                .iter()
                .all(|append| elements(step_value(txn)).contains(step_value(append)))
        };
        self.read(&read, &appends, has_both).await.map(drop)
    }

    async fn bank(&mut self) -> anyhow::Result<()> {
        let transfers = self.write(|| bank::transfer(0, 1, AMOUNT)).await?;
        let is_moved = |balances: &Value| {
            (1..=transfers.len() as i64).any(|count| *balances == balances_after(count * AMOUNT))
        };
        self.read(&any_read(self.workload), &transfers, is_moved)
            .await?;
        self.expect_refusal(
            &bank::transfer(2, 3, bank::BALANCE + 1),
            "the balance is too low",
        )
        .await
    }

    /// Sends writes until one succeeds. Returns all attempts, with the successful one last.
    async fn write(&mut self, next: impl Fn() -> Op) -> anyhow::Result<Vec<Op>> {
        let mut retry = Retry::new("a successful write", self.startup);
        let mut attempts = Vec::new();
        loop {
            let op = next();
            let done = self.invoke(&op).await?;
            attempts.push(op);
            if done.kind == Type::Ok {
                return Ok(attempts);
            }
            retry.pause(&self.client).await?;
        }
    }

    /// Returns all attempts, and the values of the two successful ones.
    async fn write_twice(
        &mut self,
        next: impl Fn() -> Op,
    ) -> anyhow::Result<(Vec<Op>, [Value; 2])> {
        let rounds = [self.write(&next).await?, self.write(&next).await?];
        let acknowledged = rounds
            .each_ref()
            .map(|attempts| attempts[attempts.len() - 1].value.clone());
        Ok((rounds.concat(), acknowledged))
    }

    /// Repeats a read until it reflects the writes, and returns its value.
    async fn read(
        &mut self,
        read: &Op,
        writes: &[Op],
        is_expected: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<Value> {
        let mut retry = Retry::new("a successful read", self.startup);
        let (began, limit) = (Instant::now(), self.lag);
        loop {
            let done = self.invoke(read).await?;
            match done.kind {
                Type::Ok if is_expected(&done.value) => return Ok(done.value),
                Type::Ok if began.elapsed() >= limit => break,
                Type::Ok => sleep(RETRY_INTERVAL).await,
                _ => retry.pause(&self.client).await?,
            }
        }
        let last: Vec<String> = writes[writes.len().saturating_sub(2)..]
            .iter()
            .map(request)
            .collect();
        Err(self.client.blame(&format!(
            "the read is still wrong {limit:?} after {}; if the client is right, the system fails without any fault, or needs a longer `lag`",
            last.join(" and ")
        )))
    }

    async fn expect_refusal(&mut self, op: &Op, reason: &str) -> anyhow::Result<()> {
        match self.invoke(op).await?.kind {
            Type::Ok => Err(self
                .client
                .blame(&format!("the response must be `fail`, because {reason}"))),
            _ => Ok(()),
        }
    }

    async fn invoke(&mut self, op: &Op) -> anyhow::Result<Completion> {
        self.lane.invoke(&mut self.client, op).await
    }
}

fn elements(list: &Value) -> &[Value] {
    list.elements().unwrap_or_default()
}

/// Returns the argument or the result of a transaction's only step. The protocol has checked the form.
fn step_value(txn: &Value) -> &Value {
    &elements(&elements(txn)[0])[2]
}

/// Returns the balances after `amount` has moved from account 0 to account 1.
fn balances_after(amount: i64) -> Value {
    let changes = [-amount, amount].into_iter().chain(std::iter::repeat(0));
    let balances = (0..bank::ACCOUNTS)
        .zip(changes)
        .map(|(account, change)| (Value::Int(account), Value::Int(bank::BALANCE + change)));
    Value::map(balances.collect())
}
