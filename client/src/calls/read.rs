//! Reads objects at one moment, at a chosen read level.
//!
//! A read changes nothing, so it never fails with *outcome unknown*. Without a response, it fails as unavailable.
//!
//! A lagging replica may wait for a quarter of `attempt_timeout` to catch up. Then the client tries the next replica.
//!
//! In a namespace with the setting `transactions`, only the primary serves the levels `Session` and `Bounded`, and keys of
//! several shards. A client that does not know the setting yet is redirected.

use crate::check;
use crate::error::{AttemptError, Error};
use crate::expiry::{Expiry, ObjectWithExpiry};
use crate::namespace::Namespace;
use crate::object::{Found, Object, pair, wire_pair};
use crate::retry::{Attempts, RetryPolicy};
use crate::route::{CopyOrder, Route};
use crate::routing::shard_request::{Destination, ShardRequest};
use crate::transport::stream_item::{ItemWriter, StreamItem};
use bytes::Bytes;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::LogPosition;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::{self, stream_answer, stream_item};

/// The freshness that a read requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ReadLevel {
    /// Linearizable: the primary serves the read under its lease. The default.
    #[default]
    Primary,
    /// Any replica serves its current state, which may be stale. Near replicas are preferred.
    Any,
    /// Read-your-writes and monotonic reads: any replica that has caught up with what this session has seen. Fails with
    /// [`Error::Forked`] if a failover cut off some of that. A lagging replica waits briefly, and then another replica is
    /// tried.
    Session,
    /// Bounded staleness: the response includes every write that was acknowledged at least this long before the read.
    /// The bound counts in whole milliseconds and is at least 1 ms. Secondaries are one to two heartbeat intervals (100
    /// ms) stale.
    Bounded(Duration),
}

impl ReadLevel {
    pub(crate) fn wire(self) -> v1::ReadLevel {
        match self {
            ReadLevel::Primary => v1::ReadLevel::Primary,
            ReadLevel::Any => v1::ReadLevel::Any,
            ReadLevel::Session => v1::ReadLevel::Session,
            ReadLevel::Bounded(_) => v1::ReadLevel::Bounded,
        }
    }

    /// Returns the bound of level `Bounded`, and 0 for other levels.
    pub(crate) fn staleness_ms(self) -> u32 {
        match self {
            ReadLevel::Bounded(age) => u32::try_from(age.as_millis()).unwrap_or(u32::MAX),
            _ => 0,
        }
    }
}

/// A builder for a read. Its keys must be in one shard, unless the namespace has the setting `transactions`.
#[derive(Clone, Debug)]
#[must_use = "a read does nothing until it is awaited"]
pub struct Read {
    namespace: Namespace,
    keys: Vec<Bytes>,
    level: ReadLevel,
    token: Option<LogPosition>,
    deadline: Option<Duration>,
}

impl Namespace {
    /// Reads one object, by default at the primary.
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        Get(self.read([key]))
    }

    /// Reads objects at one moment. If the namespace has the setting `transactions`, the keys may be in any shards, and
    /// are then read at the primaries at every level. Otherwise the servers refuse such keys with `CROSS_SHARD`.
    pub fn read<K: Into<Bytes>>(&self, keys: impl IntoIterator<Item = K>) -> Read {
        Read::new(self.clone(), keys.into_iter().map(Into::into).collect())
    }
}

impl Read {
    fn new(namespace: Namespace, keys: Vec<Bytes>) -> Read {
        Read {
            namespace,
            keys,
            level: ReadLevel::Primary,
            token: None,
            deadline: None,
        }
    }

    pub fn level(mut self, level: ReadLevel) -> Read {
        self.level = level;
        self
    }

    /// Reads at level `Session`, with this token instead of the session's own.
    pub fn token(mut self, token: LogPosition) -> Read {
        self.level = ReadLevel::Session;
        self.token = Some(token);
        self
    }

    /// Sets the time limit for all attempts together. The default is the client's `deadline` setting.
    pub fn deadline(mut self, deadline: Duration) -> Read {
        self.deadline = Some(deadline);
        self
    }

    pub async fn send(self) -> Result<Found, Error> {
        self.fetch().await.map(Found::from_wire)
    }

    /// Sends the read, and also returns one entry per key with the object's expiry time. An entry is `None` if the
    /// object is absent or never expires.
    pub async fn with_expiry(self) -> Result<(Found, Vec<Option<Expiry>>), Error> {
        let wire = self.fetch().await?;
        let objects = wire.objects.iter();
        let expiries = objects
            .map(|found| found.object.as_ref().and_then(Expiry::of))
            .collect();
        Ok((Found::from_wire(wire), expiries))
    }

    async fn fetch(&self) -> Result<v1::ReadResponse, Error> {
        let deadline = self.namespace.shared().deadline(self.deadline);
        let response = self.fetch_until(deadline).await?;
        if self.level == ReadLevel::Session && self.token.is_none() && self.keys.len() > 1 {
            Box::pin(self.check_other_shards(deadline)).await?;
        }
        Ok(response)
    }

    /// A read of several shards carries only the tokens of its coordinator. A read of one key reports `Forked` for each other shard.
    async fn check_other_shards(&self, deadline: Instant) -> Result<(), Error> {
        let namespace = &self.namespace;
        let shards = namespace.cache().get(deadline).await?.shard_count();
        let index_of = |key: &Bytes| shard_index(key, shards);
        let coordinator = self.keys.iter().min().map(index_of);
        let mut others = BTreeMap::from_iter(self.keys.iter().map(|key| (index_of(key), key)));
        others.retain(|index, _| {
            Some(*index) != coordinator && namespace.token(*index) != LogPosition::ZERO
        });
        let check = |key: &Bytes| namespace.read([key.clone()]).level(ReadLevel::Session);
        let checks = Vec::from_iter(others.into_values().map(check));
        try_join_all(checks.iter().map(|it| it.fetch_until(deadline))).await?;
        Ok(())
    }

    /// Sends and retries the read, and updates the session's tokens.
    async fn fetch_until(&self, deadline: Instant) -> Result<v1::ReadResponse, Error> {
        let namespace = &self.namespace;
        let shared = namespace.shared();
        check::name("namespace", namespace.name()).map_err(Error::Invalid)?;
        let bytes = check::keys(&self.keys).map_err(Error::Invalid)?;
        let route = namespace.cache().get(deadline).await?;
        let shard = route.coordinator_of(self.keys.iter());
        let index = shard.map_err(Error::Invalid)?.index;
        let at_primary = match self.level {
            ReadLevel::Primary => true,
            ReadLevel::Any => route.transactions && route.shard_of(self.keys.iter()).is_err(),
            ReadLevel::Session | ReadLevel::Bounded(_) => route.transactions,
        };
        drop(route);
        let order = match at_primary {
            true => CopyOrder::Primary,
            false => CopyOrder::Any(shared.spread()),
        };
        let attempts = Attempts::new(None, false);
        let mut policy = RetryPolicy::new(attempts, order, shared.settings.backoff, false);
        let mut destination = Destination {
            cache: namespace.cache(),
            index,
            deadline,
        };
        let uses_own_tokens = self.level == ReadLevel::Session && self.token.is_none();
        let mut request = ReadRequest {
            read: self,
            bytes,
            required: self.required_positions(index),
            at_primary,
        };
        let wire = destination.send(&mut request, &mut policy).await?;
        let (tokens, token) = (namespace.tokens(), pair(wire.token));
        if uses_own_tokens {
            tokens.settle(destination.index, &request.required, token);
        } else {
            tokens.raise(destination.index, token);
        }
        Ok(wire)
    }

    /// Returns the log positions that a replica of this shard must have reached, oldest first.
    fn required_positions(&self, index: u32) -> Vec<LogPosition> {
        match (self.level, self.token) {
            (ReadLevel::Session, Some(token)) => vec![token],
            (ReadLevel::Session, None) => self.namespace.tokens().positions(index),
            _ => Vec::new(),
        }
    }
}

impl IntoFuture for Read {
    type Output = Result<Found, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A read of one object.
#[derive(Clone, Debug)]
#[must_use = "a read does nothing until it is awaited"]
pub struct Get(pub(crate) Read);

impl Get {
    pub fn level(self, level: ReadLevel) -> Get {
        Get(self.0.level(level))
    }

    /// Reads at level `Session`, with this token instead of the session's own.
    pub fn token(self, token: LogPosition) -> Get {
        Get(self.0.token(token))
    }

    pub fn deadline(self, deadline: Duration) -> Get {
        Get(self.0.deadline(deadline))
    }

    /// Returns the object, or `None` if it is absent.
    pub async fn send(self) -> Result<Option<Object>, Error> {
        let found = self.0.fetch().await?.objects.pop();
        Ok(found.and_then(|found| found.object).map(Object::from))
    }

    /// Sends the read, and returns the object with its expiry time, or `None` if the object is absent.
    pub async fn with_expiry(self) -> Result<Option<ObjectWithExpiry>, Error> {
        let (found, expiries) = self.0.with_expiry().await?;
        let object = found.objects.into_iter().next().flatten();
        let expiry = expiries.into_iter().next().flatten();
        Ok(object.map(|object| ObjectWithExpiry::new(object, expiry)))
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Object>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

struct ReadRequest<'a> {
    read: &'a Read,
    bytes: usize,
    /// At level `Session`, the log positions that the replica must have reached, oldest first.
    required: Vec<LogPosition>,
    /// Whether only the primary can serve the read, so that a short wait would not help to find another replica.
    at_primary: bool,
}

/// A replica may wait for the attempt timeout divided by this number to catch up. Then another replica is tried.
const WAIT_DIVISOR: u32 = 4;

impl ReadRequest<'_> {
    /// Returns the newest required position, and the earlier ones.
    fn tokens(&self) -> (Option<v1::Pair>, &[LogPosition]) {
        match self.required.split_last() {
            Some((newest, earlier)) => (Some(wire_pair(*newest)), earlier),
            None => (None, &[]),
        }
    }

    fn deadline_ms(&self, left: Duration) -> u32 {
        let left = match self.read.level {
            ReadLevel::Session | ReadLevel::Bounded(_) if !self.at_primary => {
                left.min(self.attempt_timeout() / WAIT_DIVISOR)
            }
            _ => left,
        };
        (left.as_millis() as u32).max(1)
    }
}

impl ShardRequest for ReadRequest<'_> {
    type Response = v1::ReadResponse;

    fn message(&self, index: u32, forward: bool, left: Duration) -> stream_item::Kind {
        let (read, (token, earlier)) = (self.read, self.tokens());
        stream_item::Kind::Read(v1::ReadRequest {
            namespace: read.namespace.name().to_string(),
            keys: read.keys.clone(),
            level: read.level.wire().into(),
            shard: Some(index),
            token,
            staleness_ms: read.level.staleness_ms(),
            deadline_ms: self.deadline_ms(left),
            refuse_forwarding: !forward,
            earlier_tokens: earlier.iter().copied().map(wire_pair).collect(),
            site: read.namespace.shared().settings.site.clone(),
        })
    }

    /// The numbers are those of the fields of `ReadRequest`.
    fn encode(&self, index: u32, forward: bool, left: Duration) -> StreamItem {
        let (read, (token, earlier)) = (self.read, self.tokens());
        let mut item = ItemWriter::new(self.bytes);
        item.bytes(1, read.namespace.name().as_bytes());
        for key in &read.keys {
            // A checked key is never empty, so none is left out.
            item.bytes(2, key);
        }
        item.uint(3, read.level.wire() as u32);
        item.optional_uint(4, index);
        if let Some(token) = &token {
            item.message(5, token);
        }
        item.uint(6, read.level.staleness_ms());
        item.deadline_ms(self.deadline_ms(left));
        item.uint(8, !forward);
        for position in earlier {
            item.message(9, &wire_pair(*position));
        }
        item.bytes(10, read.namespace.shared().settings.site.as_bytes());
        item.into_read()
    }

    fn choose_shard(&mut self, route: &Route) -> Option<u32> {
        let index = route.coordinator_of(self.read.keys.iter()).ok()?.index;
        self.required = self.read.required_positions(index);
        Some(index)
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn attempt_timeout(&self) -> Duration {
        self.read.namespace.shared().settings.attempt_timeout
    }

    fn parse(&self, response: stream_answer::Kind) -> Result<v1::ReadResponse, AttemptError> {
        match response {
            stream_answer::Kind::Read(wire) if wire.objects.len() == self.read.keys.len() => {
                Ok(wire)
            }
            _ => Err(AttemptError::Lost(
                "the response does not match the request".to_string(),
            )),
        }
    }

    fn replace_id(&mut self, _table_time_ms: Option<u64>, _policy: &mut RetryPolicy) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::stream_item::{any_number, assert_encodes_as};
    use crate::{Client, Settings};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    #[tokio::test]
    async fn a_read_is_encoded_exactly_like_its_message() {
        let rng = &mut StdRng::seed_from_u64(1);
        // Nothing is sent, so the listener only provides an address.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        for site in ["", "east"] {
            let settings = Settings {
                site: site.to_string(),
                ..Settings::default()
            };
            let client = Client::connect_with([&address], settings).await;
            let namespace = client.expect("the address is valid").namespace("orders");
            for round in 0..2_000 {
                let bounded = ReadLevel::Bounded(Duration::from_millis(any_number(rng)));
                let levels = [
                    ReadLevel::Primary,
                    ReadLevel::Any,
                    ReadLevel::Session,
                    bounded,
                ];
                let keys = (0..round % 5).map(|_| vec![7; rng.random_range(1..300)]);
                let request = ReadRequest {
                    read: &namespace.read(keys).level(levels[round % 4]),
                    bytes: 0,
                    required: (0..round % 3)
                        .map(|_| LogPosition::new(any_number(rng), any_number(rng)))
                        .collect(),
                    at_primary: rng.random(),
                };
                let (index, forward) = (any_number(rng) as u32, rng.random());
                let left = Duration::from_millis(any_number(rng) % 20_000);
                let message = request.message(index, forward, left);
                assert_encodes_as(request.encode(index, forward, left), message, rng);
            }
        }
    }
}
