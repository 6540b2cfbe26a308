//! Lists orphans, the records that a failover cut off from the log, from all stores that have them.

use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{pair, wire_pair};
use crate::routing::any_server;
use crate::routing::any_server::sender;
use crate::transport::stubs::request_log;
use std::collections::BTreeMap;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use understudy_proto::v1::list_orphans_request::Position;
use understudy_proto::{LogPosition, v1};

/// A request to list orphans: records that a failover cut off from the log.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Orphans {
    namespace: Namespace,
    limit: u32,
}

impl Namespace {
    /// Lists the orphans of this namespace.
    pub fn orphans(&self) -> Orphans {
        Orphans::new(self.clone())
    }
}

impl Orphans {
    fn new(namespace: Namespace) -> Orphans {
        Orphans {
            namespace,
            limit: 0,
        }
    }

    /// Sets the maximum number of orphans per response: at most 10,000, and 0 means 1,000.
    pub fn limit(mut self, limit: u32) -> Orphans {
        self.limit = limit;
        self
    }

    /// Returns one response, which ends at the limit or after 16 MiB.
    pub async fn send(self) -> Result<v1::ListOrphansResponse, Error> {
        self.list(false, Vec::new()).await
    }

    /// Lists all orphans, in pages of at most the limit and about 1 MiB.
    pub fn pages(self) -> OrphanPages {
        OrphanPages {
            orphans: self,
            after: BTreeMap::new(),
            done: false,
        }
    }

    async fn list(
        &self,
        in_pages: bool,
        after: Vec<Position>,
    ) -> Result<v1::ListOrphansResponse, Error> {
        let shared = self.namespace.shared();
        let (call, _) = self.namespace.call(shared.deadline(None)).await?;
        let request = v1::ListOrphansRequest {
            namespace: self.namespace.name().to_string(),
            limit: self.limit,
            in_pages,
            after,
            ..Default::default()
        };
        let send = sender!(request_log, list_orphans, request);
        any_server::call(shared, call, send).await
    }
}

/// A list of orphans that is read page by page.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until a page is requested"]
pub struct OrphanPages {
    orphans: Orphans,
    /// The shard and the log position of the last orphan that was returned, for each node.
    after: BTreeMap<u64, (u64, LogPosition)>,
    done: bool,
}

impl OrphanPages {
    /// Returns the next page, or `None` after the last one. If the last page has `more` set, a node of an earlier
    /// version has orphans that it cannot list in pages.
    pub async fn next_page(&mut self) -> Result<Option<v1::ListOrphansResponse>, Error> {
        if self.done {
            return Ok(None);
        }
        let after = self.after.iter().map(|(node, (shard, pair))| Position {
            node: *node,
            shard: *shard,
            pair: Some(wire_pair(*pair)),
        });
        let mut page = self.orphans.list(true, after.collect()).await?;
        // A node of an earlier version repeats its first page.
        page.orphans.retain(|orphan| {
            let position = orphan.record.as_ref().map(|it| (it.shard, pair(it.pair)));
            let position = position.filter(|it| Some(it) > self.after.get(&orphan.node));
            self.after.extend(position.map(|it| (orphan.node, it)));
            position.is_some()
        });
        self.done = !page.more || page.orphans.is_empty();
        Ok(Some(page))
    }
}

impl IntoFuture for Orphans {
    type Output = Result<v1::ListOrphansResponse, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
