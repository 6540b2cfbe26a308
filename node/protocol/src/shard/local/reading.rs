//! Serves reads of durable or committed objects, together with their log position and their staleness (see `age.rs`).

use super::replica::{LocalReplica, storage_failure};
use crate::object::Object;
use crate::shard::branch;
use crate::shard::effect::{Context, ShardReadResponse};
use crate::shard::message::{Echo, Pulse};
use crate::store::StoreError;
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;

/// The first and the maximum size of a page of objects read from the store. Most prefixes have no objects.
const PAGE_BYTES_FIRST: usize = 4 * 1024;
const PAGE_BYTES_MAX: usize = 1024 * 1024;

impl LocalReplica {
    /// Reads the durable state of the objects. An `in_sync` primary (`as_primary`) reads the committed state instead:
    /// committed records are durable on the whole in-sync set, even if the local objects on disk do not reflect them
    /// yet. `age` is the staleness of the durable state. A primary's staleness is zero.
    pub fn read_objects(
        &self,
        context: &Context<'_>,
        keys: &[Bytes],
        as_primary: bool,
        age: Option<Duration>,
    ) -> Result<ShardReadResponse, Failure> {
        let committed = self.live.applied.filter(|_| as_primary);
        let (shard, stored) = (self.shard, context.stored);
        let mut bytes = 0;
        let mut objects = Vec::with_capacity(keys.len());
        for key in keys {
            let object = match committed {
                Some(_) => self.live.committed(shard, stored, key),
                None => self.live.durable(shard, stored, key),
            };
            let object = object.map_err(|error| storage_failure(&error))?;
            // The values of a thousand keys can add up to gigabytes, which would not fit into a message.
            bytes += object.as_ref().map_or(0, Object::size);
            if bytes > INTERNAL_MESSAGE_BYTES_MAX {
                return Err(too_many_bytes());
            }
            objects.push(object);
        }
        Ok(ShardReadResponse {
            objects,
            token: committed.unwrap_or(self.visible()),
            age: as_primary.then_some(Duration::ZERO).or(age),
        })
    }

    /// Returns the committed objects whose keys start with `prefix`, in key order.
    pub fn committed_with_prefix(
        &self,
        context: &Context<'_>,
        prefix: &[u8],
    ) -> Result<Vec<(Bytes, Object)>, StoreError> {
        let (shard, generation) = (self.shard, self.live.generation);
        let (mut matches, mut after) = (BTreeMap::new(), Bytes::copy_from_slice(prefix));
        let mut page_bytes = PAGE_BYTES_FIRST;
        loop {
            let stored = context.stored;
            let page = stored.objects_after(shard, generation, Some(&after), page_bytes)?;
            page_bytes = (4 * page_bytes).min(PAGE_BYTES_MAX);
            let last = page.items.last().map(|(key, _)| key.clone());
            let has_prefix = |(key, _): &(Bytes, Object)| key.starts_with(prefix);
            let done = page.done || !page.items.last().is_some_and(has_prefix);
            matches.extend(page.items.into_iter().filter(has_prefix));
            match last {
                Some(last) if !done => after = last,
                _ => break,
            }
        }
        let in_flight = self.live.overlay.newest_from(prefix);
        for (key, newest) in in_flight.take_while(|(key, _)| key.starts_with(prefix)) {
            match newest {
                Some(object) => matches.insert(key, object),
                None => matches.remove(&key),
            };
        }
        Ok(matches.into_iter().collect())
    }

    // ---- staleness

    /// Records that this replica is primary under a lease at `now`. It is fresh as of `now` once its objects on disk
    /// include everything acknowledged so far. It serves reads from these objects after a hand-over.
    pub fn mark_fresh(&mut self, now: Instant) {
        let acknowledged = self.live.applied.unwrap_or(self.durable());
        self.age.on_echo(now, acknowledged);
    }

    /// Updates the staleness bound from a pulse that echoes an acknowledgement of this process.
    pub fn on_echo(&mut self, pulse: &Pulse) {
        // No write after this position had been acknowledged to a client.
        let position = match self.in_sync_set() {
            Some(_) => pulse.commit,
            None => pulse.position,
        };
        // The upper half of a stream number is the incarnation of the process that chose it.
        let own = |echo: &Echo| echo.stream >> 32 == self.me.incarnation.0;
        if let Some(echo) = pulse.echo.filter(own) {
            self.age.on_echo(echo.sent, position);
        }
    }

    /// Updates the staleness bound, given that the log is visible up to `end`.
    pub fn advance_freshness(&mut self, end: LogPosition) {
        let starts = &self.meta.live.epoch_starts;
        self.age.advance(|position| {
            let starts = &starts[..starts.partition_point(|start| *start <= end)];
            branch::contains(starts, end, position)
        });
    }

    /// Returns the time before which the replica has all acknowledged writes, or `None` if unknown.
    pub fn fresh_as_of(&self) -> Option<Instant> {
        self.age.fresh_as_of()
    }
}

fn too_many_bytes() -> Failure {
    let limit = INTERNAL_MESSAGE_BYTES_MAX;
    let why = format!("the objects have more than {limit} bytes; read fewer keys at once, or scan");
    Failure::no(Reason::TooLarge, why)
        .with("field", "keys")
        .with("limit", limit.to_string())
}
