//! Reads the keys of a range page by page. The marker keys of copies (see `target`) are skipped, because they are not
//! data of either side.

use super::servers::Servers;
use bytes::Bytes;
use tonic::{Code, Status};
use understudy_etcd::messages::etcdserverpb::RangeRequest;
use understudy_etcd::messages::mvccpb::KeyValue;
use understudy_etcd::refusal;

/// The start of a copy's marker key. The copied prefix follows.
pub const MARKER: &str = "understudy-etcd-copy/";
/// Pages are large because etcd counts the entire rest of the range for each page.
const PAGE_KEYS: i64 = 1_000;
/// The first page fits into a response even if all its values have 1.5 MiB.
const FIRST_PAGE_KEYS: i64 = 32;
/// The intended size of later pages. etcd builds a whole response in memory, also one that is then refused.
const PAGE_BYTES: usize = 16 * 1024 * 1024;

/// A half-open key range, as in etcd's requests. An `end` of one zero byte means no upper bound.
#[derive(Clone, Debug)]
pub struct Span {
    pub from: Bytes,
    pub end: Bytes,
}

impl Span {
    pub fn of_prefix(prefix: &str) -> Span {
        let Some((last, first)) = prefix.as_bytes().split_last() else {
            let zero = Bytes::from_static(&[0]);
            return Span {
                from: zero.clone(),
                end: zero,
            };
        };
        Span {
            from: prefix.to_string().into(),
            // UTF-8 never contains the byte 0xff, so this cannot overflow.
            end: [first, &[last + 1]].concat().into(),
        }
    }
}

pub fn is_marker(key: &[u8]) -> bool {
    key.starts_with(MARKER.as_bytes())
}

pub fn is_compacted(status: &Status) -> bool {
    status.message() == refusal::COMPACTED.text
}

pub struct Pages<'a> {
    servers: &'a Servers,
    /// The request for the next page, or `None` after the last page.
    request: Option<RangeRequest>,
}

pub struct Page {
    pub kvs: Vec<KeyValue>,
    /// The range that this page covers completely. The spans of all pages add up to the entire range.
    pub span: Span,
    /// The number of keys in later pages.
    pub remaining: u64,
}

impl Pages<'_> {
    /// With revision 0, each page is read at the latest revision.
    pub fn new<'a>(servers: &'a Servers, span: &Span, revision: i64) -> Pages<'a> {
        let request = RangeRequest {
            key: span.from.clone(),
            range_end: span.end.clone(),
            limit: FIRST_PAGE_KEYS,
            revision,
            ..RangeRequest::default()
        };
        Pages {
            servers,
            request: Some(request),
        }
    }

    pub fn without_values(mut self) -> Self {
        self.request.iter_mut().for_each(|it| it.keys_only = true);
        self
    }

    pub async fn next(&mut self) -> Result<Option<Page>, Status> {
        let Some(mut request) = self.request.take() else {
            return Ok(None);
        };
        let mut response = loop {
            match self.servers.range(request.clone()).await {
                Err(status) if is_too_large(&status) && request.limit > 1 => {
                    request.limit = (request.limit / 4).max(1)
                }
                response => break response?,
            }
        };
        if response.more && response.kvs.is_empty() {
            // Taking this page for the last one would delete the rest of the range from the target.
            return Err(Status::internal(
                "a page has no keys, although more keys follow",
            ));
        }
        let mut span = Span {
            from: request.key.clone(),
            end: request.range_end.clone(),
        };
        if let (true, Some(last)) = (response.more, response.kvs.last()) {
            span.end = [&last.key[..], &[0]].concat().into();
            self.request = Some(RangeRequest {
                key: span.end.clone(),
                limit: next_limit(&response.kvs),
                ..request
            });
        }
        let left = (response.count.max(0) as u64).saturating_sub(response.kvs.len() as u64);
        response.kvs.retain(|kv| !is_marker(&kv.key));
        Ok(Some(Page {
            kvs: response.kvs,
            span,
            remaining: left,
        }))
    }
}

/// Chooses the limit of the next page from the sizes in the last one, because large values tend to be adjacent.
fn next_limit(page: &[KeyValue]) -> i64 {
    let bytes: usize = page.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
    ((PAGE_BYTES * page.len() / bytes.max(1)) as i64).clamp(1, PAGE_KEYS)
}

/// Returns whether the server or tonic rejected a response as too large.
fn is_too_large(status: &Status) -> bool {
    match status.code() {
        Code::ResourceExhausted => true,
        Code::OutOfRange => status.message().contains("too large"),
        _ => false,
    }
}
