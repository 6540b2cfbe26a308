//! Makes calls with the Rust library. `__main__.py` describes the protocol.

use bytes::Bytes;
use futures::stream::{SelectAll, StreamExt, TryStreamExt};
use serde_json::{Value as Json, json};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use tokio::sync::Mutex;
use understudy_client::{
    Client, Event, Lock, LogEvent, MirrorEventKind, Modification, Namespace, Object, ReadLevel,
};

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

static LOCKS: Mutex<BTreeMap<String, Lock>> = Mutex::const_new(BTreeMap::new());

fn main() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let runtime = tokio::runtime::Runtime::new()?;
    let mut clients = HashMap::new();
    for line in std::io::stdin().lines() {
        let words: Vec<String> = serde_json::from_str(&line?)?;
        if !clients.contains_key(&words[1]) {
            let client = runtime.block_on(Client::connect(arguments[1].split(',')))?;
            clients.insert(words[1].clone(), client.namespace(&arguments[2]));
        }
        let namespace = clients[&words[1]].clone();
        runtime.spawn(async move {
            let response = match call(&namespace, &words).await {
                Ok(result) => json!({ "id": words[0], "result": result }),
                Err(error) => json!({ "id": words[0], "error": format!("{error:?}") }),
            };
            println!("{response}");
        });
    }
    Ok(())
}

async fn call(namespace: &Namespace, words: &[String]) -> Fallible<Json> {
    let word = |index: usize| words.get(index).cloned().unwrap_or_default();
    let (id, name, key, other) = (word(0), word(2), word(3), word(4));
    Ok(match name.as_str() {
        "put" => json!(namespace.put(key, "x").await?.applied()),
        "get" => {
            let level = match other.as_str() {
                "any" => ReadLevel::Any,
                "session" => ReadLevel::Session,
                "bounded" => ReadLevel::Bounded(Duration::from_secs(5)),
                _ => ReadLevel::Primary,
            };
            let found = namespace.get(key).level(level).await?;
            json!(found.and_then(|it| it.value().map(Bytes::len)))
        }
        "add" => {
            let written = namespace.add(key, "", 1).idempotency_key(other).await?;
            json!(written.counter())
        }
        "transfer" => {
            let transfer = namespace.add(key, "", -1).add(other, "", 1);
            json!(transfer.idempotency_key(word(5)).await?.pair.to_string())
        }
        "read" => {
            let keys = Vec::from_iter(key.split(' ').map(String::from));
            let found = namespace.read_many(keys).await?.into_iter();
            Json::from_iter(found.map(|it| it.and_then(|it| it.counter("")).unwrap_or(0)))
        }
        "scan" => {
            let objects = namespace.scan().prefix(key).page_size(8).objects();
            let objects: Vec<Object> = objects.try_collect().await?;
            texts(objects.iter().map(|it| &it.key))
        }
        "count" => json!(namespace.count().prefix(key).await?),
        "delete_prefix" => json!(namespace.delete_prefix(key).await?),
        "modify" => {
            let modify = namespace.modify(key, |found| {
                let old = found.and_then(Object::value).cloned().unwrap_or_default();
                Modification::Set([&old[..], b"x"].concat().into())
            });
            json!(modify.await?.is_some_and(|it| it.applied()))
        }
        "request_id" => json!(namespace.put(key, "x").await?.request_id.to_string()),
        "outcome" => {
            let request_id = key.parse().map_err(|_| "invalid request id")?;
            let traces = namespace.outcome(request_id).await?;
            json!({ "found": !traces.found.is_empty(), "complete": traces.is_complete() })
        }
        "lock" => {
            let lock = namespace.lock(key).ttl(Duration::from_secs(6)).await?;
            let token = lock.token();
            LOCKS.lock().await.insert(other, lock);
            json!([token.epoch, token.version])
        }
        "release" => {
            let lock = LOCKS.lock().await.remove(&key).ok_or("no such lock")?;
            json!(lock.release().await?)
        }
        "watch" => {
            let mut watch = namespace.watch(key);
            loop {
                match watch.next().await? {
                    Event::Change(it) => report(&id, it.changes.iter().map(|it| &it.key), false),
                    event => report(&id, [], matches!(event, Event::Gap { .. })),
                }
            }
        }
        "follow" => follow(namespace, &id, key).await?,
        "mirror" => {
            let (mut mirror, mut copy) = (namespace.mirror(key), BTreeMap::new());
            loop {
                let event = mirror.next().await?;
                event.apply_to(&mut copy);
                let is_reset = matches!(event.kind, MirrorEventKind::Reset { .. });
                report(&id, copy.keys(), is_reset);
            }
        }
        _ => return Err(format!("{name} is unknown").into()),
    })
}

/// Follows every shard by its index, and looks up the number of shards again after each gap.
async fn follow(namespace: &Namespace, id: &str, prefix: String) -> Fallible<Json> {
    let mut logs = SelectAll::new();
    loop {
        let shards = namespace.shards_of_prefix(prefix.as_bytes()).await?;
        for &shard in &shards[logs.len()..] {
            let log = namespace.request_log(shard).key_prefix(prefix.clone());
            logs.push(log.follow().into_stream().boxed());
        }
        loop {
            match logs.next().await.ok_or("the logs have ended")?? {
                LogEvent::Record(it) => report(id, it.changes.iter().map(|it| &it.key), false),
                LogEvent::Progress { .. } => report(id, [], false),
                LogEvent::Gap { .. } => break report(id, [], true),
            }
        }
    }
}

fn report<'a>(id: &str, keys: impl IntoIterator<Item = &'a Bytes>, gap: bool) {
    println!("{}", json!({ "id": id, "keys": texts(keys), "gap": gap }));
}

fn texts<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Json {
    Json::from_iter(keys.into_iter().map(|key| String::from_utf8_lossy(key)))
}
