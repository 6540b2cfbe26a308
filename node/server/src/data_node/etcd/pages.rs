//! Reads ranges that are too large for one atomic read, or that are at an older revision.
//!
//! The objects are scanned in pages, and each page shows the state at the time of its scan. The changes after the
//! requested revision are then undone, using the old values in the log.
//!
//! Clients list a large range in parts, all at the revision of the first part. The old values for that revision are
//! therefore cached in a `Past`, together with the number of keys that remain. Each part then costs only its own size,
//! and not that of the whole range.

use super::head::Head;
use super::object::side_of;
use super::past::{Past, Remainder};
use super::status::{failed, status};
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use tonic::Status;
use understudy_etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd::{Keys, ObjectState, refusal, select};
use understudy_proto::failure::Failure;
use understudy_proto::v1;
use understudy_proto::v1::follow_request::View;
use understudy_runtime::access::Principal;

/// The maximum size of the keys and values of one range. Beyond it the caller has to request a smaller range or set a
/// limit.
const RANGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The number of extra objects in the first scan for a limited range, to allow for objects that were created after the
/// requested revision. A small limit gets fewer, so that the largest values can still be read.
const EXTRA_OBJECTS: usize = 100;

/// The first objects of a range, each as it was at some moment during the scan.
struct Scanned {
    objects: BTreeMap<Bytes, ObjectState>,
    /// `None` if the scan covered the whole range. Otherwise it covered only the keys before this one.
    end: Option<Bytes>,
}

fn range_too_large() -> Status {
    let why = "the range has more than 64 MiB; ask for less of it at once, or with a limit";
    Status::resource_exhausted(why)
}

/// Returns the limit if the response consists of the range's first keys, so that the other objects need not be read.
fn leading_keys_limit(req: &RangeRequest) -> Option<usize> {
    let has_bounds = req.min_mod_revision != 0
        || req.max_mod_revision != 0
        || req.min_create_revision != 0
        || req.max_create_revision != 0;
    let in_order = match req.sort_order() {
        SortOrder::None => true,
        SortOrder::Ascend => req.sort_target() == SortTarget::Key,
        SortOrder::Descend => false,
    };
    let limit = usize::try_from(req.limit).ok()?;
    (limit > 0 && in_order && !has_bounds).then_some(limit)
}

impl EtcdServer {
    /// Reads the range at the requested revision, by default the newest.
    pub(super) async fn read_pages(
        &self,
        identity: &Principal,
        req: &RangeRequest,
        head: Head,
    ) -> Result<RangeResponse, Status> {
        let newest = head.position;
        let revision = match req.revision {
            revision if revision > newest.version.0 as i64 => {
                return Err(status(refusal::FUTURE_REVISION));
            }
            revision if revision > 0 => revision,
            _ => newest.version.0 as i64,
        };
        if revision < head.compacted {
            return Err(status(refusal::COMPACTED));
        }
        let keys = Keys::new(&req.key, &req.range_end);
        self.past_cache.evict();
        let past = self.past_cache.get_or_create(newest.epoch, revision);
        let mut past = past.lock().await;
        let answer = match leading_keys_limit(req) {
            _ if req.count_only => RangeResponse {
                count: self.count(identity, &keys, &mut past).await? as i64,
                ..RangeResponse::default()
            },
            Some(limit) => {
                self.read_first(identity, req, &keys, limit, &mut past)
                    .await?
            }
            None => {
                let scanned = self.scan_first(identity, &keys, usize::MAX).await?;
                self.undo_log(identity, &mut past).await?;
                select(past.entries(scanned.objects, &keys, None), req)
            }
        };
        Ok(RangeResponse {
            header: self.header(newest),
            ..answer
        })
    }

    /// Reads only as many objects as the limit needs, and counts the range's keys.
    async fn read_first(
        &self,
        identity: &Principal,
        req: &RangeRequest,
        keys: &Keys,
        limit: usize,
        past: &mut Past,
    ) -> Result<RangeResponse, Status> {
        let mut scan_limit = limit.saturating_add(EXTRA_OBJECTS.min(limit));
        let entries = loop {
            let scanned = self.scan_first(identity, keys, scan_limit).await?;
            self.undo_log(identity, past).await?;
            let is_complete = scanned.end.is_none();
            let entries = past.entries(scanned.objects, keys, scanned.end.as_ref());
            if is_complete || entries.len() > limit {
                break entries;
            }
            scan_limit = scan_limit.saturating_mul(2);
        };
        let count = self.count(identity, keys, past).await?;
        let mut answer = select(entries, req);
        answer.count = count as i64;
        if let (Some(last), true) = (answer.kvs.last(), answer.more) {
            let returned = answer.kvs.len();
            past.remember(Remainder::after(
                &last.key,
                keys,
                count.saturating_sub(returned),
            ));
        }
        Ok(answer)
    }

    /// Counts the range's keys at the revision. This includes keys that a native client uses in a way that etcd clients
    /// cannot read.
    async fn count(
        &self,
        identity: &Principal,
        keys: &Keys,
        past: &mut Past,
    ) -> Result<usize, Status> {
        if let Some(count) = past.remaining_count(keys) {
            return Ok(count);
        }
        let mut seen_keys = BTreeSet::new();
        let mut bytes = 0;
        let mut page = Some(first_page(keys, true));
        while let Some(req) = page {
            let response = self.scan_page(identity, &req).await?;
            for object in response.objects {
                bytes += object.key.len();
                seen_keys.insert(object.key);
            }
            if bytes > RANGE_BYTES_MAX {
                return Err(range_too_large());
            }
            page = next_page(req, response.page_token);
        }
        self.undo_log(identity, past).await?;
        Ok(past.count(seen_keys, keys))
    }

    /// Scans all objects of the range, each as it was at some moment during the scan.
    pub(super) async fn scan(
        &self,
        identity: &Principal,
        keys: &Keys,
    ) -> Result<BTreeMap<Bytes, ObjectState>, Status> {
        Ok(self.scan_first(identity, keys, usize::MAX).await?.objects)
    }

    /// Scans at least `min_count` objects of the range, or all if there are fewer.
    async fn scan_first(
        &self,
        identity: &Principal,
        keys: &Keys,
        min_count: usize,
    ) -> Result<Scanned, Status> {
        let (mut objects, mut bytes) = (BTreeMap::new(), 0);
        let mut page = Some(first_page(keys, false));
        while let Some(mut req) = page {
            let left = min_count.saturating_sub(objects.len());
            req.limit = left.clamp(1, 10_000) as u32;
            let response = self.scan_page(identity, &req).await?;
            let last = response.objects.last().map(|object| object.key.clone());
            for object in response.objects {
                let Some(side) = side_of(&object) else {
                    continue;
                };
                bytes += object.key.len() + side.value.len();
                objects.insert(object.key, side);
            }
            if bytes > RANGE_BYTES_MAX {
                return Err(range_too_large());
            }
            page = next_page(req, response.page_token);
            if let (true, Some(last), Some(_)) = (objects.len() >= min_count, last, &page) {
                let end = Some([&last[..], &[0]].concat().into());
                return Ok(Scanned { objects, end });
            }
        }
        Ok(Scanned { objects, end: None })
    }

    /// Reads the log up to its current end, and records in `past` how to undo each change.
    async fn undo_log(&self, identity: &Principal, past: &mut Past) -> Result<(), Status> {
        let to_etcd_status = |status: Status| match Failure::from_status(&status) {
            Some(failure) => failed(&failure),
            None => status,
        };
        let req = v1::FollowRequest {
            from_version: past.next_revision(),
            view: View::Changes.into(),
            ..v1::FollowRequest::default()
        };
        let log = self.follow(identity, req).await;
        let mut log = log.map_err(to_etcd_status)?;
        while let Some(message) = log.next().await {
            let records = message.map_err(to_etcd_status)?.records;
            records.iter().for_each(|record| past.record_undo(record));
            if past.bytes() > RANGE_BYTES_MAX {
                let why = "more than 64 MiB changed since that revision; ask for a newer one";
                return Err(Status::resource_exhausted(why));
            }
        }
        Ok(())
    }

    async fn scan_page(
        &self,
        identity: &Principal,
        req: &v1::ScanRequest,
    ) -> Result<v1::ScanResponse, Status> {
        let page = self.retry_read(|| self.objects.scan_for(identity, req.clone()));
        page.await.map_err(|failure| failed(&failure))
    }
}

/// Builds the request for the range's first page.
fn first_page(keys: &Keys, keys_only: bool) -> v1::ScanRequest {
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

fn next_page(req: v1::ScanRequest, page_token: Bytes) -> Option<v1::ScanRequest> {
    (!page_token.is_empty()).then_some(v1::ScanRequest { page_token, ..req })
}
