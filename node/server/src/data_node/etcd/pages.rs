//! Ranges that are too large to be read at one moment, or of an older revision.
//!
//! The objects are read in pages, each as it is by then; what the log says came after the wanted revision is taken back. Clients that list
//! much ask for a part at a time, all at the revision of the first one. So what was taken back for a revision is kept (`past`), and how
//! many keys are left for the next part: each part costs what it has, and not the whole range.

use super::head::Head;
use super::object::side_of;
use super::past::{Past, Rest};
use super::status::{failed, status};
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use tonic::Status;
use understudy_etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd::{Keys, Side, refusal, select};
use understudy_ports::access::Who;
use understudy_proto::failure::Failure;
use understudy_proto::v1;
use understudy_proto::v1::follow_request::View;

/// Keys and values of a range that is read at once; beyond it the caller has to ask for a smaller range, or with a limit.
const RANGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Objects that are read beside those of a limit, at first: as many may have come since the wanted revision. Beside a small limit
/// they are fewer, so that the largest values can be read with one.
const BESIDE: usize = 100;

/// The first objects of a range, each as it was at some moment since the reading began.
struct Read {
    found: BTreeMap<Bytes, Side>,
    /// `None`: these are all. Else only keys before this one were read.
    end: Option<Bytes>,
}

fn too_much() -> Status {
    let why = "the range has more than 64 MiB; ask for less of it at once, or with a limit";
    Status::resource_exhausted(why)
}

/// Whether the first keys of the range are the answer, so that the others need not be read.
fn first_keys(asked: &RangeRequest) -> Option<usize> {
    let has_bounds = asked.min_mod_revision != 0
        || asked.max_mod_revision != 0
        || asked.min_create_revision != 0
        || asked.max_create_revision != 0;
    let in_order = match asked.sort_order() {
        SortOrder::None => true,
        SortOrder::Ascend => asked.sort_target() == SortTarget::Key,
        SortOrder::Descend => false,
    };
    let limit = usize::try_from(asked.limit).ok()?;
    (limit > 0 && in_order && !has_bounds).then_some(limit)
}

impl EtcdServer {
    /// The range as it was at a revision, by default the newest one.
    pub(super) async fn read_pages(
        &self,
        who: &Who,
        asked: &RangeRequest,
        head: Head,
    ) -> Result<RangeResponse, Status> {
        let newest = head.at;
        let revision = match asked.revision {
            revision if revision > newest.version.0 as i64 => {
                return Err(status(refusal::FUTURE_REVISION));
            }
            revision if revision > 0 => revision,
            _ => newest.version.0 as i64,
        };
        if revision < head.compacted {
            return Err(status(refusal::COMPACTED));
        }
        let keys = Keys::new(&asked.key, &asked.range_end);
        self.pasts.forget();
        let past = self.pasts.at(newest.epoch, revision);
        let mut past = past.lock().await;
        let answer = match first_keys(asked) {
            _ if asked.count_only => RangeResponse {
                count: self.count(who, &keys, &mut past).await? as i64,
                ..RangeResponse::default()
            },
            Some(limit) => self.read_first(who, asked, &keys, limit, &mut past).await?,
            None => {
                let read = self.scan_first(who, &keys, usize::MAX).await?;
                self.take_back(who, &mut past).await?;
                select(past.entries(read.found, &keys, None), asked)
            }
        };
        Ok(RangeResponse {
            header: self.header(newest),
            ..answer
        })
    }

    /// No more than the answer needs, and how many keys there are.
    async fn read_first(
        &self,
        who: &Who,
        asked: &RangeRequest,
        keys: &Keys,
        limit: usize,
        past: &mut Past,
    ) -> Result<RangeResponse, Status> {
        let mut objects = limit.saturating_add(BESIDE.min(limit));
        let found = loop {
            let read = self.scan_first(who, keys, objects).await?;
            self.take_back(who, past).await?;
            let is_whole = read.end.is_none();
            let entries = past.entries(read.found, keys, read.end.as_ref());
            if is_whole || entries.len() > limit {
                break entries;
            }
            objects = objects.saturating_mul(2);
        };
        let count = self.count(who, keys, past).await?;
        let mut answer = select(found, asked);
        answer.count = count as i64;
        if let (Some(last), true) = (answer.kvs.last(), answer.more) {
            let told = answer.kvs.len();
            past.leave(Rest::after(&last.key, keys, count.saturating_sub(told)));
        }
        Ok(answer)
    }

    /// How many keys there were. One that a native client uses in a way that etcd's clients cannot is counted, too.
    async fn count(&self, who: &Who, keys: &Keys, past: &mut Past) -> Result<usize, Status> {
        if let Some(count) = past.rest(keys) {
            return Ok(count);
        }
        let mut found = BTreeSet::new();
        let mut bytes = 0;
        let mut page = Some(asked_for(keys, true));
        while let Some(asked) = page {
            let told = self.scan_page(who, &asked).await?;
            for object in told.objects {
                bytes += object.key.len();
                found.insert(object.key);
            }
            if bytes > RANGE_BYTES_MAX {
                return Err(too_much());
            }
            page = next_page(asked, told.page_token);
        }
        self.take_back(who, past).await?;
        Ok(past.count(found, keys))
    }

    /// All objects of the range, each as it was at some moment since this began.
    pub(super) async fn scan(
        &self,
        who: &Who,
        keys: &Keys,
    ) -> Result<BTreeMap<Bytes, Side>, Status> {
        Ok(self.scan_first(who, keys, usize::MAX).await?.found)
    }

    /// At least so many of the range, or all.
    async fn scan_first(&self, who: &Who, keys: &Keys, objects: usize) -> Result<Read, Status> {
        let (mut found, mut bytes) = (BTreeMap::new(), 0);
        let mut page = Some(asked_for(keys, false));
        while let Some(mut asked) = page {
            let left = objects.saturating_sub(found.len());
            asked.limit = left.clamp(1, 10_000) as u32;
            let told = self.scan_page(who, &asked).await?;
            let last = told.objects.last().map(|object| object.key.clone());
            for object in told.objects {
                let Some(side) = side_of(&object) else {
                    continue;
                };
                bytes += object.key.len() + side.value.len();
                found.insert(object.key, side);
            }
            if bytes > RANGE_BYTES_MAX {
                return Err(too_much());
            }
            page = next_page(asked, told.page_token);
            if let (true, Some(last), Some(_)) = (found.len() >= objects, last, &page) {
                let end = Some([&last[..], &[0]].concat().into());
                return Ok(Read { found, end });
            }
        }
        Ok(Read { found, end: None })
    }

    /// Reads what the log has by now.
    async fn take_back(&self, who: &Who, past: &mut Past) -> Result<(), Status> {
        let told = |status: Status| match Failure::from_status(&status) {
            Some(failure) => failed(&failure),
            None => status,
        };
        let asked = v1::FollowRequest {
            from_version: past.unread(),
            view: View::Changes.into(),
            ..v1::FollowRequest::default()
        };
        let log = self.follow(who, asked).await;
        let mut log = log.map_err(told)?;
        while let Some(message) = log.next().await {
            let records = message.map_err(told)?.records;
            records.iter().for_each(|record| past.take_back(record));
            if past.bytes() > RANGE_BYTES_MAX {
                let why = "more than 64 MiB changed since that revision; ask for a newer one";
                return Err(Status::resource_exhausted(why));
            }
        }
        Ok(())
    }

    async fn scan_page(
        &self,
        who: &Who,
        asked: &v1::ScanRequest,
    ) -> Result<v1::ScanResponse, Status> {
        let page = self.retried(|| self.objects.scan_for(who, asked.clone()));
        page.await.map_err(|failure| failed(&failure))
    }
}

/// The first page. `None`, further on: there is no other.
fn asked_for(keys: &Keys, keys_only: bool) -> v1::ScanRequest {
    let (start, end) = keys.bounds();
    v1::ScanRequest {
        namespace: NAMESPACE.to_string(),
        start,
        end,
        limit: 10_000,
        keys_only,
        ..v1::ScanRequest::default()
    }
}

fn next_page(asked: v1::ScanRequest, page_token: Bytes) -> Option<v1::ScanRequest> {
    (!page_token.is_empty()).then_some(v1::ScanRequest {
        page_token,
        ..asked
    })
}
