//! The keys of a range, a page at a time. The keys that mark copies are left out: they belong to neither end.

use super::servers::Servers;
use bytes::Bytes;
use tonic::{Code, Status};
use understudy_etcd::messages::etcdserverpb::RangeRequest;
use understudy_etcd::messages::mvccpb::KeyValue;
use understudy_etcd::refusal;

/// Before the prefix, in the key that marks a copy.
pub const MARK: &str = "understudy-etcd-copy/";
/// etcd counts the whole rest of the range for each page, so they are not small.
const PAGE_KEYS: i64 = 1_000;

/// Keys from the first one on and before the second, as etcd's requests say it: an end of one zero byte is none.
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
            // No text has the greatest byte.
            end: [first, &[last + 1]].concat().into(),
        }
    }
}

pub fn is_mark(key: &[u8]) -> bool {
    key.starts_with(MARK.as_bytes())
}

pub fn is_compacted(status: &Status) -> bool {
    status.message() == refusal::COMPACTED.text
}

pub struct Pages<'a> {
    servers: &'a Servers,
    /// For the next page; `None`: there is none.
    asked: Option<RangeRequest>,
}

pub struct Page {
    pub found: Vec<KeyValue>,
    /// In which there are no others. Those of all pages together are the whole range.
    pub span: Span,
    /// Keys that later pages have.
    pub left: u64,
}

impl Pages<'_> {
    /// Revision 0: each page as it is when it is read.
    pub fn new<'a>(servers: &'a Servers, span: &Span, revision: i64) -> Pages<'a> {
        let asked = RangeRequest {
            key: span.from.clone(),
            range_end: span.end.clone(),
            limit: PAGE_KEYS,
            revision,
            ..RangeRequest::default()
        };
        Pages {
            servers,
            asked: Some(asked),
        }
    }

    pub fn without_values(mut self) -> Self {
        self.asked.iter_mut().for_each(|it| it.keys_only = true);
        self
    }

    pub async fn next(&mut self) -> Result<Option<Page>, Status> {
        let Some(mut asked) = self.asked.take() else {
            return Ok(None);
        };
        let mut answer = loop {
            match self.servers.range(asked.clone()).await {
                Err(status) if is_too_large(&status) && asked.limit > 1 => asked.limit /= 2,
                answer => break answer?,
            }
        };
        let mut span = Span {
            from: asked.key.clone(),
            end: asked.range_end.clone(),
        };
        if let (true, Some(last)) = (answer.more, answer.kvs.last()) {
            span.end = [&last.key[..], &[0]].concat().into();
            self.asked = Some(RangeRequest {
                key: span.end.clone(),
                // Large values are mostly near each other.
                limit: PAGE_KEYS.min(asked.limit + asked.limit / 4 + 1),
                ..asked
            });
        }
        let left = (answer.count.max(0) as u64).saturating_sub(answer.kvs.len() as u64);
        answer.kvs.retain(|found| !is_mark(&found.key));
        Ok(Some(Page {
            found: answer.kvs,
            span,
            left,
        }))
    }
}

/// As a server says it, and as tonic does.
fn is_too_large(status: &Status) -> bool {
    match status.code() {
        Code::ResourceExhausted => true,
        Code::OutOfRange => status.message().contains("too large"),
        _ => false,
    }
}
