//! What readers see of the copy: objects as they are durable or committed, where the log stands for them, and how old that is.

use super::copy::{LocalCopy, storage_failure};
use crate::object::Object;
use crate::shard::branch;
use crate::shard::effect::{Context, ReadAnswer};
use crate::shard::message::{Echo, Pulse};
use crate::store::StoreError;
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;

/// Of objects that are read at once.
const PAGE_BYTES: usize = 1024 * 1024;

impl LocalCopy {
    /// The objects as they are durable here; in_sync, and `as_primary`: as they are committed, for that is durable everywhere
    /// in the set, whether or not the objects of this disk hold it yet. `age`: of these objects; who answers as primary lacks nothing.
    pub fn read_objects(
        &self,
        context: &Context<'_>,
        keys: &[Bytes],
        as_primary: bool,
        age: Option<Duration>,
    ) -> Result<ReadAnswer, Failure> {
        let committed = self.live.applied.filter(|_| as_primary);
        let (shard, stored) = (self.shard, context.stored);
        let mut bytes = 0;
        let objects = keys.iter().map(|key| {
            let object = match committed {
                Some(_) => self.live.committed(shard, stored, key),
                None => self.live.durable(shard, stored, key),
            };
            let object = object.map_err(|error| storage_failure(&error))?;
            // A thousand keys may have gigabytes, which no message holds.
            bytes += object.as_ref().map_or(0, Object::size);
            match bytes > INTERNAL_MESSAGE_BYTES_MAX {
                true => Err(too_many_bytes()),
                false => Ok(object),
            }
        });
        Ok(ReadAnswer {
            objects: objects.collect::<Result<_, _>>()?,
            token: committed.unwrap_or(self.visible()),
            age: as_primary.then_some(Duration::ZERO).or(age),
        })
    }

    /// All objects whose keys begin so, as they are committed, in the order of their keys.
    pub fn committed_with_prefix(
        &self,
        context: &Context<'_>,
        prefix: &[u8],
    ) -> Result<Vec<(Bytes, Object)>, StoreError> {
        let (shard, generation) = (self.shard, self.live.generation);
        let (mut found, mut after) = (BTreeMap::new(), Bytes::copy_from_slice(prefix));
        loop {
            let stored = context.stored;
            let page = stored.objects_after(shard, generation, Some(&after), PAGE_BYTES)?;
            let last = page.items.last().map(|(key, _)| key.clone());
            let begins_so = |(key, _): &(Bytes, Object)| key.starts_with(prefix);
            let done = page.done || !page.items.last().is_some_and(begins_so);
            found.extend(page.items.into_iter().filter(begins_so));
            match last {
                Some(last) if !done => after = last,
                _ => break,
            }
        }
        let on_their_way = self.live.overlay.newest_from(prefix);
        for (key, newest) in on_their_way.take_while(|(key, _)| key.starts_with(prefix)) {
            match newest {
                Some(object) => found.insert(key.clone(), object.clone()),
                None => found.remove(key),
            };
        }
        Ok(found.into_iter().collect())
    }

    // ---- how old it is

    /// It serves as primary under a lease, so it lacks nothing once the objects on its disk hold all that is committed: after a
    /// hand-over it answers from these.
    pub fn serves(&mut self, now: Instant) {
        let acknowledged = self.live.applied.unwrap_or(self.durable());
        self.age.answered(now, acknowledged);
    }

    /// The answer to an acknowledgement that this very process sent tells how old the copy is.
    pub fn hear_echo(&mut self, pulse: &Pulse) {
        // Nothing beyond it was acknowledged.
        let position = match self.live.applied {
            Some(_) => pulse.commit,
            None => pulse.position,
        };
        let own = |echo: &Echo| echo.stream >> 32 == self.me.incarnation.0;
        if let Some(echo) = pulse.echo.filter(own) {
            self.age.answered(echo.sent, position);
        }
    }

    /// The log is settled up to there.
    pub fn reach(&mut self, end: LogPosition) {
        let starts = &self.meta.live.epoch_starts;
        let starts = &starts[..starts.partition_point(|start| *start <= end)];
        self.age
            .reach(|position| branch::holds(starts, end, position));
    }

    /// What was acknowledged before this is here. `None`: that is not known.
    pub fn fresh(&self) -> Option<Instant> {
        self.age.fresh()
    }
}

fn too_many_bytes() -> Failure {
    let limit = INTERNAL_MESSAGE_BYTES_MAX;
    let why = format!("the objects have more than {limit} bytes; read fewer keys at once, or scan");
    Failure::no(Reason::TooLarge, why)
        .with("field", "keys")
        .with("limit", limit.to_string())
}
