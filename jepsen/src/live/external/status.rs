//! The optional `status` request, with which a client reports the system's health and its primaries.

use super::client::ProgramClient;
use super::protocol::{STATUS, excerpt};
use super::retry::{RETRY_INTERVAL, Retry};
use crate::checker::history::Value;
use crate::checker::history::event::Type;
use crate::note;
use crate::system::{Client, Op};
use anyhow::ensure;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A client has no `status` if it has not succeeded for this long. Every worker has had an `ok` by then, but `status`
/// may need a server that is still starting.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for the response `fail`, which is the documented way to decline.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(PartialEq, Eq, Debug)]
pub struct Status {
    pub healthy: bool,
    /// Member indexes, sorted.
    pub primaries: Vec<usize>,
}

pub struct StatusClient {
    pub client: ProgramClient,
    /// The index of each member, by its name and by its address.
    pub members: BTreeMap<String, usize>,
}

impl StatusClient {
    /// Returns `None` if the client has no `status`. Otherwise waits until the system is healthy.
    pub async fn detect(mut self, startup: Duration) -> anyhow::Result<Option<StatusClient>> {
        if !self.is_supported(startup).await? {
            note!(
                "the client has no `status`, so no fault can target a primary{}",
                self.client.transcript()
            );
            self.client.kill();
            return Ok(None);
        }
        let mut retry = Retry::new("a healthy `status`", startup);
        while !self.query().await.is_ok_and(|status| status.healthy) {
            self.client.check_protocol()?;
            retry.pause(&self.client).await?;
        }
        Ok(Some(self))
    }

    async fn is_supported(&mut self, startup: Duration) -> anyhow::Result<bool> {
        const FIELDS: [&str; 3] = [r#""healthy""#, r#""whole""#, r#""primaries""#];
        let began = Instant::now();
        loop {
            let outcome = self.client.try_invoke(&Op::new(STATUS, Value::Nil)).await;
            // A client may print anything for a function that it does not know. One that uses a field of `status`
            // means to support it, and its mistakes are reported.
            let is_attempt = FIELDS
                .iter()
                .any(|field| self.client.transcript().contains(field));
            let limit = match outcome.map(|done| done.kind) {
                Err(problem) if is_attempt => return Err(self.client.blame(&problem)),
                Err(_) | Ok(Type::Ok) => return Ok(is_attempt),
                Ok(Type::Fail) => REFUSAL_TIMEOUT,
                Ok(_) => DETECTION_TIMEOUT,
            };
            if began.elapsed() >= limit.min(startup) {
                return Ok(false);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub async fn query(&mut self) -> anyhow::Result<Status> {
        let done = self.client.invoke(&Op::new(STATUS, Value::Nil)).await;
        ensure!(done.kind == Type::Ok, "`status` failed: {}", done.note);
        self.parse(&done.value)
            .map_err(|problem| self.client.blame(&problem))
    }

    fn parse(&self, response: &Value) -> Result<Status, String> {
        let healthy = match (response.get("healthy"), response.get("whole")) {
            (Some(Value::Bool(healthy)), None) | (None, Some(Value::Bool(healthy))) => *healthy,
            _ => {
                return Err(
                    "the response needs one field `healthy` that is true or false".to_string(),
                );
            }
        };
        let names = match response.get("primaries") {
            None | Some(Value::Nil) => &[],
            Some(list) => list.elements().ok_or("`primaries` must be a list")?,
        };
        let primaries = names.iter().map(|name| {
            let member = name.name().and_then(|name| self.members.get(name));
            member.copied().ok_or_else(|| {
                format!(
                    "the primary {} is not the $NAME or $HOST:$PORT of a server",
                    excerpt(&name.to_string())
                )
            })
        });
        let mut primaries = primaries.collect::<Result<Vec<_>, _>>()?;
        primaries.sort_unstable();
        Ok(Status { healthy, primaries })
    }
}
