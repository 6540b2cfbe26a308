//! Handles a client's requests on its watch stream: create, cancel and progress.

use super::follower;
use super::stream::{NO_WATCH, Step, WatchStream};
use super::watching::WatchState;
use crate::data_node::etcd::auth::permit::read_check;
use crate::data_node::etcd::head::Head;
use crate::data_node::etcd::shard::CommandError;
use bytes::Bytes;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use understudy_etcd::revision;
use understudy_proto::limits::KEY_BYTES_MAX;

/// The maximum number of watches per stream.
const WATCHES_MAX: usize = 10_000;

impl WatchStream {
    pub async fn on_request(&mut self, req: WatchRequest) -> Step {
        match req.request_union {
            Some(RequestUnion::CreateRequest(req)) => self.on_create(req).await,
            Some(RequestUnion::CancelRequest(req)) => self.on_cancel(req.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => self.on_progress_request().await,
            None => Ok(()),
        }
    }

    async fn on_create(&mut self, mut req: WatchCreateRequest) -> Step {
        if req.key.is_empty() {
            // The smallest key.
            req.key = Bytes::from_static(&[0]);
        }
        let head = self.head().await?;
        let (auth, check) = (&self.service.auth, read_check(&req.key, &req.range_end));
        match auth.check_permission(&self.caller, head, check).await {
            Ok(()) => {}
            // etcd clients compare this text, too.
            Err(CommandError::Refused(why)) => {
                let why = format!(
                    "rpc error: code = {:?} desc = {}",
                    why.code(),
                    why.message()
                );
                return self.refuse(head, &why).await;
            }
            Err(error) => return Err(error.into()),
        }
        if let Some(why) = self.refusal_reason(&req) {
            return self.refuse(head, why).await;
        }
        let id = match req.watch_id {
            0 => self.free_id(),
            id => id,
        };
        let mut watch = WatchState::new(id, &req, self.service.kv.message_bytes_max());
        let Some(added) = self.subscription.add(watch.keys.clone(), head.position) else {
            return self
                .refuse(
                    head,
                    "this node has its maximum number of watches; use another node",
                )
                .await;
        };
        if added.is_first {
            follower::start(self.service.clone(), added.after);
        }
        // A watch without a start revision begins after the revision in the header, where the client also resumes after
        // a reconnect.
        let newest = head.position.max(added.after);
        let next = revision::of(newest) + 1;
        if watch.next <= 0 {
            watch.next = next;
        }
        // After a rollback, a start revision in the future is one that the client saw before it was lost.
        let is_rolled_back = watch.next > next && self.service.shard.may_have_rolled_back();
        let compacted = Head {
            position: newest,
            ..head
        }
        .compacted_after(watch.next);
        if watch.next <= revision::of(added.after) {
            self.behind.insert(watch.next, added.serial);
        }
        (self.history, self.newest_created) = (added.history, newest);
        self.serials.insert(id, added.serial);
        self.watches.insert(added.serial, watch);
        let created = WatchResponse {
            header: self.service.shard.header(newest),
            created: true,
            ..self.empty_response(id)
        };
        self.outbox.send(created).await?;
        match is_rolled_back.then_some(next - 1).or(compacted) {
            Some(first) => self.cancel(added.serial, first).await,
            None => Ok(()),
        }
    }

    /// Returns the reason to refuse the watch, in etcd's words if etcd refuses it too.
    fn refusal_reason(&self, req: &WatchCreateRequest) -> Option<&'static str> {
        let has_end = !matches!(req.range_end[..], [] | [0]);
        if has_end && req.key >= req.range_end {
            return Some("mvcc: watcher range is empty");
        }
        if req.watch_id != 0 && self.serials.contains_key(&req.watch_id) {
            return Some("mvcc: duplicate watch ID provided on the WatchStream");
        }
        if req.key.len().max(req.range_end.len()) > KEY_BYTES_MAX {
            return Some("no key has more than 4,096 bytes; watch a shorter one");
        }
        let is_full = self.watches.len() >= WATCHES_MAX;
        is_full.then_some("a stream has at most 10,000 watches; open another")
    }

    async fn refuse(&self, head: Head, why: &str) -> Step {
        let response = WatchResponse {
            header: self.service.shard.header(head.position),
            created: true,
            canceled: true,
            cancel_reason: why.to_string(),
            ..self.empty_response(NO_WATCH)
        };
        self.outbox.send(response).await
    }

    fn free_id(&mut self) -> i64 {
        while self.serials.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    async fn on_cancel(&mut self, id: i64) -> Step {
        self.send_pending().await?;
        let Some(serial) = self.serials.get(&id).copied() else {
            return Ok(());
        };
        self.remove_watch(serial);
        let response = WatchResponse {
            canceled: true,
            ..self.empty_response(id)
        };
        self.outbox.send(response).await
    }
}
