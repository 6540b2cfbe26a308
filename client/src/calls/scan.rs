//! Scans a key range in key order across all shards, page by page or object by object.
//!
//! A page is consistent only within each shard. The page token holds the position, so any server can serve the next
//! page.

use super::read::ReadLevel;
use crate::check;
use crate::error::Error;
use crate::expiry::ObjectWithExpiry;
use crate::namespace::Namespace;
use crate::object::{Object, pair, wire_pair};
use crate::routing::any_server;
use crate::transport::stubs::objects;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use std::collections::BTreeMap;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, v1};

/// One page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    pub objects: Vec<Object>,
    /// The token of the next page. Empty on the last page.
    pub token: Bytes,
}

/// One page of a scan, with the expiry times of its objects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PageWithExpiry {
    pub objects: Vec<ObjectWithExpiry>,
    /// The token of the next page. Empty on the last page.
    pub token: Bytes,
}

/// A builder for a scan.
#[derive(Clone, Debug)]
#[must_use = "a scan does nothing until a page is requested"]
pub struct Scan {
    namespace: Namespace,
    request: v1::ScanRequest,
    deadline: Option<Duration>,
    done: bool,
}

impl Namespace {
    /// Scans objects in key order.
    pub fn scan(&self) -> Scan {
        Scan::new(self.clone())
    }
}

impl Scan {
    fn new(namespace: Namespace) -> Scan {
        let request = v1::ScanRequest {
            namespace: namespace.name().to_string(),
            level: ReadLevel::Primary.wire().into(),
            ..Default::default()
        };
        Scan {
            namespace,
            request,
            deadline: None,
            done: false,
        }
    }

    /// Scans only keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Scan {
        self.request.prefix = prefix.into();
        self
    }

    /// Starts at this key (inclusive).
    pub fn start(mut self, start: impl Into<Bytes>) -> Scan {
        self.request.start = start.into();
        self
    }

    /// Ends before this key (exclusive).
    pub fn end(mut self, end: impl Into<Bytes>) -> Scan {
        self.request.end = end.into();
        self
    }

    /// Sets the number of objects per page: at most 10,000, and 0 means 1,000.
    pub fn page_size(mut self, objects: u32) -> Scan {
        self.request.limit = objects;
        self
    }

    /// Continues after the page that returned this token.
    pub fn page_token(mut self, token: impl Into<Bytes>) -> Scan {
        self.request.page_token = token.into();
        self
    }

    /// Sets the read level, which applies to each shard separately. With `Session`, a page reflects what this session
    /// and the scan's earlier pages have seen of the shard, or fails with `Forked`.
    pub fn level(mut self, level: ReadLevel) -> Scan {
        self.request.level = level.wire().into();
        self.request.staleness_ms = level.staleness_ms();
        self
    }

    /// Scans the same range from its highest key downwards. The scan fails if the node is of a version without reverse
    /// scans.
    pub fn reverse(mut self) -> Scan {
        self.request.reverse = true;
        self
    }

    /// Returns only keys, without components.
    pub fn keys_only(mut self) -> Scan {
        self.request.keys_only = true;
        self
    }

    /// Scans only the shard with this index.
    pub fn shard(mut self, index: u32) -> Scan {
        self.request.shard = Some(index);
        self
    }

    /// Sets the time limit for one page. The default is the client's `deadline` setting.
    pub fn deadline(mut self, deadline: Duration) -> Scan {
        self.deadline = Some(deadline);
        self
    }

    /// Returns the next page, or `None` after the last one. After an error, the next call retries the same page.
    pub async fn next_page(&mut self) -> Result<Option<Page>, Error> {
        let page = self.next_page_with_expiry().await?;
        Ok(page.map(|page| Page {
            objects: page.objects.into_iter().map(|each| each.object).collect(),
            token: page.token,
        }))
    }

    /// Like [`Scan::next_page`], with the objects' expiry times.
    pub async fn next_page_with_expiry(&mut self) -> Result<Option<PageWithExpiry>, Error> {
        if self.done {
            return Ok(None);
        }
        let response = self.fetch().await?;
        self.done = response.page_token.is_empty();
        self.request.page_token = response.page_token.clone();
        Ok(Some(PageWithExpiry {
            objects: response.objects.into_iter().map(Into::into).collect(),
            token: response.page_token,
        }))
    }

    /// Reads the current page, and updates the session's tokens.
    pub(super) async fn fetch(&self) -> Result<v1::ScanResponse, Error> {
        let shared = self.namespace.shared();
        let deadline = shared.deadline(self.deadline);
        check::name("namespace", self.namespace.name()).map_err(Error::Invalid)?;
        let (call, route) = self.namespace.call(deadline).await?;
        let mut request = self.request.clone();
        let timeout = shared.settings.attempt_timeout;
        let is_session = request.level() == v1::ReadLevel::Session;
        let tokens = self.namespace.tokens();
        let shards = match request.shard {
            Some(index) => index..index.saturating_add(1),
            None => 0..route.shard_count(),
        };
        let seen = shards.map(|index| (index, tokens.positions(index)));
        let seen = seen.filter(|(_, positions)| is_session && !positions.is_empty());
        let seen: BTreeMap<u32, Vec<LogPosition>> = seen.collect();
        let wire = |positions: &[LogPosition]| v1::SessionTokens {
            pairs: positions.iter().copied().map(wire_pair).collect(),
        };
        request.tokens = seen
            .iter()
            .map(|(i, positions)| (*i, wire(positions)))
            .collect();
        let response = any_server::call(shared, call, move |channel| {
            let mut request = request.clone();
            let left = deadline.saturating_duration_since(tokio::time::Instant::now());
            request.deadline_ms = (left.min(timeout).as_millis() as u32).max(1);
            async move { objects(channel).scan(request).await }
        })
        .await?;
        if self.request.reverse && !response.reversed {
            let why = "the node cannot scan in reverse; upgrade all nodes";
            return Err(Error::Refused(Failure::no(Reason::Unimplemented, why)));
        }
        for (index, reached) in &response.tokens {
            let required = seen.get(index).map_or(&[][..], Vec::as_slice);
            tokens.settle(*index, required, pair(Some(*reached)));
        }
        Ok(response)
    }

    /// Returns a stream of all pages, which ends at the first error.
    pub fn pages(self) -> impl Stream<Item = Result<Page, Error>> + Send {
        stream::unfold(Some(self), |scan| async move {
            let mut scan = scan?;
            match scan.next_page().await {
                Ok(Some(page)) => Some((Ok(page), Some(scan))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
    }

    /// Returns a stream of all objects, which ends at the first error.
    pub fn objects(self) -> impl Stream<Item = Result<Object, Error>> + Send {
        self.pages().flat_map(|page| match page {
            Ok(page) => stream::iter(page.objects.into_iter().map(Ok).collect::<Vec<_>>()),
            Err(error) => stream::iter(vec![Err(error)]),
        })
    }
}
