//! Understudy's client for the `expiry` workload.

use super::clients::check_written;
use crate::checker::history::Value;
use crate::system::{Completion, Op};
use crate::workload::expiry::is_long_lived;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::{Error, Namespace, ObjectWithExpiry, OpResult, ReadLevel};

/// How long the final operation waits for the deletions; far more than the time to live of a short-lived object.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn invoke(
    namespace: &Namespace,
    level: ReadLevel,
    op: &Op,
) -> Result<Completion, Completion> {
    let failed = |error: Error| Completion::fail(op, error.to_string());
    let key = op.key.clone().unwrap_or_default().to_string();
    let ttl = Duration::from_millis(op.value.as_int().unwrap_or(0).unsigned_abs());
    let write = match op.f {
        "put" | "retry" => {
            let put = namespace.put(key.clone(), "").ttl(ttl).idempotency_key(key);
            check_written(namespace, op, put.send().await)?;
            return Ok(Completion::ok(op.value.clone()));
        }
        "renew" => namespace.expire(key, ttl),
        "persist" => namespace.persist(key),
        "read" => {
            let found = namespace.get(key).level(level).with_expiry().await;
            let found = found.map_err(|error| {
                if matches!(error, Error::Forked(_)) {
                    namespace.forget_tokens();
                }
                failed(error)
            })?;
            let time = found.map(|found| found.expiry.map_or(0, |expiry| expiry.at_ms));
            return Ok(Completion::ok(
                time.map_or(Value::Nil, |ms| Value::Int(ms as i64)),
            ));
        }
        "remaining" => {
            return remaining(namespace)
                .await
                .map(Completion::ok)
                .map_err(failed);
        }
        _ => return Err(Completion::fail(op, "this client has no such function")),
    };
    let written = check_written(namespace, op, write.send().await)?;
    Ok(Completion::ok(match written.results().first() {
        Some(OpResult::Existed(true)) => op.value.clone(),
        _ => Value::Nil,
    }))
}

/// Waits until no short-lived object has a time to live, and returns the keys of all objects. A scan does not delete due
/// objects as a read does, so the primaries have to find them by themselves.
async fn remaining(namespace: &Namespace) -> Result<Value, Error> {
    let until = Instant::now() + EXPIRY_TIMEOUT;
    loop {
        let mut objects: Vec<ObjectWithExpiry> = Vec::new();
        let mut scan = namespace.scan();
        while let Some(page) = scan.next_page_with_expiry().await? {
            objects.extend(page.objects);
        }
        let key = |found: &ObjectWithExpiry| {
            let name = String::from_utf8_lossy(&found.object.key);
            name.parse().map_or(Value::text(&name), Value::Int)
        };
        let stays = |it: &ObjectWithExpiry| {
            it.expiry.is_none() || key(it).as_int().is_some_and(is_long_lived)
        };
        if objects.iter().all(stays) || Instant::now() >= until {
            return Ok(Value::List(objects.iter().map(key).collect()));
        }
        sleep(POLL_INTERVAL).await;
    }
}
