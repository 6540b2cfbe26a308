//! Applies the changes from a watch on the source, and reports whether the copy is *in step*: whether it has everything
//! that the source had a moment ago.
//!
//! A broken watch is reopened after the last revision whose changes are all written. Progress notifications are never
//! used for this, because some etcd versions send them ahead of the changes.

use super::CopyJob;
use super::pages::is_marker;
use super::servers::{RESPONSE_BYTES_MAX, status_text};
use super::target::{Changes, Target};
use crate::commands::exit::CommandError;
use futures::{FutureExt, StreamExt, stream};
use prost::Message;
use serde_json::json;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::{Response, Status, Streaming};
use understudy_etcd::messages::etcdserverpb::watch_client::WatchClient;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use understudy_etcd::messages::mvccpb::event::EventType;

/// How often the source's revision is polled. etcd updates a lagging watch every 100 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The copy is reported as behind if it takes longer than this to reach a revision.
const BEHIND_AFTER: Duration = Duration::from_secs(3);
/// The maximum size of already received responses that are written as one batch.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

pub enum FollowEnd {
    /// The copy was told to finish, and has everything up to this revision.
    Finished(i64),
    /// The watch can no longer keep both sides equal, for this reason.
    Lost(&'static str),
}

struct Follower<'a> {
    job: &'a CopyJob<'a>,
    /// All changes up to this revision are written.
    written: i64,
    /// The revision up to which the copy is complete. At least `written`: no copied key changed in between.
    reached: i64,
    /// The source revision that the copy is catching up to, until it is reached.
    goal: Option<Goal>,
    /// The last report: whether the copy was in step, its revision, and the time.
    last_report: Option<(bool, i64, Instant)>,
}

#[derive(Clone, Copy)]
struct Goal {
    revision: i64,
    since: Instant,
    /// The goal was set after the request to finish, so reaching it ends the copy.
    is_last: bool,
}

struct Watch {
    answers: Streaming<WatchResponse>,
    sender: mpsc::Sender<RequestUnion>,
    /// The number of server switches at the source when the watch was opened. A later switch reopens the watch.
    generation: usize,
    /// The revision of the last progress notification, if no change has arrived since.
    progress: Option<i64>,
}

/// The next step of the follow loop.
enum Next {
    Continue,
    Reopen(String),
    End(FollowEnd),
}

pub async fn follow(
    job: &CopyJob<'_>,
    target: &mut Target<'_>,
    revision: i64,
) -> Result<FollowEnd, CommandError> {
    let mut follower = Follower {
        job,
        written: revision,
        reached: revision,
        goal: None,
        last_report: None,
    };
    let mut watch = follower.open().await?;
    let mut poll_at = Instant::now();
    loop {
        let next = tokio::select! {
            answer = watch.answers.message() => follower.on_responses(answer, &mut watch, target).await?,
            () = sleep_until(poll_at) => {
                let next = follower.poll_source(&watch).await?;
                poll_at = Instant::now() + POLL_INTERVAL;
                next
            }
        };
        match next {
            Next::Continue => {}
            Next::End(followed) => return Ok(followed),
            Next::Reopen(why) => {
                job.source
                    .servers
                    .switch_server(watch.generation, &why)
                    .await;
                watch = follower.open().await?;
            }
        }
    }
}

impl Follower<'_> {
    async fn open(&self) -> Result<Watch, CommandError> {
        let source = &self.job.source.servers;
        let create = &RequestUnion::CreateRequest(WatchCreateRequest {
            key: self.job.span.from.clone(),
            range_end: self.job.span.end.clone(),
            start_revision: self.written + 1,
            fragment: true,
            ..WatchCreateRequest::default()
        });
        let opened = source.call_with_retry(|connection| async move {
            let generation = source.generation();
            let (sender, mut receiver) = mpsc::channel(1);
            let later = stream::poll_fn(move |context| receiver.poll_recv(context));
            let requests = stream::iter([create.clone()]).chain(later);
            let requests = requests.map(|request| WatchRequest {
                request_union: Some(request),
            });
            let client = WatchClient::new(connection);
            let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
            let mut responses = client.watch(requests).await?.into_inner();
            check_created(responses.message().await?)?;
            Ok(Response::new(Watch {
                answers: responses,
                sender,
                generation,
                progress: None,
            }))
        });
        let opened = opened.await;
        opened.map_err(|status| source.to_error("a watch", &status))
    }

    /// Writes the changes of this response, and of any further responses that have already arrived.
    async fn on_responses(
        &mut self,
        first: Result<Option<WatchResponse>, Status>,
        watch: &mut Watch,
        target: &mut Target<'_>,
    ) -> Result<Next, CommandError> {
        let (mut changes, mut bytes, mut received) = (Changes::new(), 0, Some(first));
        let (mut written, mut reached) = (self.written, self.reached);
        let next = loop {
            let response = match received {
                None => break Next::Continue,
                Some(Err(status)) => break Next::Reopen(status_text(&status)),
                Some(Ok(None)) => break Next::Reopen("it ended the watch".to_string()),
                Some(Ok(Some(response))) if response.compact_revision > 0 => {
                    let why = "the source compacted changes that were not copied yet";
                    break Next::End(FollowEnd::Lost(why));
                }
                Some(Ok(Some(response))) if response.canceled => {
                    break Next::Reopen(format!(
                        "it ended the watch: {:?}",
                        response.cancel_reason
                    ));
                }
                Some(Ok(Some(response))) => response,
            };
            bytes += response.encoded_len();
            match response.events.last().and_then(|event| event.kv.as_ref()) {
                Some(last) => {
                    watch.progress = None;
                    // The rest of a revision may be in the next fragment.
                    written = written.max(last.mod_revision - i64::from(response.fragment));
                }
                // A progress notification is trusted only once a second one follows with no change in between.
                None => {
                    let notified = response.header.map_or(0, |header| header.revision);
                    reached = reached.max(watch.progress.replace(notified).unwrap_or(0));
                }
            }
            collect_changes(response, &mut changes);
            let has_capacity = bytes < BATCH_BYTES_MAX;
            received = has_capacity
                .then(|| watch.answers.message().now_or_never())
                .flatten();
        };
        target.write(changes).await?;
        (self.written, self.reached) = (written, reached.max(written));
        Ok(next)
    }

    async fn poll_source(&mut self, watch: &Watch) -> Result<Next, CommandError> {
        let CopyJob { source, leases, .. } = self.job;
        let is_ending = self.job.is_ending.load(Ordering::Relaxed);
        let newest = source.latest_revision(&self.job.span).await?;
        if newest < self.written {
            let why = "the source went back to an older revision";
            return Ok(Next::End(FollowEnd::Lost(why)));
        }
        let goal = self.goal.filter(|goal| goal.is_last == is_ending);
        let goal = goal.unwrap_or(Goal {
            revision: newest,
            since: Instant::now(),
            is_last: is_ending,
        });
        let is_reached = self.reached >= goal.revision;
        if is_reached && goal.is_last {
            // Give clients that now switch over the full TTL of each lease.
            leases.renew_all().await?;
        }
        if leases.take_lost() {
            let why = "a lease expired on the target";
            return Ok(Next::End(FollowEnd::Lost(why)));
        }
        if is_reached && goal.is_last {
            return Ok(Next::End(FollowEnd::Finished(self.reached)));
        }
        self.goal = (!is_reached).then_some(goal);
        if is_reached != (goal.since.elapsed() >= BEHIND_AFTER) {
            self.report(is_reached, newest);
        }
        if source.servers.generation() != watch.generation {
            return Ok(Next::Reopen("switched to another server".to_string()));
        }
        if !is_reached {
            // Only a progress notification reveals revisions that changed no copied key. One pending request is enough.
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            let _ = watch.sender.try_send(request);
        }
        Ok(Next::Continue)
    }

    /// Reports the state if it has changed, at most once per `REPORT_INTERVAL`.
    fn report(&mut self, is_in_step: bool, newest: i64) {
        let revision = self.reached;
        let is_due = self.last_report.is_none_or(|(was_in_step, reported, at)| {
            (was_in_step, reported) != (is_in_step, revision) && at.elapsed() >= REPORT_INTERVAL
        });
        if !is_due {
            return;
        }
        self.last_report = Some((is_in_step, revision, Instant::now()));
        let facts = json!({ "revision": revision, "source_revision": newest.max(revision) });
        match is_in_step {
            true => self.job.report("in_step", facts, || {
                format!("in step at revision {revision}")
            }),
            false => self.job.report("behind", facts, || {
                format!("behind: at revision {revision} of {newest}")
            }),
        }
    }
}

/// Checks the first response of a watch. etcd refuses a watch there, with the error code only in the text.
fn check_created(first: Option<WatchResponse>) -> Result<(), Status> {
    match first {
        Some(first) if first.created && !first.canceled => Ok(()),
        Some(first) if first.cancel_reason.contains("permission denied") => {
            Err(Status::permission_denied(first.cancel_reason))
        }
        Some(first) => Err(Status::unavailable(first.cancel_reason)),
        None => Err(Status::unavailable("it ended the watch")),
    }
}

/// Adds the response's events to `changes`. The last change of a key wins.
fn collect_changes(response: WatchResponse, changes: &mut Changes) {
    for event in response.events {
        let is_put = event.r#type() == EventType::Put;
        if let Some(changed) = event.kv.filter(|changed| !is_marker(&changed.key)) {
            changes.insert(changed.key.clone(), is_put.then_some(changed));
        }
    }
}
