//! Writes what a watch of the source tells, and says whether the copy is in step: whether it has what the source had a moment ago.
//!
//! A watch that breaks is opened again behind the last revision whose changes are all written. What the source says of a watch's progress
//! is never gone by for that: some versions of etcd say it before the changes.

use super::Copying;
use super::pages::is_mark;
use super::servers::{ANSWER_BYTES_MAX, why};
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

/// How often the source is asked how far it is. etcd feeds a watch that lags every 100 ms.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const TELL_EVERY: Duration = Duration::from_secs(1);
/// A copy that needs longer for a revision is behind.
const BEHIND_AFTER: Duration = Duration::from_secs(3);
/// Of answers that have come already, and are written together.
const GATHERED_BYTES_MAX: usize = 1024 * 1024;

pub enum Followed {
    /// The copy was to end, and has everything up to this revision.
    ToTheEnd(i64),
    /// Why the watch cannot make the two equal any more.
    Lost(&'static str),
}

struct Follower<'a> {
    copying: &'a Copying<'a>,
    /// All changes up to this revision are written.
    written: i64,
    /// At least `written`: there were no more changes of our keys up to this one.
    reached: i64,
    /// The source's newest revision when it was last asked, until it is reached.
    wanted: Option<Wanted>,
    /// Whether it was in step, at which revision, and when that was told.
    told: Option<(bool, i64, Instant)>,
}

#[derive(Clone, Copy)]
struct Wanted {
    revision: i64,
    since: Instant,
    /// It was asked for after the copy was told to end.
    is_last: bool,
}

struct Watch {
    answers: Streaming<WatchResponse>,
    asks: mpsc::Sender<RequestUnion>,
    /// Of the source's servers, when it was opened.
    turn: usize,
    /// What the source said last of its progress, if no change came since.
    progress: Option<i64>,
}

/// What comes of a watch's answers.
enum Next {
    GoOn,
    Open(String),
    End(Followed),
}

pub async fn follow(
    copying: &Copying<'_>,
    target: &mut Target<'_>,
    revision: i64,
) -> Result<Followed, CommandError> {
    let mut follower = Follower {
        copying,
        written: revision,
        reached: revision,
        wanted: None,
        told: None,
    };
    let mut watch = follower.open().await?;
    let mut look_at = Instant::now();
    loop {
        let next = tokio::select! {
            answer = watch.answers.message() => follower.on_answers(answer, &mut watch, target).await?,
            () = sleep_until(look_at) => {
                let next = follower.look(&watch).await?;
                look_at = Instant::now() + LOOK_EVERY;
                next
            }
        };
        match next {
            Next::GoOn => {}
            Next::End(followed) => return Ok(followed),
            Next::Open(why) => {
                copying.source.servers.leave(watch.turn, &why).await;
                watch = follower.open().await?;
            }
        }
    }
}

impl Follower<'_> {
    async fn open(&self) -> Result<Watch, CommandError> {
        let source = &self.copying.source.servers;
        let create = &RequestUnion::CreateRequest(WatchCreateRequest {
            key: self.copying.span.from.clone(),
            range_end: self.copying.span.end.clone(),
            start_revision: self.written + 1,
            fragment: true,
            ..WatchCreateRequest::default()
        });
        let opened = source.ask(|connection| async move {
            let turn = source.turn();
            let (asks, mut asked) = mpsc::channel(1);
            let later = stream::poll_fn(move |context| asked.poll_recv(context));
            let requests = stream::iter([create.clone()]).chain(later);
            let requests = requests.map(|asked| WatchRequest {
                request_union: Some(asked),
            });
            let client = WatchClient::new(connection);
            let mut client = client.max_decoding_message_size(ANSWER_BYTES_MAX);
            let mut answers = client.watch(requests).await?.into_inner();
            check_created(answers.message().await?)?;
            Ok(Response::new(Watch {
                answers,
                asks,
                turn,
                progress: None,
            }))
        });
        let opened = opened.await;
        opened.map_err(|status| source.refused("a watch", &status))
    }

    /// Writes this answer's changes, and those of the answers that wait behind it.
    async fn on_answers(
        &mut self,
        first: Result<Option<WatchResponse>, Status>,
        watch: &mut Watch,
        target: &mut Target<'_>,
    ) -> Result<Next, CommandError> {
        let (mut changes, mut bytes, mut waiting) = (Changes::new(), 0, Some(first));
        let (mut written, mut reached) = (self.written, self.reached);
        let next = loop {
            let answer = match waiting {
                None => break Next::GoOn,
                Some(Err(status)) => break Next::Open(why(&status)),
                Some(Ok(None)) => break Next::Open("it ended the watch".to_string()),
                Some(Ok(Some(answer))) if answer.compact_revision > 0 => {
                    let why = "the source compacted changes that were not copied yet";
                    break Next::End(Followed::Lost(why));
                }
                Some(Ok(Some(answer))) if answer.canceled => {
                    break Next::Open(format!("it ended the watch: {:?}", answer.cancel_reason));
                }
                Some(Ok(Some(answer))) => answer,
            };
            bytes += answer.encoded_len();
            match answer.events.last().and_then(|event| event.kv.as_ref()) {
                Some(last) => {
                    watch.progress = None;
                    // The rest of a revision may be in the next fragment.
                    written = written.max(last.mod_revision - i64::from(answer.fragment));
                }
                // It is believed when it is said a second time, and no change came in between.
                None => {
                    let said = answer.header.map_or(0, |header| header.revision);
                    reached = reached.max(watch.progress.replace(said).unwrap_or(0));
                }
            }
            gather(answer, &mut changes);
            let has_room = bytes < GATHERED_BYTES_MAX;
            waiting = has_room
                .then(|| watch.answers.message().now_or_never())
                .flatten();
        };
        target.write(changes).await?;
        (self.written, self.reached) = (written, reached.max(written));
        Ok(next)
    }

    async fn look(&mut self, watch: &Watch) -> Result<Next, CommandError> {
        let Copying { source, leases, .. } = self.copying;
        let is_ending = self.copying.is_ending.load(Ordering::Relaxed);
        let newest = source.newest(&self.copying.span).await?;
        if newest < self.written {
            let why = "the source went back to an older revision";
            return Ok(Next::End(Followed::Lost(why)));
        }
        let wanted = self.wanted.filter(|wanted| wanted.is_last == is_ending);
        let wanted = wanted.unwrap_or(Wanted {
            revision: newest,
            since: Instant::now(),
            is_last: is_ending,
        });
        let is_reached = self.reached >= wanted.revision;
        if is_reached && wanted.is_last {
            // Whoever moves over now has each lease's whole time for it.
            leases.renew_all().await?;
        }
        if leases.take_lost() {
            let why = "a lease ended here by itself";
            return Ok(Next::End(Followed::Lost(why)));
        }
        if is_reached && wanted.is_last {
            return Ok(Next::End(Followed::ToTheEnd(self.reached)));
        }
        self.wanted = (!is_reached).then_some(wanted);
        if is_reached != (wanted.since.elapsed() >= BEHIND_AFTER) {
            self.tell(is_reached, newest);
        }
        if source.servers.turn() != watch.turn {
            return Ok(Next::Open("its server was left".to_string()));
        }
        if !is_reached {
            // Revisions that changed none of our keys are only told so. One question that waits is enough.
            let asked = RequestUnion::ProgressRequest(WatchProgressRequest {});
            let _ = watch.asks.try_send(asked);
        }
        Ok(Next::GoOn)
    }

    /// If it is news, and not more often than a person reads.
    fn tell(&mut self, is_in_step: bool, newest: i64) {
        let revision = self.reached;
        let is_due = self.told.is_none_or(|(was_in_step, told, at)| {
            (was_in_step, told) != (is_in_step, revision) && at.elapsed() >= TELL_EVERY
        });
        if !is_due {
            return;
        }
        self.told = Some((is_in_step, revision, Instant::now()));
        let facts = json!({ "revision": revision, "source_revision": newest.max(revision) });
        match is_in_step {
            true => self.copying.tell("in_step", facts, || {
                format!("in step at revision {revision}")
            }),
            false => self.copying.tell("behind", facts, || {
                format!("behind: at revision {revision} of {newest}")
            }),
        }
    }
}

/// etcd refuses a watch in its first answer, and has the code only in the text.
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

/// Of several changes of a key the last one counts.
fn gather(answer: WatchResponse, changes: &mut Changes) {
    for event in answer.events {
        let is_put = event.r#type() == EventType::Put;
        if let Some(changed) = event.kv.filter(|changed| !is_mark(&changed.key)) {
            changes.insert(changed.key.clone(), is_put.then_some(changed));
        }
    }
}
