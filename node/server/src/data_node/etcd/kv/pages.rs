//! Reads ranges that are too large for the primary to read in one step, or that are at an older revision. The index
//! selects the keys, and only the values of the response are read.

use super::{KvService, index::Pieces};
use crate::data_node::etcd::status::{failed, status};
use crate::data_node::etcd::{NAMESPACE, head::Head};
use bytes::Bytes;
use std::collections::BTreeMap;
use tonic::Status;
use understudy_etcd::index::{Hit, Selection, View};
use understudy_etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd::{Entry, Keys, ObjectState, has_filter, refusal, select, to_shard_key};
use understudy_proto::v1::ReadLevel::Primary;
use understudy_proto::{LogPosition, v1};
use understudy_runtime::access::Principal;
use understudy_runtime::memory::pool::{Borrower, Use};

/// Smaller responses do not wait for room in the pool.
const SMALL_BYTES: usize = 256 * 1024;

/// The keys of a response.
pub struct Page<T = (Bytes, Entry)> {
    pub entries: Vec<T>,
    more: bool,
    count: usize,
}

impl KvService {
    /// Reads the range at the requested revision, by default the newest.
    pub async fn read_pages(
        &self,
        identity: &Principal,
        req: &RangeRequest,
        head: Head,
    ) -> Result<RangeResponse, Status> {
        // All callers share the index, which the node loads under its own identity.
        let whole_namespace = v1::ScanRequest {
            namespace: NAMESPACE.to_string(),
            ..v1::ScanRequest::default()
        };
        identity.check(&whole_namespace).map_err(failed)?;
        // This read may run on a data thread, which must not load the index.
        if req.revision <= 0 && req.range_end.is_empty() {
            let key = to_shard_key(&req.key);
            let read = self.shard.read(identity, &key, Primary).await;
            return self.key_response(key, &read.map_err(failed)?, req);
        }
        let revision = match req.revision {
            revision if revision > head.revision() => return Err(status(refusal::FUTURE_REVISION)),
            revision if revision > 0 => revision,
            _ => head.revision(),
        };
        if head.compacted_after(revision).is_some() {
            return Err(status(refusal::COMPACTED));
        }
        // A restore may have skipped the revision, at which an unchanged key then had another value. Such a revision
        // is before the start of the log.
        if revision < head.revision() && self.shard.may_have_rolled_back() {
            let next = revision + 1;
            let kept = self.shard.read_records(next, next, head.position, 1).await;
            kept.map_err(failed)?;
        }
        let mut response = match self.read_unchanged_key(identity, req, revision).await? {
            Some(response) => response,
            None => {
                self.read_view(&identity.memory(), req, &View::at(revision), head.position)
                    .await?
            }
        };
        response.header = self.header(head.position);
        Ok(response)
    }

    /// Serves a request for one key without the index, if the key has not changed since the revision.
    async fn read_unchanged_key(
        &self,
        identity: &Principal,
        req: &RangeRequest,
        revision: i64,
    ) -> Result<Option<RangeResponse>, Status> {
        let Keys::One(key) = Keys::new(&req.key, &req.range_end) else {
            return Ok(None);
        };
        let read = self.shard.read(identity, &key, Primary).await;
        let entry = read.map_err(failed)?.entry()?;
        let entry = entry.filter(|entry| entry.modified <= revision);
        Ok(entry.map(|entry| select(vec![(key, entry)], req)))
    }

    /// Returns the response without a header. The view must not be newer than `committed`.
    pub(super) async fn read_view(
        &self,
        memory: &Borrower,
        req: &RangeRequest,
        view: &View,
        committed: LogPosition,
    ) -> Result<RangeResponse, Status> {
        let keys = Keys::new(&req.key, &req.range_end);
        if req.sort_target() == SortTarget::Value && !req.count_only {
            return self
                .read_sorted_by_value(memory, &keys, req, view, committed)
                .await;
        }
        let page = self.read_page(memory, &keys, req, view, committed).await?;
        let entries = page.entries.into_iter();
        Ok(RangeResponse {
            header: None,
            kvs: entries.map(|(key, it)| it.into_key_value(&key)).collect(),
            more: page.more,
            count: page.count as i64,
        })
    }

    /// Reads the values page by page, and keeps only those that can be in the response.
    async fn read_sorted_by_value(
        &self,
        memory: &Borrower,
        keys: &Keys,
        req: &RangeRequest,
        view: &View,
        committed: LogPosition,
    ) -> Result<RangeResponse, Status> {
        let (all, mut pieces) = (
            RangeRequest::default(),
            Pieces::of(keys, view.revision, committed),
        );
        let (mut count, mut hits, mut kept) = (0, Vec::new().into_iter(), Vec::new());
        let page_bytes = self.index.page_bytes();
        let _loan = memory.borrow(Use::Response, page_bytes).await;
        while hits.len() > 0 || !pieces.is_done() {
            if hits.len() == 0 {
                let piece = self.read_piece(&mut pieces, |index, piece| {
                    index.keys.select(piece, view, &all).0
                });
                hits = piece.await?.into_iter();
                count += hits.len() as i64;
            }
            let (mut page, mut bytes) = (Vec::new(), 0);
            while bytes < page_bytes
                && let Some(hit) = hits.next()
            {
                bytes += size_in_response(&hit, &all);
                page.push(hit);
            }
            kept.extend(self.fetch_values(page, view, pieces.committed).await?);
            kept = understudy_etcd::candidates(kept, req);
            self.index.check_response_size(
                kept.iter()
                    .map(|(key, it)| key.len() + it.value.len())
                    .sum(),
            )?;
        }
        Ok(RangeResponse {
            count,
            ..select(kept, req)
        })
    }

    /// Reads `keys` with the limit, order and filters of `req`, which must not sort by value.
    pub(super) async fn read_page(
        &self,
        memory: &Borrower,
        keys: &Keys,
        req: &RangeRequest,
        view: &View,
        committed: LogPosition,
    ) -> Result<Page, Status> {
        let mut pieces = Pieces::of(keys, view.revision, committed);
        let selected = self.select_page(&mut pieces, keys, req, view).await?;
        let hits = selected.entries;
        let bytes = hits.iter().map(|hit| size_in_response(hit, req)).sum();
        self.index.check_response_size(bytes)?;
        let _reserved = match bytes > SMALL_BYTES {
            true => Some(memory.borrow(Use::Response, 2 * bytes).await),
            false => None,
        };
        let without_value = |hit: Hit| (hit.key, hit.summary.with_value(Bytes::new()));
        let entries = match req.keys_only || hits.is_empty() {
            true => hits.into_iter().map(without_value).collect(),
            false => self.fetch_values(hits, view, pieces.committed).await?,
        };
        Ok(Page {
            entries,
            more: selected.more,
            count: selected.count,
        })
    }

    /// Selects the keys of the response, without reading their values.
    async fn select_page(
        &self,
        pieces: &mut Pieces,
        keys: &Keys,
        req: &RangeRequest,
        view: &View,
    ) -> Result<Page<Hit>, Status> {
        // Only a client that pages in key order can continue after a short page. It cannot read the state in the middle of
        // a transaction again.
        let is_paged =
            req.limit > 0 && req.sort_target() == SortTarget::Key && view.writes.is_empty();
        let is_list = is_paged && req.sort_order() != SortOrder::Descend;
        let (mut selection, page_bytes) = (Selection::new(req), self.index.page_bytes());
        let (mut counted, mut known, mut is_complete) = (0, None, false);
        let (mut remainders, mut checked) = (None, 0);
        while !(pieces.is_done() || is_complete && known.is_some()) {
            let reading = self.read_piece(pieces, |index, piece| {
                if remainders.replace(index.remainders.clone()).is_none() && is_paged {
                    known = index.remainders.take(keys, view.revision);
                }
                counted += known.map_or_else(|| index.keys.count(piece, view), |_| 0);
                if !is_complete {
                    selection.add(&index.keys, piece, view);
                }
            });
            reading.await?;
            let hits = &selection.hits;
            is_complete = is_list
                && (hits.len() as i64 > req.limit || first_beyond(hits, req, page_bytes).is_some());
            // An oversized read ends early. Checking at each doubling keeps the time linear.
            if !is_complete && hits.len() > 2 * checked {
                checked = hits.len();
                self.index
                    .check_response_size(hits.iter().map(|hit| hit.key.len()).sum())?;
            }
        }
        let ((mut hits, mut more), count) = (selection.finish(req), known.unwrap_or(counted));
        if is_paged && let Some(length) = first_beyond(&hits, req, page_bytes) {
            hits.truncate(length);
            more = true;
        }
        if more
            && is_list
            && !has_filter(req)
            && let Some((last, remainders)) = hits.last().zip(remainders)
        {
            remainders.keep(
                keys,
                &last.key,
                view.revision,
                count.saturating_sub(hits.len()),
            );
        }
        Ok(Page {
            entries: hits,
            more,
            count,
        })
    }

    /// Returns all objects of the range. The scan is not atomic, and ignores tombstones.
    pub async fn scan(
        &self,
        identity: &Principal,
        keys: &Keys,
    ) -> Result<BTreeMap<Bytes, ObjectState>, Status> {
        let (mut from, to) = keys.bounds();
        let (mut objects, mut bytes) = (BTreeMap::new(), 0);
        while from < to {
            let page = self.shard.scan_page(identity, &from, &to).await;
            let (found, end) = page.map_err(failed)?;
            let sizes = found.iter().map(|(key, it)| key.len() + it.value.len());
            bytes += sizes.sum::<usize>();
            self.index.check_response_size(bytes)?;
            objects.extend(found);
            from = end;
        }
        Ok(objects)
    }
}

fn size_in_response(hit: &Hit, req: &RangeRequest) -> usize {
    hit.key.len()
        + if req.keys_only {
            0
        } else {
            hit.summary.value_bytes
        }
}

/// Returns the index of the first key that does not fit into a page.
fn first_beyond(hits: &[Hit], req: &RangeRequest, page_bytes: usize) -> Option<usize> {
    let mut bytes = 0;
    hits.iter().position(|hit| {
        bytes += size_in_response(hit, req);
        bytes > page_bytes
    })
}
