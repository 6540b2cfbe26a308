//! Understudy's clients for the workloads. Each translates an operation into a call, and the result into an outcome.
//!
//! An error is `info` if the request may have been applied, and `fail` if it certainly was not. A read has no effect,
//! so a read without a response is `fail`.

use super::expiry;
use super::logs::Logs;
use crate::checker::history::Value;
use crate::system::{Client, Completion, Op};
use crate::workload::{
    ELEMENT_PREFIX, Interface, KEYED_COUNTER, account_key, list_key, object_key, register_key,
};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::proto::failure::Applied;
use understudy_client::{
    Error, Found, LogPosition, Namespace, Object, OpResult, Outcome, ReadLevel, RequestId, Write,
    Written,
};

const COUNTER_KEY: &str = "counter";
/// The timeout for retrying a write with an unknown outcome; longer than most faults.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// A set is large and spans all shards.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

pub fn client(
    interface: Interface,
    client: understudy_client::Client,
    namespace: Namespace,
    level: ReadLevel,
    across_shards: bool,
    logs: Arc<Logs>,
) -> Box<dyn Client> {
    Box::new(Worker {
        logs,
        interface,
        namespace,
        level,
        across_shards,
        _client: client,
    })
}

struct Worker {
    interface: Interface,
    namespace: Namespace,
    level: ReadLevel,
    /// Whether accounts and lists have keys without a tag, which spreads them over the shards. Balances are then counters.
    across_shards: bool,
    logs: Arc<Logs>,
    /// Keeps the connections open.
    _client: understudy_client::Client,
}

impl Client for Worker {
    fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion> {
        Box::pin(async move {
            let outcome = match self.interface {
                Interface::Register => self.register(op).await,
                Interface::Set => self.set(op).await,
                Interface::Counter => self.counter(op).await,
                Interface::Bank => self.bank(op).await,
                Interface::Append => self.append(op).await,
                Interface::Sessions => self.session(op).await,
                Interface::Log => self.log(op).await,
                Interface::Expiry => expiry::invoke(&self.namespace, self.level, op).await,
                Interface::Rollout | Interface::Lock | Interface::Watch => {
                    Err(unknown_function(op))
                }
            };
            outcome.unwrap_or_else(|outcome| outcome)
        })
    }
}

/// The completion of an operation. `Err` exists only to allow early returns with `?`.
type Step = Result<Completion, Completion>;

impl Worker {
    async fn register(&self, op: &Op) -> Step {
        let key = register_key(op.key.as_ref().unwrap_or(&Value::Nil));
        match op.f {
            "read" => {
                let found = self.read(op, vec![key]).await?;
                let value = found.objects.iter().flatten().next().and_then(number_in);
                Ok(read_completion(
                    value.map_or(Value::Nil, Value::Int),
                    &found,
                ))
            }
            "write" => {
                let write = self.namespace.put(key, op.value.to_string());
                self.check_written(op, write.send().await)?;
                Ok(Completion::ok(op.value.clone()))
            }
            "cas" => {
                let Some((old, new)) = op.value.pair() else {
                    return Err(Completion::fail(op, "a cas is a pair"));
                };
                let write = self.namespace.put(key.clone(), new.to_string());
                let write = match old {
                    Value::Nil => write.if_absent(key),
                    old => write.if_value(key, old.to_string()),
                };
                self.check_written(op, write.send().await)?;
                Ok(Completion::ok(op.value.clone()))
            }
            _ => Err(unknown_function(op)),
        }
    }

    /// An element is a key, so that the set is spread over all shards.
    async fn set(&self, op: &Op) -> Step {
        match op.f {
            "add" => {
                let key = format!("{ELEMENT_PREFIX}{}", op.value);
                self.check_written(op, self.namespace.put(key, "").send().await)?;
                Ok(Completion::ok(op.value.clone()))
            }
            "read" => {
                let scan = self.namespace.scan().prefix(ELEMENT_PREFIX).keys_only();
                let scan = scan.level(self.level).deadline(SCAN_TIMEOUT);
                let objects: Result<Vec<Object>, Error> = scan.objects().try_collect().await;
                let objects = objects.map_err(|error| Completion::fail(op, error.to_string()))?;
                let mut elements = Vec::with_capacity(objects.len());
                for object in objects {
                    let name = String::from_utf8_lossy(&object.key).into_owned();
                    let number = name.strip_prefix(ELEMENT_PREFIX);
                    let number = number.and_then(|number| number.parse().ok());
                    // A key that no client added is passed on as text for the checker to report.
                    elements.push(number.map_or(Value::text(&name), Value::Int));
                }
                Ok(Completion::ok(Value::List(elements)))
            }
            _ => Err(unknown_function(op)),
        }
    }

    /// Retries an add with the same request id until its outcome is known.
    async fn counter(&self, op: &Op) -> Step {
        match op.f {
            "add" => {
                let Some(delta) = op.value.as_int() else {
                    return Err(Completion::fail(op, "an add is a number"));
                };
                let id = self.namespace.session().next_request_id();
                let add = || self.namespace.add(COUNTER_KEY, "", delta);
                if op.key != Some(Value::text(KEYED_COUNTER)) {
                    return self.retry_until_known(op, id, add).await;
                }
                // The session's id only serves as a unique key.
                self.namespace.session().forget(id);
                let key = id.to_string();
                let keyed = RequestId::from_idempotency_key(key.as_bytes());
                let done = self.retry_until_known(op, keyed, add).await?;
                // The outcome of the repeat does not matter. If the repeat runs, the counter becomes too high.
                let _ = add().idempotency_key(key).send().await;
                Ok(done)
            }
            "read" => {
                let found = self.read(op, vec![COUNTER_KEY.to_string()]).await?;
                let object = found.objects.iter().flatten().next();
                let count = object.and_then(|object| object.counter("")).unwrap_or(0);
                Ok(read_completion(Value::Int(count), &found))
            }
            _ => Err(unknown_function(op)),
        }
    }

    /// Executes an operation of the `sessions` workload. Each result includes the object's log position as its version.
    async fn session(&self, op: &Op) -> Step {
        let key = register_key(op.key.as_ref().unwrap_or(&Value::Nil));
        match op.f {
            "read" => {
                let found = self.read(op, vec![key]).await?;
                let value = found.objects.iter().flatten().next();
                let value =
                    value.and_then(|object| Some(versioned(number_in(object)?, object.pair)));
                Ok(read_completion(value.unwrap_or_default(), &found))
            }
            "write" => {
                let write = self.namespace.put(key, op.value.to_string());
                let written = self.check_written(op, write.send().await)?;
                let value = op.value.as_int().unwrap_or_default();
                Ok(Completion::ok(versioned(value, written.pair)))
            }
            _ => Err(unknown_function(op)),
        }
    }

    async fn log(&self, op: &Op) -> Step {
        match op.f {
            "request" => {
                let Some(number) = op.value.as_int() else {
                    return Err(Completion::fail(op, "a request is a number"));
                };
                let id = self.namespace.session().next_request_id();
                self.logs.register(id, number);
                let key = object_key(number);
                let write = || self.namespace.put(key.clone(), number.to_string());
                self.retry_until_known(op, id, write).await
            }
            "read" => Ok(self.logs.read(op, &self.namespace).await),
            _ => Err(unknown_function(op)),
        }
    }

    async fn bank(&self, op: &Op) -> Step {
        match op.f {
            "open" => {
                let Value::Map(accounts) = &op.value else {
                    return Err(Completion::fail(op, "accounts are a map"));
                };
                let mut write = self.namespace.transaction();
                for (account, balance) in accounts {
                    let key = self.account_key(account);
                    write = match self.across_shards {
                        true => write.add(key, "", balance.as_int().unwrap_or(0)),
                        false => write.put(key, balance.to_string()),
                    };
                }
                self.check_written(op, write.send().await)?;
                Ok(Completion::ok(op.value.clone()))
            }
            "transfer" if self.across_shards => self.transfer_across_shards(op).await,
            "transfer" => self.transfer(op).await,
            "read" => {
                let Value::List(accounts) = &op.value else {
                    return Err(Completion::fail(op, "accounts are a list"));
                };
                let keys = accounts.iter().map(|account| self.account_key(account));
                let found = self.read(op, keys.collect()).await?;
                let balance = |object: &Option<Object>| {
                    let balance = object.as_ref().and_then(|object| match self.across_shards {
                        true => object.counter(""),
                        false => number_in(object),
                    });
                    balance.map_or(Value::Nil, Value::Int)
                };
                let balances = found.objects.iter().map(balance);
                let entries = accounts.iter().cloned().zip(balances).collect();
                Ok(read_completion(Value::map(entries), &found))
            }
            _ => Err(unknown_function(op)),
        }
    }

    fn account_key(&self, account: &Value) -> String {
        match self.across_shards {
            true => untagged_account_key(account),
            false => account_key(account),
        }
    }

    /// Adds to both accounts if the payer has enough, and retries until the outcome is known. The condition does not
    /// keep a retry from running again, so the history shows a transfer that ran twice.
    async fn transfer_across_shards(&self, op: &Op) -> Step {
        let field = |name| op.value.get(name).cloned().unwrap_or_default();
        let [from, to] = ["from", "to"].map(|name| self.account_key(&field(name)));
        let amount = field("amount").as_int().unwrap_or(0);
        let write = || {
            let debit = self.namespace.add(from.clone(), "", -amount);
            let debit = debit.if_at_least(from.clone(), amount);
            // Some credits share their locks, and the others compete with them.
            match amount % 3 {
                0 => debit.add(to.clone(), "", amount),
                _ => debit.add_no_result(to.clone(), amount),
            }
        };
        let id = self.namespace.session().next_request_id();
        self.retry_until_known(op, id, write).await
    }

    /// Reads both accounts, then writes both on condition that neither has changed.
    async fn transfer(&self, op: &Op) -> Step {
        let field = |name| op.value.get(name).cloned().unwrap_or_default();
        let (from, to) = (account_key(&field("from")), account_key(&field("to")));
        let amount = field("amount").as_int().unwrap_or(0);
        let found = self.namespace.read([from.clone(), to.clone()]).send().await;
        let found = found.map_err(|error| Completion::fail(op, error.to_string()))?;
        let [Some(from_now), Some(to_now)] = found.objects.as_slice() else {
            return Err(Completion::fail(op, "no such account"));
        };
        let (Some(from_balance), Some(to_balance)) = (number_in(from_now), number_in(to_now))
        else {
            return Err(Completion::fail(op, "an account holds no number"));
        };
        if from_balance < amount {
            return Err(Completion::fail(op, "not enough money"));
        }
        let write = self
            .namespace
            .transaction()
            .if_pair(from.clone(), from_now.pair)
            .if_pair(to.clone(), to_now.pair)
            .put(from, (from_balance - amount).to_string())
            .put(to, (to_balance + amount).to_string());
        self.check_written(op, write.send().await)?;
        Ok(Completion::ok(op.value.clone()))
    }

    /// Executes the steps as one request.
    async fn append(&self, op: &Op) -> Step {
        let steps = op.value.elements().unwrap_or(&[]);
        let mut write = self.namespace.transaction();
        let mut keys = Vec::new();
        let mut writes = false;
        for step in steps {
            let (name, key, value) = parse_step(step)
                .ok_or_else(|| Completion::fail(op, "malformed transaction step"))?;
            let key = match self.across_shards {
                true => format!("list/{key}"),
                false => list_key(key),
            };
            keys.push(key.clone());
            if name == "append" {
                writes = true;
                write = write.append(key, "", format!("{value} "));
            } else {
                write = write.read(key);
            }
        }
        if !writes {
            let found = self.read(op, keys).await?;
            let lists: Vec<Value> = found
                .objects
                .iter()
                .map(|object| parse_list(object.as_ref()))
                .collect();
            return Ok(read_completion(with_read_results(steps, &lists), &found));
        }
        let written = self.check_written(op, write.send().await)?;
        let lists: Vec<Value> = written
            .results()
            .iter()
            .map(|result| match result {
                OpResult::Object(object) => parse_list(object.as_ref()),
                _ => Value::Nil,
            })
            .collect();
        Ok(Completion::ok(with_read_results(steps, &lists)))
    }

    async fn read(&self, op: &Op, keys: Vec<String>) -> Result<Found, Completion> {
        // Request each key only once, even if it occurs several times.
        let mut unique = keys.clone();
        unique.sort();
        unique.dedup();
        let found = self
            .namespace
            .read(unique.clone())
            .level(self.level)
            .send()
            .await;
        let mut found = found.map_err(|error| {
            if matches!(error, Error::Forked(_)) {
                self.namespace.forget_tokens();
                // A failover removed state that this session saw, and the error says so. `info` makes the worker
                // continue as a new process, and so as a new session.
                return Completion::info(op, error.to_string());
            }
            Completion::fail(op, error.to_string())
        })?;
        let object = |key: &String| {
            let index = unique.iter().position(|known| known == key)?;
            found.objects.get(index)?.clone()
        };
        found.objects = keys.iter().map(object).collect();
        Ok(found)
    }

    /// Retries a write with the same request id until its outcome is known.
    async fn retry_until_known(&self, op: &Op, id: RequestId, write: impl Fn() -> Write) -> Step {
        let until = Instant::now() + RETRY_TIMEOUT;
        let (mut attempts, mut maybe_applied) = (1, false);
        loop {
            let error = match write().request_id(id).send().await {
                Ok(written) => {
                    let duplicate = written.duplicate;
                    self.check_written(op, Ok(written))?;
                    return Ok(Completion {
                        note: format!("{attempts} attempts, duplicate: {duplicate}"),
                        ..Completion::ok(op.value.clone())
                    });
                }
                Err(error) => error,
            };
            maybe_applied |= error.applied() == Applied::Unknown;
            let retryable = matches!(error, Error::OutcomeUnknown { .. } | Error::Unavailable(_));
            if !retryable || Instant::now() >= until {
                self.namespace.session().forget(id);
                let complete = if maybe_applied {
                    Completion::info
                } else {
                    Completion::fail
                };
                return Err(complete(op, error.to_string()));
            }
            attempts += 1;
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn check_written(
        &self,
        op: &Op,
        result: Result<Written, Error>,
    ) -> Result<Written, Completion> {
        check_written(&self.namespace, op, result)
    }
}

pub fn untagged_account_key(account: &Value) -> String {
    format!("account/{account}")
}

/// Returns the result of a write that was certainly applied, and otherwise its `fail` or `info` completion.
pub fn check_written(
    namespace: &Namespace,
    op: &Op,
    result: Result<Written, Error>,
) -> Result<Written, Completion> {
    match result {
        Err(error) if error.applied() == Applied::Unknown => {
            if let Some(id) = error.request_id() {
                // The request is not retried. Left open, it would keep the servers from dropping later dedup entries.
                namespace.session().forget(id);
            }
            Err(Completion::info(op, error.to_string()))
        }
        Err(error) => Err(Completion::fail(op, error.to_string())),
        // The write was applied and then orphaned by a failover. It may be applied again.
        Ok(written) if written.conflict => Err(Completion::info(op, "an unresolved conflict")),
        Ok(written) => match written.outcome {
            Outcome::Applied(_) => Ok(written),
            Outcome::ConditionFailed { .. } => {
                Err(Completion::fail(op, "the condition did not hold"))
            }
            Outcome::Failed { why, .. } => Err(Completion::fail(op, format!("{why:?}"))),
        },
    }
}

fn read_completion(value: Value, found: &Found) -> Completion {
    Completion {
        note: format!("node {} at {}", found.node.0, found.token),
        ..Completion::ok(value)
    }
}

fn unknown_function(op: &Op) -> Completion {
    Completion::fail(op, "this client has no such function")
}

fn versioned(value: i64, position: LogPosition) -> Value {
    let version = [position.epoch.0, position.version.0].map(|part| Value::Int(part as i64));
    Value::List(vec![Value::Int(value), Value::List(version.to_vec())])
}

/// The plain value of an object, as a number.
fn number_in(object: &Object) -> Option<i64> {
    let digits: &Bytes = object.value()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Parses `[:append k v]` or `[:r k nil]`.
fn parse_step(step: &Value) -> Option<(&str, &Value, &Value)> {
    match step.elements()? {
        [name, key, value] => Some((name.name()?, key, value)),
        _ => None,
    }
}

/// Parses a list, stored as numbers that are each followed by a space. A missing object is nil.
fn parse_list(object: Option<&Object>) -> Value {
    let Some(data) = object.and_then(|object| object.value()) else {
        return Value::Nil;
    };
    let text = String::from_utf8_lossy(data).into_owned();
    let element = |token: &str| token.parse().map_or(Value::text(token), Value::Int);
    Value::List(text.split_whitespace().map(element).collect())
}

/// Returns the steps with the results of the reads filled in.
fn with_read_results(steps: &[Value], lists: &[Value]) -> Value {
    let fill = |(step, found): (&Value, &Value)| match parse_step(step) {
        Some(("r", key, _)) => {
            Value::List(vec![Value::Keyword("r".into()), key.clone(), found.clone()])
        }
        _ => step.clone(),
    };
    Value::List(steps.iter().zip(lists).map(fill).collect())
}
