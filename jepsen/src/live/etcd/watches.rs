//! Watches as etcd's own clients keep them: one that breaks is opened again behind the last change that it told, or behind the revision at
//! which it was made. What comes is noted as it comes, and nothing is sorted or left out.

use super::calls::{OPERATION_LIMIT, prefix, put};
use super::client::{EtcdClient, Outcome, number};
use crate::checker::history::Value;
use crate::live::system::{Completion, Op};
use crate::live::workload::WATCHED_PREFIX;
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

const PAUSE: Duration = Duration::from_millis(50);

/// The watches that last through a run, by their numbers. Each stays with one member.
pub struct Followers {
    channels: Vec<Channel>,
    running: Mutex<BTreeMap<usize, Watching>>,
}

struct Watching {
    told: watch::Receiver<WatchProgress>,
    /// It ends with this.
    _task: JoinSet<()>,
}

#[derive(Default)]
struct WatchProgress {
    /// The first revision that it is for; 0: it is not made yet, and the server says.
    from: i64,
    /// At which it is opened again.
    next: i64,
    changes: Vec<Value>,
    /// Why it broke last.
    trouble: String,
}

impl Followers {
    pub fn new(channels: Vec<Channel>) -> Followers {
        Followers {
            channels,
            running: Mutex::default(),
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<usize, Watching>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts it, if it does not run yet.
    fn told_to(&self, op: &Op) -> watch::Receiver<WatchProgress> {
        let follower = op.key.as_ref().and_then(Value::as_int).unwrap_or(0) as usize;
        let start = || Watching::start(self.channels[follower % self.channels.len()].clone(), 0);
        let mut running = self.running();
        running.entry(follower).or_insert_with(start).told.clone()
    }
}

impl EtcdClient {
    pub(super) async fn write_watched(&self, op: &Op) -> Outcome {
        let step = put(key_of(op), op.value.to_string());
        let done = self.write(op, Vec::new(), vec![step]).await?;
        let revision = done.header.map_or(0, |header| header.revision);
        Ok(Completion::ok(Value::Int(revision)))
    }

    pub(super) async fn delete_watched(&self, op: &Op) -> Outcome {
        let step = Request::RequestDeleteRange(DeleteRangeRequest {
            key: key_of(op).into(),
            ..DeleteRangeRequest::default()
        });
        let done = self.write(op, Vec::new(), vec![step]).await?;
        let revision = done.header.map_or(0, |header| header.revision);
        let answer = done.responses.into_iter().find_map(|it| it.response);
        Ok(Completion::ok(match answer {
            Some(Response::ResponseDeleteRange(it)) if it.deleted > 0 => Value::Int(revision),
            _ => Value::Nil,
        }))
    }

    /// A new watch for the revisions `[from to]`, of which the last one is that of a change.
    pub(super) async fn watch(&self, op: &Op) -> Outcome {
        let Some((Value::Int(from), Value::Int(to))) = op.value.pair() else {
            return Err(Completion::fail(op, "a stretch is two revisions"));
        };
        let watching = Watching::start(self.channel.clone(), *from);
        told_up_to(op, watching.told.clone(), *to).await
    }

    /// Done when the follower's watch is made.
    pub(super) async fn begin(&self, op: &Op) -> Outcome {
        told_up_to(op, self.followers.told_to(op), 0).await
    }

    /// All that a follower was told, once it has the newest write.
    pub(super) async fn follow(&self, op: &Op) -> Outcome {
        let found = self.read(op, vec![prefix(WATCHED_PREFIX)]).await?;
        let newest = found.iter().flatten().map(|found| found.mod_revision).max();
        told_up_to(op, self.followers.told_to(op), newest.unwrap_or(0)).await
    }
}

async fn told_up_to(op: &Op, mut told: watch::Receiver<WatchProgress>, to: i64) -> Outcome {
    let _ = timeout(OPERATION_LIMIT, told.wait_for(|told| told.next > to)).await;
    let told = told.borrow();
    if told.next <= to {
        let why = format!(
            "the watch waits for revision {}: {}",
            told.next, told.trouble
        );
        return Err(Completion::fail(op, why));
    }
    let changes = Value::List(told.changes.clone());
    Ok(Completion::ok(Value::List(vec![
        Value::Int(told.from),
        Value::Int(to),
        changes,
    ])))
}

impl Watching {
    /// `from` 0: for what comes from now on.
    fn start(channel: Channel, from: i64) -> Watching {
        let (tell, told) = watch::channel(WatchProgress {
            from,
            next: from,
            ..WatchProgress::default()
        });
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                let ended = watch_once(&channel, &tell).await;
                let why = ended.unwrap_or_else(|status| status.message().to_string());
                tell.send_modify(|told| told.trouble = why);
                sleep(PAUSE).await;
            }
        });
        Watching { told, _task: task }
    }
}

/// Tells why it ended.
async fn watch_once(
    channel: &Channel,
    tell: &watch::Sender<WatchProgress>,
) -> Result<String, Status> {
    let keys = prefix(WATCHED_PREFIX);
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: keys.key,
        range_end: keys.range_end,
        start_revision: tell.borrow().next,
        ..WatchCreateRequest::default()
    }));
    let asked = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
    let mut answers = WatchClient::new(channel.clone()).watch(asked).await?;
    while let Some(answer) = answers.get_mut().message().await? {
        if answer.canceled {
            return Ok(format!("it was canceled: {}", answer.cancel_reason));
        }
        tell.send_modify(|told| told.note(answer));
    }
    Ok("the stream ended".to_string())
}

impl WatchProgress {
    fn note(&mut self, answer: WatchResponse) {
        if answer.created && self.from == 0 {
            self.from = answer.header.map_or(0, |header| header.revision) + 1;
            self.next = self.from;
        }
        for event in answer.events {
            let is_put = event.r#type() == EventType::Put;
            let changed = event.kv.unwrap_or_default();
            let key = changed.key.strip_prefix(WATCHED_PREFIX.as_bytes());
            self.next = changed.mod_revision + 1;
            self.changes.push(Value::List(vec![
                Value::Int(changed.mod_revision),
                number(key.unwrap_or_default()),
                if is_put {
                    number(&changed.value)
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
