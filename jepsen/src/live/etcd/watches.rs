//! The watch workload on etcd. As in etcd's own clients, a broken watch is reopened after the last change that it
//! delivered, or after the revision at which it was created. Events are recorded as they arrive, unsorted and
//! unfiltered.

use super::calls::{OPERATION_TIMEOUT, prefix, put};
use super::client::{EtcdClient, Outcome, parse_number};
use crate::checker::history::Value;
use crate::system::{Completion, Op};
use crate::workload::WATCHED_PREFIX;
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::response_op::Response;
use understudy_etcd::messages::etcdserverpb::watch_client::WatchClient;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::{
    DeleteRangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use understudy_etcd::messages::mvccpb::event::EventType;

const REOPEN_DELAY: Duration = Duration::from_millis(50);

/// The followers, keyed by number. A follower is a watch that lasts for the whole run and stays with one member.
pub struct Followers {
    channels: Vec<Channel>,
    running: Mutex<BTreeMap<usize, WatchTask>>,
}

struct WatchTask {
    progress: watch::Receiver<WatchProgress>,
    /// Dropping this aborts the task.
    _task: JoinSet<()>,
}

#[derive(Default)]
struct WatchProgress {
    /// The first revision of the watch. 0 until the server has created the watch and chosen the revision.
    from: i64,
    /// The revision at which to reopen the watch.
    next: i64,
    changes: Vec<Value>,
    /// The reason why the watch last broke.
    last_error: String,
}

impl Followers {
    pub fn new(channels: Vec<Channel>) -> Followers {
        Followers {
            channels,
            running: Mutex::default(),
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<usize, WatchTask>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the progress of the operation's follower, and starts the follower if necessary.
    fn progress_of(&self, op: &Op) -> watch::Receiver<WatchProgress> {
        let follower = op.key.as_ref().and_then(Value::as_int).unwrap_or(0) as usize;
        let start = || WatchTask::start(self.channels[follower % self.channels.len()].clone(), 0);
        let mut running = self.running();
        running
            .entry(follower)
            .or_insert_with(start)
            .progress
            .clone()
    }
}

impl EtcdClient {
    pub(super) async fn write_watched(&self, op: &Op) -> Outcome {
        let step = put(key_of(op), op.value.to_string());
        let response = self.write(op, Vec::new(), vec![step]).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        Ok(Completion::ok(Value::Int(revision)))
    }

    pub(super) async fn delete_watched(&self, op: &Op) -> Outcome {
        let step = Request::RequestDeleteRange(DeleteRangeRequest {
            key: key_of(op).into(),
            ..DeleteRangeRequest::default()
        });
        let response = self.write(op, Vec::new(), vec![step]).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        let answer = response.responses.into_iter().find_map(|it| it.response);
        Ok(Completion::ok(match answer {
            Some(Response::ResponseDeleteRange(it)) if it.deleted > 0 => Value::Int(revision),
            _ => Value::Nil,
        }))
    }

    /// Opens a new watch for the revisions `[from to]`. `to` must be the revision of a change.
    pub(super) async fn watch(&self, op: &Op) -> Outcome {
        let Some((Value::Int(from), Value::Int(to))) = op.value.pair() else {
            return Err(Completion::fail(op, "a watch range must be two revisions"));
        };
        let watching = WatchTask::start(self.channel.clone(), *from);
        changes_up_to(op, watching.progress.clone(), *to).await
    }

    /// Completes when the follower's watch has been created.
    pub(super) async fn begin(&self, op: &Op) -> Outcome {
        changes_up_to(op, self.followers.progress_of(op), 0).await
    }

    /// Waits until the follower has received the newest write, then returns all its changes.
    pub(super) async fn follow(&self, op: &Op) -> Outcome {
        let ranges = self.read(op, vec![prefix(WATCHED_PREFIX)]).await?;
        let newest = ranges.iter().flatten().map(|kv| kv.mod_revision).max();
        changes_up_to(op, self.followers.progress_of(op), newest.unwrap_or(0)).await
    }
}

async fn changes_up_to(op: &Op, mut progress: watch::Receiver<WatchProgress>, to: i64) -> Outcome {
    let _ = timeout(
        OPERATION_TIMEOUT,
        progress.wait_for(|progress| progress.next > to),
    )
    .await;
    let progress = progress.borrow();
    if progress.next <= to {
        let why = format!(
            "the watch waits for revision {}: {}",
            progress.next, progress.last_error
        );
        return Err(Completion::fail(op, why));
    }
    let changes = Value::List(progress.changes.clone());
    Ok(Completion::ok(Value::List(vec![
        Value::Int(progress.from),
        Value::Int(to),
        changes,
    ])))
}

impl WatchTask {
    /// Starts a watch at revision `from`, or at the next revision if `from` is 0.
    fn start(channel: Channel, from: i64) -> WatchTask {
        let (sender, progress) = watch::channel(WatchProgress {
            from,
            next: from,
            ..WatchProgress::default()
        });
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                let result = watch_once(&channel, &sender).await;
                let why = result.unwrap_or_else(|status| status.message().to_string());
                sender.send_modify(|progress| progress.last_error = why);
                sleep(REOPEN_DELAY).await;
            }
        });
        WatchTask {
            progress,
            _task: task,
        }
    }
}

/// Runs one watch stream and returns the reason why it ended.
async fn watch_once(
    channel: &Channel,
    sender: &watch::Sender<WatchProgress>,
) -> Result<String, Status> {
    let keys = prefix(WATCHED_PREFIX);
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: keys.key,
        range_end: keys.range_end,
        start_revision: sender.borrow().next,
        ..WatchCreateRequest::default()
    }));
    let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
    let mut responses = WatchClient::new(channel.clone()).watch(requests).await?;
    while let Some(response) = responses.get_mut().message().await? {
        if response.canceled {
            return Ok(format!(
                "the watch was canceled: {}",
                response.cancel_reason
            ));
        }
        sender.send_modify(|progress| progress.on_response(response));
    }
    Ok("the stream ended".to_string())
}

impl WatchProgress {
    fn on_response(&mut self, response: WatchResponse) {
        if response.created && self.from == 0 {
            self.from = response.header.map_or(0, |header| header.revision) + 1;
            self.next = self.from;
        }
        for event in response.events {
            let is_put = event.r#type() == EventType::Put;
            let changed = event.kv.unwrap_or_default();
            let key = changed.key.strip_prefix(WATCHED_PREFIX.as_bytes());
            self.next = changed.mod_revision + 1;
            self.changes.push(Value::List(vec![
                Value::Int(changed.mod_revision),
                parse_number(key.unwrap_or_default()),
                if is_put {
                    parse_number(&changed.value)
                } else {
                    Value::Nil
                },
            ]));
        }
    }
}

fn key_of(op: &Op) -> String {
    format!("{WATCHED_PREFIX}{}", op.key.as_ref().unwrap_or(&Value::Nil))
}
