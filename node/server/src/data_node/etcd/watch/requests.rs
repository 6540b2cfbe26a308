//! What a client asks on its stream: a watch, the end of one, and progress.

use super::follower;
use super::stream::{Step, WatchStream};
use super::watching::Watching;
use crate::data_node::etcd::ask::Unanswered;
use crate::data_node::etcd::head::Head;
use crate::data_node::etcd::permit::reading;
use crate::data_node::etcd::status::failed;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use understudy_proto::limits::KEY_BYTES_MAX;

/// Watches of one stream.
const WATCHES_MAX: usize = 10_000;
/// The id in answers that are for no watch, or for all.
const NO_WATCH: i64 = -1;
/// For the follower to reach the newest revision, before progress is told as far as it has come.
const PROGRESS_WAITS: Duration = Duration::from_secs(1);
const PROGRESS_LOOK: Duration = Duration::from_millis(2);

impl WatchStream {
    pub async fn on_request(&mut self, asked: WatchRequest) -> Step {
        match asked.request_union {
            Some(RequestUnion::CreateRequest(asked)) => self.on_create(asked).await,
            Some(RequestUnion::CancelRequest(asked)) => self.on_cancel(asked.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => self.on_progress().await,
            None => Ok(()),
        }
    }

    async fn on_create(&mut self, mut asked: WatchCreateRequest) -> Step {
        if asked.key.is_empty() {
            // The smallest key.
            asked.key = Bytes::from_static(&[0]);
        }
        let head = self.head().await?;
        match self
            .server
            .permit(&self.asker, head, reading(&asked.key, &asked.range_end))
            .await
        {
            Ok(()) => {}
            // Clients compare this, too.
            Err(Unanswered::Refused(why)) => {
                let why = format!(
                    "rpc error: code = {:?} desc = {}",
                    why.code(),
                    why.message()
                );
                return self.refuse(head, &why).await;
            }
            Err(unanswered) => return Err(unanswered.into()),
        }
        if let Some(why) = self.why_not(&asked) {
            return self.refuse(head, why).await;
        }
        let id = match asked.watch_id {
            0 => self.free_id(),
            id => id,
        };
        let mut watch = Watching::new(id, &asked);
        let Some(added) = self.seat.add(watch.keys.clone(), head.at) else {
            return self
                .refuse(
                    head,
                    "this node has as many watches as one may; ask another",
                )
                .await;
        };
        if added.is_first {
            follower::start(self.server.clone(), added.after);
        }
        // Whoever named no revision begins after the one in the header, also when he comes again.
        let newest = head.at.max(added.after);
        let next = newest.version.0 as i64 + 1;
        if watch.from <= 0 {
            watch.from = next;
        }
        let is_of_lost_history = watch.from > next && self.server.may_have_gone_back();
        let is_compacted = watch.from < head.compacted;
        self.serials.insert(id, added.serial);
        self.watches.insert(added.serial, watch);
        let created = WatchResponse {
            header: self.server.header(newest),
            created: true,
            ..self.answer(id)
        };
        self.send(created).await?;
        match () {
            () if is_of_lost_history => self.cancel(added.serial, next - 1).await,
            () if is_compacted => self.cancel(added.serial, head.compacted).await,
            () => self.tell_past(added.serial, added.after).await,
        }
    }

    /// In etcd's words, where it refuses the same.
    fn why_not(&self, asked: &WatchCreateRequest) -> Option<&'static str> {
        let has_end = !matches!(asked.range_end[..], [] | [0]);
        if has_end && asked.key >= asked.range_end {
            return Some("mvcc: watcher range is empty");
        }
        if asked.watch_id != 0 && self.serials.contains_key(&asked.watch_id) {
            return Some("mvcc: duplicate watch ID provided on the WatchStream");
        }
        if asked.key.len().max(asked.range_end.len()) > KEY_BYTES_MAX {
            return Some("no key has more than 4,096 bytes; watch a shorter one");
        }
        let is_full = self.watches.len() >= WATCHES_MAX;
        is_full.then_some("a stream has at most 10,000 watches; open another")
    }

    async fn refuse(&self, head: Head, why: &str) -> Step {
        let answer = WatchResponse {
            header: self.server.header(head.at),
            created: true,
            canceled: true,
            cancel_reason: why.to_string(),
            ..self.answer(NO_WATCH)
        };
        self.send(answer).await
    }

    fn free_id(&mut self) -> i64 {
        while self.serials.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    async fn on_cancel(&mut self, id: i64) -> Step {
        self.tell_news().await?;
        let Some(serial) = self.serials.get(&id).copied() else {
            return Ok(());
        };
        self.forget(serial);
        let answer = WatchResponse {
            canceled: true,
            ..self.answer(id)
        };
        self.send(answer).await
    }

    /// For all watches. Clients that keep a cache ask until they hear of the newest revision, so that is waited for.
    async fn on_progress(&mut self) -> Step {
        let newest = self.head().await?.at;
        let until = Instant::now() + PROGRESS_WAITS;
        loop {
            self.tell_news().await?;
            if self.watches.is_empty() {
                return Ok(());
            }
            if self.at >= newest || Instant::now() >= until {
                break;
            }
            sleep(PROGRESS_LOOK).await;
        }
        match self.watches.values().all(|watch| watch.has_begun(self.at)) {
            true => self.send(self.answer(NO_WATCH)).await,
            false => Ok(()),
        }
    }

    async fn head(&self) -> Result<Head, Status> {
        let head = self.server.head(&self.asker.who).await;
        head.map_err(|failure| failed(&failure))
    }
}
