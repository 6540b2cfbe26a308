//! The `rollout` workload on Understudy: starts the relays and subscribers (together, the *followers*), publishes
//! updates, and reads the subscribers' logs. An update may ask for *consent*: the subscribers check it before it is
//! committed.

use super::clients::check_written;
use super::logs::for_each_record;
use super::{NAMESPACE, POLL_INTERVAL, START_TIMEOUT, Understudy};
use super::{RELAYS, SUBSCRIBERS};
use crate::checker::history::Value;
use crate::process::Start;
use crate::system::{Client, Completion, Host, Member, Op};
use crate::workload::{self, Interface, scope_of};
use anyhow::bail;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::v1::{ObjectChange, log_record, value};
use understudy_client::{LogPosition, Namespace, Outcome};

const RELAY_COUNT: usize = 2;
const SUBSCRIBER_COUNT: usize = workload::SUBSCRIBERS as usize;
/// The timeout for consent to an update: longer than a subscriber needs, shorter than most faults.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for an update with all its attempts. Earlier updates may be waiting for consent first.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a subscriber to catch up with the log in a healthy cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// A line of a subscriber's log: the action (`shows`, `accepts` or `refuses`), the state's log position, and its
/// values.
pub type LogLine = (String, [i64; 2], BTreeMap<String, i64>);

/// The subscribers' log files, and the position that they must reach.
#[derive(Default)]
pub struct SubscriberLogs {
    logs: OnceLock<Vec<PathBuf>>,
    /// The position of the last record that changed a value, when the log was last read.
    end: Mutex<LogPosition>,
}

impl SubscriberLogs {
    fn end(&self) -> LogPosition {
        *self.end.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Understudy {
    /// The number of managers and nodes. Relays and subscribers come after them in the member list.
    pub(super) fn servers(&self) -> usize {
        self.plan.managers + self.plan.nodes
    }

    pub(super) fn followers(&self) -> Vec<Member> {
        if self.plan.interface != Interface::Rollout {
            return Vec::new();
        }
        let named = |group, name: &str, number| Member {
            name: format!("{name}-{number}"),
            group,
        };
        let relays = (1..=RELAY_COUNT).map(|number| named(RELAYS, "relay", number));
        let subscribers = 1..=SUBSCRIBER_COUNT;
        let subscribers = subscribers.map(|number| named(SUBSCRIBERS, "subscriber", number));
        relays.chain(subscribers).collect()
    }

    /// Returns the start command of a relay or subscriber. `number` is its index in `followers`.
    pub(super) fn start_of_follower(&self, number: usize, hosts: &[Host]) -> Start {
        let (servers, followers) = hosts.split_at(self.servers());
        let (host, relays) = (&followers[number], &followers[..RELAY_COUNT]);
        let nodes = &servers[self.plan.managers..];
        let public = |host: &Host| format!("{}:{}", host.address, host.port);
        let certificates = self.identities.get().and_then(|certs| certs.as_ref().ok());
        if number < RELAY_COUNT {
            let nodes: Vec<String> = nodes.iter().map(public).collect();
            let mut arguments = vec![
                "relay".to_string(),
                format!("--namespace={NAMESPACE}"),
                format!("--follow={}", nodes.join(",")),
                format!("--listen-public={}", public(host)),
                format!("--listen-admin={}:{}", host.address, host.port + 2),
                format!("--data-dir={}", host.folder.display()),
            ];
            arguments.push(match certificates {
                Some(certs) => certs.flag(&self.followers()[number]),
                None => "--insecure".to_string(),
            });
            return Start {
                program: self.plan.binary.clone(),
                arguments,
                environment: Vec::new(),
                log: host.log.clone(),
            };
        }
        let subscriber = number + 1 - RELAY_COUNT;
        // Most subscribers follow a relay and fall back to the nodes. Every third one follows only the nodes.
        let mut servers: Vec<&Host> = relays.iter().collect();
        servers.rotate_left(subscriber % RELAY_COUNT);
        let mut nodes: Vec<&Host> = nodes.iter().collect();
        nodes.rotate_left(subscriber % self.plan.nodes);
        match subscriber.is_multiple_of(3) {
            true => servers = nodes,
            false => servers.extend(nodes),
        }
        let endpoints: Vec<String> = servers.into_iter().map(public).collect();
        let mut arguments = vec![
            "subscriber".to_string(),
            format!("--number={subscriber}"),
            format!("--namespace={NAMESPACE}"),
            format!("--endpoints={}", endpoints.join(",")),
            format!("--scope={}", scope_of(subscriber as i64).join(",")),
            format!("--folder={}", host.folder.display()),
        ];
        arguments.extend(certificates.map(|certs| certs.worker_flag()));
        Start {
            // The harness itself; see `subscriber.rs`.
            program: std::env::current_exe().unwrap_or_else(|_| "understudy-jepsen".into()),
            arguments,
            environment: Vec::new(),
            log: host.log.clone(),
        }
    }

    /// Waits until all subscribers take part in consent. One that joined later could be skipped by an update.
    pub(super) async fn wait_for_subscribers(&self) -> anyhow::Result<()> {
        let followers = self.followers().len();
        if followers == 0 {
            return Ok(());
        }
        let hosts = self.hosts.get().map_or(&[][..], Vec::as_slice);
        let logs = hosts[self.servers() + RELAY_COUNT..]
            .iter()
            .map(|host| host.log.clone());
        if self.subscriber_logs.logs.set(logs.collect()).is_err() {
            bail!("prepared twice");
        }
        let namespace = self.admin_client()?.namespace(NAMESPACE);
        let until = Instant::now() + START_TIMEOUT;
        loop {
            let problem = match namespace.subscribers().limit(1_000).await {
                Ok(listed) => {
                    let consenting = listed
                        .subscribers
                        .iter()
                        .filter(|each| each.since.is_some());
                    match consenting.count() {
                        count if count >= SUBSCRIBER_COUNT => return Ok(()),
                        count => format!(
                            "{count} of {SUBSCRIBER_COUNT} subscribers take part in consent"
                        ),
                    }
                }
                Err(error) => error.to_string(),
            };
            if Instant::now() >= until {
                bail!("the distribution did not become ready: {problem}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// A client of the workload `rollout`.
pub struct Publisher {
    pub namespace: Namespace,
    pub subscriber_logs: Arc<SubscriberLogs>,
    /// Keeps the connections open.
    pub _client: understudy_client::Client,
}

impl Client for Publisher {
    fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion> {
        Box::pin(async move {
            match op.f {
                "publish" | "consent" | "willing" => self.publish(op).await,
                "log" => match self.log().await {
                    Ok(log) => Completion::ok(log),
                    Err(why) => Completion::fail(op, why),
                },
                "shown" => self.read_subscriber(op).await,
                _ => Completion::fail(op, "this client has no such function"),
            }
        })
    }
}

impl Publisher {
    async fn publish(&self, op: &Op) -> Completion {
        let Value::Map(changes) = &op.value else {
            return Completion::fail(op, "an update is a map");
        };
        let mut write = self.namespace.transaction().deadline(UPDATE_TIMEOUT);
        for (key, value) in changes {
            let key = key.name().unwrap_or_default().to_string();
            write = match value {
                Value::Nil => write.delete(key),
                value => write.put(key, value.to_string()),
            };
        }
        write = match op.f {
            "consent" => write.consent(CONSENT_TIMEOUT),
            "willing" => write.consent(CONSENT_TIMEOUT).consent_willing(),
            _ => write,
        };
        let result = write.send().await;
        let declined = result
            .as_ref()
            .ok()
            .and_then(|written| written.declined.clone());
        match check_written(&self.namespace, op, result) {
            Ok(written) => Completion {
                note: format!("at {}", written.pair),
                ..Completion::ok(op.value.clone())
            },
            Err(failure) => Completion {
                note: declined.map_or(failure.note, |declined| format!("{declined:?}")),
                ..failure
            },
        }
    }

    /// Returns the committed updates in log order.
    async fn log(&self) -> Result<Value, String> {
        let (mut records, mut end) = (Vec::new(), LogPosition::ZERO);
        for_each_record(&self.namespace, |record| {
            let outcome = record.outcome.clone().map(Outcome::try_from);
            let applied = matches!(outcome, Some(Ok(Outcome::Applied(_))));
            if record.kind() != log_record::Kind::Request || !applied {
                return;
            }
            let position = understudy_client::object::pair(record.pair);
            let changes: Vec<_> = record.changes.iter().filter_map(parse_change).collect();
            if !changes.is_empty() {
                end = position;
                records.push(Value::List(vec![version(position), Value::map(changes)]));
            }
        })
        .await?;
        *self
            .subscriber_logs
            .end
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = end;
        Ok(Value::List(records))
    }

    /// Waits until a subscriber has reached the end of the log as last read, then returns all its log lines.
    async fn read_subscriber(&self, op: &Op) -> Completion {
        let number = op.key.as_ref().and_then(Value::as_int).unwrap_or_default();
        let logs = self.subscriber_logs.logs.get();
        let log = usize::try_from(number - 1)
            .ok()
            .and_then(|at| logs?.get(at));
        let Some(log) = log else {
            return Completion::fail(op, "there is no such subscriber");
        };
        let (end, until) = (
            self.subscriber_logs.end(),
            Instant::now() + CATCH_UP_TIMEOUT,
        );
        loop {
            let lines = read_lines(log);
            let shows = lines.iter().rfind(|(action, ..)| action == "shows");
            let shows = shows.map_or([0; 2], |(_, version, _)| *version);
            if shows >= position_numbers(end) {
                let scope = scope_of(number)
                    .iter()
                    .map(|prefix| Value::text(prefix))
                    .collect();
                let events = lines.into_iter().map(line_value).collect();
                let fields = [("scope", Value::List(scope)), ("told", Value::List(events))];
                let fields = fields.map(|(name, value)| (Value::text(name), value));
                return Completion::ok(Value::map(fields.to_vec()));
            }
            if Instant::now() >= until {
                let [epoch, version] = shows;
                let why =
                    format!("subscriber {number} shows {epoch}.{version}, and the log is at {end}");
                return Completion::fail(op, why);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Parses a subscriber's log, skipping partial lines left by a kill.
fn read_lines(log: &Path) -> Vec<LogLine> {
    let bytes = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.lines().filter(|line| line.starts_with('['));
    lines
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

fn line_value((action, [epoch, version], state): LogLine) -> Value {
    let state = state
        .iter()
        .map(|(key, value)| (Value::text(key), Value::Int(*value)));
    let version = Value::List(vec![Value::Int(epoch), Value::Int(version)]);
    Value::List(vec![
        Value::text(&action),
        version,
        Value::map(state.collect()),
    ])
}

/// Returns the key and new value of a change, or `None` if the request only tested the object.
fn parse_change(parse_change: &ObjectChange) -> Option<(Value, Value)> {
    let new = parse_change.components.first()?.new.as_ref();
    let new = match new.and_then(|new| new.kind.as_ref()) {
        None => Value::Nil,
        Some(value::Kind::Counter(counter)) => Value::Int(*counter),
        Some(value::Kind::Data(data)) => {
            let text = String::from_utf8_lossy(data);
            // A value that no client published becomes -1, for the checker to report.
            Value::Int(text.parse().unwrap_or(-1))
        }
    };
    Some((
        Value::text(&String::from_utf8_lossy(&parse_change.key)),
        new,
    ))
}

pub fn position_numbers(position: LogPosition) -> [i64; 2] {
    [position.epoch.0 as i64, position.version.0 as i64]
}

fn version(position: LogPosition) -> Value {
    Value::List(position_numbers(position).map(Value::Int).to_vec())
}
