//! Counts the keys of a range across all shards.
//!
//! A server counts a bounded part of the range per call, so the client adds up the calls. The total is not a snapshot.

use super::read::ReadLevel;
use crate::check;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::routing::any_server;
use crate::transport::stubs::objects;
use bytes::Bytes;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::Failure;
use understudy_proto::v1;

/// A builder for a count of keys.
#[derive(Clone, Debug)]
#[must_use = "a count does nothing until it is awaited"]
pub struct Count {
    namespace: Namespace,
    request: v1::CountRequest,
    deadline: Option<Duration>,
}

impl Namespace {
    /// Counts keys. A key that is written or deleted meanwhile may or may not count.
    pub fn count(&self) -> Count {
        Count {
            namespace: self.clone(),
            request: v1::CountRequest {
                namespace: self.name().to_string(),
                level: ReadLevel::Primary.wire().into(),
                ..Default::default()
            },
            deadline: None,
        }
    }
}

impl Count {
    /// Counts only keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Count {
        self.request.prefix = prefix.into();
        self
    }

    /// Starts at this key (inclusive).
    pub fn start(mut self, start: impl Into<Bytes>) -> Count {
        self.request.start = start.into();
        self
    }

    /// Ends before this key (exclusive).
    pub fn end(mut self, end: impl Into<Bytes>) -> Count {
        self.request.end = end.into();
        self
    }

    /// Sets the read level, which must be `Primary` or `Any`.
    pub fn level(mut self, level: ReadLevel) -> Count {
        self.request.level = level.wire().into();
        self
    }

    /// Counts only the shard with this index.
    pub fn shard(mut self, index: u32) -> Count {
        self.request.shard = Some(index);
        self
    }

    /// Sets the time limit for each call; a large range takes several. The default is the client's `deadline` setting.
    pub fn deadline(mut self, deadline: Duration) -> Count {
        self.deadline = Some(deadline);
        self
    }

    /// Returns the number of keys.
    pub async fn send(mut self) -> Result<u64, Error> {
        check::name("namespace", self.namespace.name()).map_err(Error::Invalid)?;
        let level = self.request.level();
        if !matches!(level, v1::ReadLevel::Primary | v1::ReadLevel::Any) {
            let why = "the read level of a count must be primary or any";
            return Err(Error::Invalid(Failure::field("level", why)));
        }
        let mut total = 0_u64;
        loop {
            let response = self.count_next_part().await?;
            total = total.saturating_add(response.count);
            if response.page_token.is_empty() {
                return Ok(total);
            }
            self.request.page_token = response.page_token;
        }
    }

    async fn count_next_part(&self) -> Result<v1::CountResponse, Error> {
        let shared = self.namespace.shared();
        let deadline = shared.deadline(self.deadline);
        let timeout = shared.settings.attempt_timeout;
        let (call, _) = self.namespace.call(deadline).await?;
        any_server::call(shared, call, move |channel| {
            let mut request = self.request.clone();
            let left = deadline.saturating_duration_since(Instant::now());
            request.deadline_ms = (left.min(timeout).as_millis() as u32).max(1);
            async move { objects(channel).count(request).await }
        })
        .await
    }
}

impl IntoFuture for Count {
    type Output = Result<u64, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
