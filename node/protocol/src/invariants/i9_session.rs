//! I9: session reads never go backwards and see the session's own writes, or else fail with `FORKED`. A
//! bounded-staleness read misses no write that was acknowledged longer ago than its bound. Both return the objects as
//! of the log up to their token.
//!
//! The check takes a session's history from its client, and acknowledgement times from the driver's single clock. It
//! trusts no computation of the replicas.
//!
//! # Why it holds
//!
//! A token is a log position. A replica responds only if its epoch starts show that the position is on its own branch,
//! at or before its log end. So everything that the session saw is in that replica's log (I4). A position that a
//! failover orphaned is on no replica's branch, and the response is `FORKED`.

use super::i5_fold::fold;
use super::{Branches, Checked, Violation};
use crate::object::Object;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, ProcessId, ShardId};

/// The highest log position acknowledged so far, by the time of each acknowledgement in microseconds. (epoch, version)
/// orders all branches: a replica with a higher position also has the lower ones, unless a failover orphaned them.
#[derive(Debug, Default)]
pub(super) struct Acknowledgements(BTreeMap<ShardId, BTreeMap<u64, LogPosition>>);

impl Acknowledgements {
    pub(super) fn add(&mut self, shard: ShardId, position: LogPosition, at_us: u64) {
        let highest = self.highest_at(shard, at_us).max(position);
        self.0.entry(shard).or_default().insert(at_us, highest);
    }

    fn highest_at(&self, shard: ShardId, at_us: u64) -> LogPosition {
        let known = self.0.get(&shard).into_iter();
        let mut earlier = known.flat_map(|known| known.range(..=at_us).next_back());
        earlier
            .next()
            .map_or(LogPosition::ZERO, |(_, position)| *position)
    }

    pub(super) fn all_are_reached(
        &self,
        process: ProcessId,
        shard: ShardId,
        token: LogPosition,
        upto_us: u64,
    ) -> Checked {
        let highest = self.highest_at(shard, upto_us);
        if token >= highest {
            return Ok(());
        }
        let what = format!(
            "shard {shard}: {process} answers a bounded read at {token}, and {highest} was acknowledged earlier than its \
             bound allows to miss"
        );
        Err(Violation::new("bounded staleness", what))
    }
}

/// Checks that every position that the session saw is in the log that the response was read from.
pub(super) fn includes_session_history(
    branches: &Branches,
    shard: ShardId,
    history: &[LogPosition],
    token: LogPosition,
) -> Checked {
    let path = path(branches, shard, token)?;
    match history
        .iter()
        .find(|position| **position != LogPosition::ZERO && !path.contains(position))
    {
        None => Ok(()),
        Some(missing) => {
            let what = format!(
                "shard {shard}: a session that saw {missing} is answered at {token}, whose log lacks it"
            );
            Err(Violation::new("I9", what))
        }
    }
}

/// Checks that the objects equal the log's state at the token.
pub(super) fn matches_log(
    branches: &Branches,
    shard: ShardId,
    token: LogPosition,
    keys: &[Bytes],
    objects: &[Option<Object>],
) -> Checked {
    let path = path(branches, shard, token)?;
    let mut expected: BTreeMap<&Bytes, Option<Object>> =
        keys.iter().map(|key| (key, None)).collect();
    for position in path {
        let Some(known) = branches.get(shard, position) else {
            continue;
        };
        let Some(request) = known.record.request_id() else {
            continue;
        };
        for change in known.record.changes().iter().filter(|c| c.is_write()) {
            if let Some(object) = expected.get_mut(&change.key) {
                *object = fold(object.as_ref(), change, position, request);
            }
        }
    }
    for (key, actual) in keys.iter().zip(objects) {
        let expected = expected.get(key).and_then(Option::as_ref);
        if actual.as_ref() != expected {
            let what = format!(
                "shard {shard}: a read at {token} shows {key:?} as {actual:?}, the log says {expected:?}"
            );
            return Err(Violation::new("I5", what));
        }
    }
    Ok(())
}

fn path(
    branches: &Branches,
    shard: ShardId,
    token: LogPosition,
) -> Result<Vec<LogPosition>, Violation> {
    branches.path(shard, token).map_err(|hole| {
        let what = format!("shard {shard}: a read is answered at {token}, and {hole} is unknown");
        Violation::new("I9", what)
    })
}
