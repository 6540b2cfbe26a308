//! The conformance suite's driver for the Rust client. `client/conformance/README.md` specifies its commands.
//!
//! The driver only translates between JSON and the public API. It never retries by itself.

use bytes::Bytes;
use serde_json::{Map, Value as Json, json};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use understudy_client::v1::log_record::Kind;
use understudy_client::{
    Class, Client, Error, Event, Follow, Lock, LogEvent, LogPosition, Mirror, MirrorEventKind,
    Modification, Namespace, Object, ObjectWithExpiry, Outcome, Settings, Transacted, Transaction,
    Watch, Write, Written, object, v1,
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
    stream: tokio::sync::Mutex<Option<Stream>>,
    /// The objects that the mirrors have yielded.
    copy: Mutex<BTreeMap<Bytes, ObjectWithExpiry>>,
    /// The acquired locks, by the id of their command.
    locks: Mutex<HashMap<u64, Arc<Lock>>>,
}

enum Stream {
    Mirror(Box<Mirror>),
    Watch(Box<Watch>),
    Follow(Box<Follow>, Bytes),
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
        site: std::env::var("SITE").unwrap_or_default(),
        ..Settings::default()
    };
    let runtime = tokio::runtime::Runtime::new()?;
    let driver = Arc::new(Driver {
        client: runtime.block_on(Client::connect_with(endpoints.split(','), settings))?,
        unknown: Mutex::default(),
        cancellations: Mutex::default(),
        followed: tokio::sync::Mutex::default(),
        stream: tokio::sync::Mutex::default(),
        copy: Mutex::default(),
        locks: Mutex::default(),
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
            "count" => {
                let count = namespace.count().prefix(bytes(command, "prefix")?).await?;
                Ok(json!({ "count": count }))
            }
            "open" => self.open(&namespace, command).await,
            "next" => self.next().await,
            "modify" => modify(&namespace, command).await,
            "transact" => transact(&namespace, command).await,
            "create_namespace" => {
                let (policy, if_not_exists) = (policy(command)?, command["if_not_exists"] == true);
                let created = self
                    .client
                    .create_namespace(namespace.name(), policy, if_not_exists);
                Ok(result_json(created.await))
            }
            "delete_namespace" => {
                let if_exists = command["if_exists"] == true;
                let deleted = self.client.delete_namespace(namespace.name(), if_exists);
                Ok(result_json(deleted.await))
            }
            "lock" => self.lock(&namespace, command).await,
            "unlock" => Ok(json!({ "was_held": self.lock_of(command)?.release().await? })),
            "lost" => {
                let lock = self.lock_of(command)?;
                lock.lost().await;
                Ok(json!({ "held": lock.is_held() }))
            }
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
            result = write.clone().send_detailed() => result,
            // Dropping the future cancels the write, so the client returns nothing.
            () = cancellation.notified() => return Ok(json!({ "result": "unknown" })),
        };
        let error = match result {
            Ok(detailed) => {
                let mut response = written_json(&detailed.written);
                response["not_a_counter"] = json!(detailed.not_a_counter);
                return Ok(response);
            }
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
                    // These records list the changes that an orphan would have made.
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

    async fn open(&self, namespace: &Namespace, command: &Json) -> Fallible<Json> {
        let (prefix, cursor) = (bytes(command, "prefix")?, command["cursor"].as_str());
        let stream = match (text(command, "stream")?, cursor) {
            ("mirror", Some(cursor)) => {
                Stream::Mirror(Box::new(namespace.mirror(prefix).after(cursor.parse()?)))
            }
            ("mirror", None) => {
                self.copy.lock().expect("no task panics").clear();
                Stream::Mirror(Box::new(namespace.mirror(prefix)))
            }
            ("watch", _) => Stream::Watch(Box::new(namespace.watch(prefix))),
            ("follow", _) => {
                let shard = namespace.shards_of_prefix(&prefix).await?[0];
                let mut log = namespace.request_log(shard).key_prefix(prefix.clone());
                if let Some(cursor) = cursor {
                    log = log.after(cursor.parse().map_err(|_| "invalid cursor")?);
                }
                Stream::Follow(Box::new(log.follow()), prefix)
            }
            (other, _) => return Err(format!("unknown stream {other}").into()),
        };
        *self.stream.lock().await = Some(stream);
        Ok(json!({}))
    }

    async fn next(&self) -> Fallible<Json> {
        match self.stream.lock().await.as_mut().ok_or("no open stream")? {
            Stream::Mirror(mirror) => self.next_of_mirror(mirror).await,
            Stream::Watch(watch) => Ok(match watch.next().await? {
                Event::Change(change) => keys_json(&change.changes, b""),
                Event::Gap { .. } => json!({ "event": "gap" }),
                Event::Progress(_) => json!({ "event": "progress" }),
            }),
            Stream::Follow(log, prefix) => {
                let mut event = match log.next().await?.ok_or("the log has ended")? {
                    LogEvent::Record(record) => keys_json(&record.changes, prefix),
                    LogEvent::Gap { .. } => json!({ "event": "gap" }),
                    LogEvent::Progress { .. } => json!({ "event": "progress" }),
                };
                event["cursor"] = json!(log.cursor().map(|cursor| cursor.to_string()));
                Ok(event)
            }
        }
    }

    async fn next_of_mirror(&self, mirror: &mut Mirror) -> Fallible<Json> {
        let event = mirror.next().await?;
        let mut response = match &event.kind {
            MirrorEventKind::Page { objects, .. } => {
                let keys = objects.iter().map(|it| hex(&it.object.key));
                json!({ "event": "page", "keys": Vec::from_iter(keys) })
            }
            MirrorEventKind::Change(change) => keys_json(&change.changes, b""),
            MirrorEventKind::Reset { .. } => json!({ "event": "reset" }),
            MirrorEventKind::Loaded => json!({ "event": "loaded" }),
            MirrorEventKind::Progress => json!({ "event": "progress" }),
            other => return Err(format!("unknown event {other:?}").into()),
        };
        let mut copy = self.copy.lock().expect("no task panics");
        event.apply_to(&mut copy);
        response["cursor"] = json!(event.cursor.to_string());
        response["copy"] = copy.values().map(|it| object_json(&it.object)).collect();
        Ok(response)
    }

    async fn lock(&self, namespace: &Namespace, command: &Json) -> Fallible<Json> {
        let ttl = Duration::from_millis(number(command, "ttl_ms")?);
        let acquire = namespace.lock(bytes(command, "key")?).ttl(ttl);
        let lock = match command["timeout_ms"].as_u64() {
            Some(ms) => match acquire.timeout(Duration::from_millis(ms)).await {
                Err(error @ Error::Unavailable(_)) => {
                    return Ok(json!({ "token": null, "unavailable": error.to_string() }));
                }
                result => result?,
            },
            None => Some(acquire.await?),
        };
        let Some(lock) = lock else {
            return Ok(json!({ "token": null }));
        };
        let response = json!({ "token": lock.token().to_string(), "owner": hex(&lock.owner()) });
        let mut locks = self.locks.lock().expect("no task panics");
        locks.insert(number(command, "id")?, Arc::new(lock));
        Ok(response)
    }

    fn lock_of(&self, command: &Json) -> Fallible<Arc<Lock>> {
        let locks = self.locks.lock().expect("no task panics");
        let lock = locks.get(&number(command, "of")?);
        Ok(lock.ok_or("no such lock")?.clone())
    }
}

async fn modify(namespace: &Namespace, command: &Json) -> Fallible<Json> {
    let name = from_hex(command["name"].as_str().unwrap_or_default())?;
    let action = match text(command, "action")? {
        "append" => Modification::Set(bytes(command, "value")?),
        "double" => Modification::SetCounter(1),
        "keep" => Modification::Keep,
        "delete" => Modification::Delete,
        other => return Err(format!("unknown action {other}").into()),
    };
    let function = |object: Option<&Object>| match (&action, object.and_then(|it| it.data(&name))) {
        (Modification::Set(suffix), Some(old)) => {
            Modification::Set([&old[..], suffix].concat().into())
        }
        (Modification::SetCounter(absent), _) => {
            let old = object.and_then(|it| it.counter(&name));
            Modification::SetCounter(old.map_or(*absent, |old| 2 * old))
        }
        _ => action.clone(),
    };
    let mut modify = namespace.modify(bytes(command, "key")?, function);
    if let Some(ms) = command["ttl_ms"].as_u64() {
        modify = modify.ttl(Duration::from_millis(ms));
    }
    Ok(match modify.component(name.clone()).await {
        Ok(Some(written)) => written_json(&written),
        Ok(None) => json!({ "result": "kept" }),
        Err(error) => error_json(&error),
    })
}

/// The error of a transaction's function, with the values that it has read.
#[derive(Debug, thiserror::Error)]
#[error("the counters are too low")]
struct TooLow(Vec<Json>);

async fn transact(namespace: &Namespace, command: &Json) -> Fallible<Json> {
    let (steps, mut runs) = (command["steps"].as_array().ok_or("steps is not a list")?, 0);
    let mut call = namespace.transact(|transaction| {
        runs += 1;
        run_steps(transaction, steps)
    });
    if let Some(key) = command["idempotency_key"].as_str() {
        call = call.idempotency_key(key.to_string());
    }
    let mut response = match call.await.map(Transacted::value) {
        Ok(Some(reads)) => json!({ "result": "applied", "reads": reads }),
        Ok(None) => json!({ "result": "duplicate" }),
        Err(error) => match error.downcast::<TooLow>() {
            Ok(raised) => json!({ "result": "raised", "reads": raised.0 }),
            Err(error) => error_json(&*error.downcast::<Error>()?),
        },
    };
    response["runs"] = json!(runs);
    Ok(response)
}

async fn run_steps(transaction: Transaction, steps: &[Json]) -> Fallible<Vec<Json>> {
    let (mut reads, mut sum) = (Vec::new(), 0);
    for step in steps {
        let key = || bytes(step, "key");
        match text(step, "op")? {
            "get" => {
                let object = transaction.get(key()?).await?;
                sum += object.as_ref().and_then(|it| it.counter("")).unwrap_or(0);
                let value = object.and_then(|it| it.component("").cloned());
                reads.push(value_json(value.map(object::wire_value).as_ref()));
            }
            "put" => transaction.put(key()?, bytes(step, "value")?),
            "add" => transaction.add(key()?, "", text(step, "delta")?.parse()?),
            "delete" => transaction.delete(key()?),
            "extend" => {
                let object = transaction.get(key()?).await?;
                let old = object
                    .and_then(|it| it.value().cloned())
                    .unwrap_or_default();
                transaction.put(key()?, [old, bytes(step, "value")?].concat());
            }
            "require" if sum < text(step, "at_least")?.parse()? => return Err(TooLow(reads).into()),
            "require" => {}
            other => return Err(format!("unknown step {other}").into()),
        }
    }
    Ok(reads)
}

fn policy(command: &Json) -> Fallible<v1::NamespacePolicy> {
    use v1::namespace_policy::Mode;
    let mode = match command["mode"].as_str() {
        None => Mode::Unspecified,
        Some("lazy") => Mode::Lazy,
        Some("in_sync") => Mode::InSync,
        Some(other) => return Err(format!("unknown mode {other}").into()),
    };
    Ok(v1::NamespacePolicy {
        mode: mode.into(),
        shards: command["shards"].as_u64().unwrap_or(0).try_into()?,
        copies: command["copies"].as_u64().unwrap_or(0).try_into()?,
        transactions: command["transactions"].as_bool(),
        ..Default::default()
    })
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
            ("add", _) if op["no_result"] == true => {
                write.add_no_result(key, text(op, "delta")?.parse()?)
            }
            ("add", _) => write.add(key, "", text(op, "delta")?.parse()?),
            ("delete", _) => write.delete(key),
            ("expire", Some(ttl)) => write.expire(key, ttl),
            ("expire", None) => write.persist(key),
            (other, _) => return Err(format!("unknown operation {other}").into()),
        };
    }
    if let Some(position) = command["if_position"].as_str() {
        let position = position.parse().map_err(|_| "invalid if_position")?;
        write = write.if_pair(bytes(&command["ops"][0], "key")?, position);
    }
    if let Some(bound) = command["if_at_least"].as_str() {
        write = write.if_at_least(bytes(&command["ops"][0], "key")?, bound.parse()?);
    }
    if let Some(condition) = command.get("if_value").filter(|it| !it.is_null()) {
        write = write.if_value(bytes(condition, "key")?, bytes(condition, "value")?);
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
    let (mut marks, mut parts) = (Map::new(), Map::new());
    while marks.len() < keys.len() {
        let next = watch.next_detailed().await?;
        let Event::Change(change) = &next.event else {
            continue;
        };
        for object in change.changes.iter().filter(|it| keys.contains(&it.key)) {
            marks.insert(hex(&object.key), json!(next.across_shards));
            parts.insert(hex(&object.key), json!(next.parts));
        }
    }
    Ok(json!({ "across_shards": marks, "parts": parts }))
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

fn result_json<T>(result: Result<T, Error>) -> Json {
    match result {
        Ok(_) => json!({ "result": "applied" }),
        Err(error) => error_json(&error),
    }
}

fn keys_json(changes: &[v1::ObjectChange], prefix: &[u8]) -> Json {
    let matching = changes.iter().filter(|it| it.key.starts_with(prefix));
    json!({ "event": "change", "keys": Vec::from_iter(matching.map(|it| hex(&it.key))) })
}

fn error_json(error: &Error) -> Json {
    let result = match error.class() {
        Class::Unknown => "unknown",
        _ => "not_applied",
    };
    let reason = error.failure().map(|failure| failure.reason.as_str());
    json!({ "result": result, "reason": reason, "message": error.to_string(), "first_applied": error.first_applied() })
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
