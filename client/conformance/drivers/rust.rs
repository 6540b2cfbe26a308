//! The conformance suite's driver for the Rust client. `client/conformance/README.md` specifies its commands.
//!
//! The driver only translates between JSON and the public API. It never retries by itself.

use bytes::Bytes;
use serde_json::{Map, Value as Json, json};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use understudy_client::v1::log_record::Kind;
use understudy_client::{
    Class, Client, Error, Event, Follow, LogEvent, LogPosition, Namespace, Object, Outcome,
    Settings, Write, Written, object, v1,
};

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// No call may reach this deadline, because the runner ends calls by injecting errors.
const DEADLINE: Duration = Duration::from_secs(200);

struct Driver {
    client: Client,
    /// The writes with an unknown outcome, each under its request id, by the id of their command.
    unknown: Mutex<HashMap<u64, Write>>,
    cancellations: Mutex<HashMap<u64, Arc<Notify>>>,
    /// The positions of the records that the follower has read, in ascending order.
    followed: tokio::sync::Mutex<Vec<LogPosition>>,
}

fn main() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, attempt_ms] = &arguments[..] else {
        return Err("usage: conformance_driver ENDPOINTS ATTEMPT_TIMEOUT_MS".into());
    };
    let settings = Settings {
        deadline: DEADLINE,
        attempt_timeout: Duration::from_millis(attempt_ms.parse()?),
        // A busy machine must not look like a broken connection, or the runner would count extra attempts.
        connect_timeout: DEADLINE,
        keepalive_timeout: DEADLINE,
        ..Settings::default()
    };
    let runtime = tokio::runtime::Runtime::new()?;
    let driver = Arc::new(Driver {
        client: runtime.block_on(Client::connect_with(endpoints.split(','), settings))?,
        unknown: Mutex::default(),
        cancellations: Mutex::default(),
        followed: tokio::sync::Mutex::default(),
    });
    for line in std::io::stdin().lines() {
        let command: Json = serde_json::from_str(&line?)?;
        let driver = driver.clone();
        runtime.spawn(async move {
            let response = driver.run(&command).await;
            let mut response = response.unwrap_or_else(|why| json!({ "error": why.to_string() }));
            response["id"] = command["id"].clone();
            println!("{response}");
        });
    }
    Ok(())
}

impl Driver {
    async fn run(&self, command: &Json) -> Fallible<Json> {
        let namespace = self.client.namespace(text(command, "namespace")?);
        match text(command, "command")? {
            "write" => self.send(command, build(&namespace, command)?).await,
            "retry" => {
                let of = number(command, "of")?;
                let write = self.unknown.lock().expect("no task panics").remove(&of);
                self.send(command, write.ok_or("no such unknown write")?)
                    .await
            }
            "cancel" => {
                self.cancellation(number(command, "of")?).notify_one();
                Ok(json!({}))
            }
            "get" => get(&namespace, bytes(command, "key")?).await,
            "get_many" => get_many(&namespace, keys(command)?).await,
            "watch" => watch(&namespace, keys(command)?).await,
            "scan" => scan(&namespace, bytes(command, "prefix")?).await,
            "follow" => self.follow(&namespace, bytes(command, "until")?).await,
            other => Err(format!("unknown command {other}").into()),
        }
    }

    async fn send(&self, command: &Json, write: Write) -> Fallible<Json> {
        let id = number(command, "id")?;
        let cancellation = match command["cancellable"] == true {
            true => self.cancellation(id),
            false => Arc::default(),
        };
        let result = tokio::select! {
            result = write.clone().send() => result,
            // Dropping the future cancels the write, so the client returns nothing.
            () = cancellation.notified() => return Ok(json!({ "result": "unknown" })),
        };
        let error = match result {
            Ok(written) => return Ok(written_json(&written)),
            Err(error) => error,
        };
        if let Some(request_id) = error.request_id() {
            let mut unknown = self.unknown.lock().expect("no task panics");
            unknown.insert(id, write.request_id(request_id));
        }
        Ok(error_json(&error))
    }

    fn cancellation(&self, id: u64) -> Arc<Notify> {
        let mut cancellations = self.cancellations.lock().expect("no task panics");
        cancellations.entry(id).or_default().clone()
    }

    async fn follow(&self, namespace: &Namespace, until: Bytes) -> Fallible<Json> {
        let mut followed = self.followed.lock().await;
        let mut events = Vec::new();
        let mut log = namespace.request_log(0).follow();
        if let Some(cursor) = followed.last() {
            log = log.after(*cursor);
        }
        loop {
            match log.next().await {
                Ok(Some(LogEvent::Record(record))) => {
                    followed.push(object::pair(record.pair));
                    // These records list the changes that a cut-off write would have made.
                    if matches!(record.kind(), Kind::Conflict | Kind::Discarded) {
                        continue;
                    }
                    events.push(change_json(&record));
                    if record.changes.iter().any(|change| change.key == until) {
                        break;
                    }
                }
                Ok(Some(LogEvent::Progress { .. })) => {}
                Ok(Some(LogEvent::Gap { .. })) => {
                    followed.clear();
                    events.push(json!({ "event": "gap" }));
                    break;
                }
                Ok(None) => return Err("the log has ended".into()),
                Err(error) => {
                    let cut = Follow::cut_of(&error).ok_or(error)?;
                    followed.retain(|position| *position <= cut);
                    let shared = followed.last().copied().unwrap_or(LogPosition::ZERO);
                    events.push(json!({ "event": "undo", "after": shared.to_string() }));
                    log = log.after(shared);
                }
            }
        }
        Ok(json!({ "events": events }))
    }
}

fn build(namespace: &Namespace, command: &Json) -> Fallible<Write> {
    let mut write = namespace.transaction();
    for op in command["ops"].as_array().ok_or("ops is not a list")? {
        let key = bytes(op, "key")?;
        let ttl = op["ttl_ms"].as_u64().map(Duration::from_millis);
        write = match (text(op, "op")?, ttl) {
            ("put", None) => write.put(key, bytes(op, "value")?),
            ("put", Some(ttl)) => write.put(key, bytes(op, "value")?).ttl(ttl),
            ("set", _) => write.set_component(key, bytes(op, "name")?, bytes(op, "value")?),
            ("add", _) => write.add(key, "", text(op, "delta")?.parse()?),
            ("expire", Some(ttl)) => write.expire(key, ttl),
            ("expire", None) => write.persist(key),
            (other, _) => return Err(format!("unknown operation {other}").into()),
        };
    }
    if let Some(position) = command["if_position"].as_str() {
        let position = position.parse().map_err(|_| "invalid if_position")?;
        write = write.if_pair(bytes(&command["ops"][0], "key")?, position);
    }
    if let Some(key) = command["idempotency_key"].as_str() {
        write = write.idempotency_key(key.to_string());
    }
    Ok(write)
}

async fn get(namespace: &Namespace, key: Bytes) -> Fallible<Json> {
    let Some(found) = namespace.get(key).with_expiry().await? else {
        return Ok(json!({ "object": null }));
    };
    let mut object = object_json(&found.object);
    let ttl = found.expiry.and_then(|expiry| expiry.ttl);
    object["ttl_ms"] = json!(ttl.map(|ttl| ttl.as_millis() as u64));
    Ok(json!({ "object": object }))
}

async fn get_many(namespace: &Namespace, keys: Vec<Bytes>) -> Fallible<Json> {
    let found = namespace.read_many(keys).await?;
    let objects = found.iter().map(|it| it.as_ref().map(object_json));
    Ok(json!({ "objects": Vec::from_iter(objects) }))
}

async fn watch(namespace: &Namespace, keys: Vec<Bytes>) -> Fallible<Json> {
    let mut watch = namespace.watch("");
    let mut marks = Map::new();
    while marks.len() < keys.len() {
        let next = watch.next_detailed().await?;
        let Event::Change(change) = &next.event else {
            continue;
        };
        for object in change.changes.iter().filter(|it| keys.contains(&it.key)) {
            marks.insert(hex(&object.key), json!(next.across_shards));
        }
    }
    Ok(json!({ "across_shards": marks }))
}

async fn scan(namespace: &Namespace, prefix: Bytes) -> Fallible<Json> {
    let mut scan = namespace.scan().prefix(prefix);
    let mut objects = Vec::new();
    while let Some(page) = scan.next_page().await? {
        objects.extend(page.objects.iter().map(object_json));
    }
    Ok(json!({ "objects": objects }))
}

fn written_json(written: &Written) -> Json {
    if written.conflict {
        return json!({ "result": "unknown", "reason": "CONFLICT" });
    }
    let result = match written.outcome {
        Outcome::Applied(_) => "applied",
        Outcome::ConditionFailed { .. } => "condition_failed",
        Outcome::Failed { .. } => "not_applied",
    };
    json!({
        "result": result,
        "counter": written.counter().map(|counter| counter.to_string()),
        "duplicate": written.duplicate,
        "position": written.pair.to_string(),
    })
}

fn error_json(error: &Error) -> Json {
    let result = match error.class() {
        Class::Unknown => "unknown",
        _ => "not_applied",
    };
    let reason = error.failure().map(|failure| failure.reason.as_str());
    json!({ "result": result, "reason": reason, "message": error.to_string() })
}

fn object_json(object: &Object) -> Json {
    let mut components = Map::new();
    for component in &object.components {
        let value = object::wire_value(component.value.clone());
        components.insert(hex(&component.name), value_json(Some(&value)));
    }
    json!({ "key": hex(&object.key), "position": object.pair.to_string(), "components": components })
}

fn change_json(record: &v1::LogRecord) -> Json {
    let mut changes = Vec::new();
    for object in &record.changes {
        for component in &object.components {
            let mut change = json!({ "key": hex(&object.key), "name": hex(&component.name) });
            match component.added {
                Some(added) => change["added"] = json!(added.to_string()),
                None => change["value"] = value_json(component.new.as_ref()),
            }
            changes.push(change);
        }
    }
    json!({ "event": "change", "position": object::pair(record.pair).to_string(), "changes": changes })
}

fn value_json(value: Option<&v1::Value>) -> Json {
    match value.and_then(|value| value.kind.as_ref()) {
        Some(v1::value::Kind::Data(data)) => json!(hex(data)),
        Some(v1::value::Kind::Counter(counter)) => json!({ "counter": counter.to_string() }),
        None => Json::Null,
    }
}

fn text<'a>(object: &'a Json, field: &str) -> Fallible<&'a str> {
    let text = object[field].as_str();
    text.ok_or_else(|| format!("{field} is not a string").into())
}

fn number(object: &Json, field: &str) -> Fallible<u64> {
    let number = object[field].as_u64();
    number.ok_or_else(|| format!("{field} is not a number").into())
}

fn keys(command: &Json) -> Fallible<Vec<Bytes>> {
    let keys = command["keys"].as_array().ok_or("keys is not a list")?;
    let parse = |key: &Json| from_hex(key.as_str().ok_or("a key is not a string")?);
    keys.iter().map(parse).collect()
}

fn bytes(object: &Json, field: &str) -> Fallible<Bytes> {
    from_hex(text(object, field)?)
}

fn from_hex(text: &str) -> Fallible<Bytes> {
    let mut bytes = Vec::new();
    for digits in text.as_bytes().chunks(2) {
        bytes.push(u8::from_str_radix(std::str::from_utf8(digits)?, 16)?);
    }
    Ok(bytes.into())
}

fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]))
        .collect()
}
