//! The client side of the request-log workloads: maps request ids to request numbers, and runs followers that tail the
//! log.
//!
//! Followers are shared by all clients, so that the final client can read each one.

use crate::checker::history::Value;
use crate::system::{Completion, Op};
use crate::trimmed_log::trimmed_note;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use understudy_client::v1::{LogRecord, log_record};
use understudy_client::{
    ClientId, Error, Follow, LogEvent, LogPosition, Namespace, RequestId, Sequence,
};

/// The namespace's only shard.
const SHARD: u32 = 0;
/// The timeout for a follower to reach the end of the log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// The number of each request by its id, and the followers by their number.
#[derive(Default)]
pub struct Logs {
    numbers: Mutex<HashMap<RequestId, i64>>,
    followers: Mutex<HashMap<i64, Arc<tokio::sync::Mutex<Follower>>>>,
}

/// A follower's copy of the log: each request with its log position, and the last position of each epoch.
#[derive(Default)]
struct Follower {
    follow: Option<Follow>,
    requests: Vec<(LogPosition, i64)>,
    ends: Vec<LogPosition>,
    /// The position up to which the follower has read.
    at: LogPosition,
    /// The first version after the latest gap: a range of records that were dropped before the follower read them.
    after_gap: Option<u64>,
}

impl Logs {
    /// Registers a request. Call this before sending, because a follower may see the record before the client gets its
    /// response.
    pub fn register(&self, id: RequestId, number: i64) {
        let mut numbers = self.numbers.lock().unwrap_or_else(PoisonError::into_inner);
        numbers.insert(id, number);
    }

    /// Returns the number of a record's request, -1 if no client sent it, or `None` if the record is not a request.
    fn number(&self, record: &LogRecord) -> Option<i64> {
        use log_record::Kind;
        if !matches!(
            record.kind(),
            Kind::Request | Kind::RecordedAgain | Kind::Conflict
        ) {
            return None;
        }
        let id = record.request_id.as_ref()?;
        let id = RequestId {
            client: ClientId::from_slice(&id.client_id)?,
            sequence: Sequence(id.sequence),
        };
        let numbers = self.numbers.lock().unwrap_or_else(PoisonError::into_inner);
        Some(numbers.get(&id).copied().unwrap_or(-1))
    }

    fn follower(&self, number: i64) -> Arc<tokio::sync::Mutex<Follower>> {
        let mut followers = self
            .followers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        followers.entry(number).or_default().clone()
    }

    /// Executes `read`: catches up the follower named by the key, and returns all its requests. Key -1 reads the log
    /// itself.
    pub async fn read(&self, op: &Op, namespace: &Namespace) -> Completion {
        let number = op.key.as_ref().and_then(Value::as_int).unwrap_or(-1);
        let result = match number {
            -1 => self.read_all(namespace).await,
            number => {
                let follower = self.follower(number);
                let mut follower = follower.lock().await;
                follower.catch_up(self, namespace).await
            }
        };
        match result {
            Ok(ids) => Completion::ok(Value::List(ids.into_iter().map(Value::Int).collect())),
            Err(why) => Completion::fail(op, why),
        }
    }

    async fn read_all(&self, namespace: &Namespace) -> Result<Vec<i64>, String> {
        let mut ids = Vec::new();
        for_each_record(namespace, |record| ids.extend(self.number(record))).await?;
        Ok(ids)
    }
}

/// Visits the records of the log in order. Fails unless the log is complete.
pub async fn for_each_record(
    namespace: &Namespace,
    mut visit: impl FnMut(&LogRecord),
) -> Result<(), String> {
    let mut log = namespace.request_log(SHARD);
    while let Some(event) = log.next().await.map_err(|error| error.to_string())? {
        match event {
            LogEvent::Record(record) => visit(&record),
            LogEvent::Gap { first_version } => return Err(trimmed_note(first_version)),
            LogEvent::Progress { .. } => {}
        }
    }
    match log.first_version() {
        0 | 1 => Ok(()),
        first_version => Err(trimmed_note(first_version)),
    }
}

/// Returns the current end of the primary's log.
async fn end_of_log(namespace: &Namespace) -> Result<LogPosition, String> {
    let mut log = namespace.request_log(SHARD).limit(1);
    log.next().await.map_err(|error| error.to_string())?;
    Ok(log.end())
}

impl Follower {
    async fn catch_up(&mut self, logs: &Logs, namespace: &Namespace) -> Result<Vec<i64>, String> {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        let target = end_of_log(namespace).await?;
        while self.at < target {
            let follow = self
                .follow
                .get_or_insert_with(|| namespace.request_log(SHARD).follow());
            // Cancelling is safe: the follower keeps what it has read.
            let Ok(next) = timeout_at(until, follow.next()).await else {
                return Err(format!(
                    "the follower is at {} and the log at {target}",
                    self.at
                ));
            };
            match next {
                Ok(Some(LogEvent::Record(record))) => self.on_record(logs, &record),
                Ok(Some(LogEvent::Gap { first_version })) => self.after_gap = Some(first_version),
                Ok(Some(LogEvent::Progress { through })) => self.at = through,
                Ok(None) => return Err("the followed log ended".to_string()),
                Err(error) => self.on_error(&error)?,
            }
        }
        match self.after_gap {
            None => Ok(self.requests.iter().map(|(_, number)| *number).collect()),
            Some(first_version) => Err(trimmed_note(first_version)),
        }
    }

    fn on_record(&mut self, logs: &Logs, record: &LogRecord) {
        let position = record.pair.as_ref();
        let position = position.map_or(LogPosition::ZERO, |position| {
            LogPosition::new(position.epoch, position.version)
        });
        self.at = position;
        match self.ends.last_mut() {
            Some(end) if end.epoch == position.epoch => *end = position,
            _ => self.ends.push(position),
        }
        self.requests
            .extend(logs.number(record).map(|number| (position, number)));
    }

    /// Handles a failover that removed records which the follower has read: truncates to the divergence point and
    /// resumes there.
    fn on_error(&mut self, error: &Error) -> Result<(), String> {
        let Some(cut) = Follow::cut_of(error) else {
            return Err(error.to_string());
        };
        self.ends.retain(|end| end.epoch <= cut.epoch);
        let common = self.ends.iter().map(|end| (*end).min(cut)).max();
        let common = common.unwrap_or(LogPosition::ZERO);
        self.ends
            .iter_mut()
            .for_each(|end| *end = (*end).min(common));
        self.requests.retain(|(position, _)| *position <= common);
        self.at = common;
        self.follow = self.follow.take().map(|follow| follow.after(common));
        Ok(())
    }
}
