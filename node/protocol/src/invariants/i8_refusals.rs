//! I8 for errors: an error with `applied = no` is truthful. A client that believes a false `no` resends the write under
//! a new id, and it runs twice.
//!
//! Two claims are checked:
//!
//! 1. **Any `no`**: this attempt does not run, now or later. A replica never executes a request more often than it
//!    received attempts that it did not reject.
//! 2. **A `no` that ends the retries**: no earlier attempt ran either. Neither the primary nor a store that may hold
//!    orphans (listed in an open cut) has the request, or had it before its entry expired.
//!
//! # Why it holds
//!
//! A primary responds `no` only before it forms a record, and `unknown` afterwards (`shard/primary/responses.rs`). It
//! ends the retries only after it has looked up the dedup entry and the client's floor, so its own log cannot have the
//! request. While a cut is open another store may have it, and the rejection says `unknown` (`shard/primary/write.rs`).
//! A node that cannot register a client id responds `no` only if the id was never registered (`shard/forwarding.rs`).

use super::i7_acknowledged::{AcknowledgedOutcome, ReplicaShadows};
use super::{Branches, Checked, ReplicaShadow, Row, Violation};
use crate::record::{Body, Record};
use crate::request::Request;
use std::collections::BTreeMap;
use understudy_proto::failure::{Applied, Failure};
use understudy_proto::{LogPosition, ProcessId, ReplicaId, RequestId, ShardId};

/// The number of attempts that have neither run nor been rejected, by replica, request id and fingerprint.
#[derive(Debug, Default)]
pub(super) struct OpenAttempts(BTreeMap<(ReplicaId, ShardId, RequestId, u64), u64>);

impl OpenAttempts {
    pub(super) fn on_received(&mut self, replica: ReplicaId, shard: ShardId, request: &Request) {
        let key = (replica, shard, request.id, request.fingerprint);
        *self.0.entry(key).or_default() += 1;
    }

    pub(super) fn on_refused(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        request: &Request,
        failure: &Failure,
    ) -> Checked {
        match failure.attempt_applied() {
            Applied::No => self.close(replica, shard, request.id, request.fingerprint),
            Applied::Unknown => Ok(()),
        }
    }

    /// Counts an attempt as run. The replica must be the first to have this record.
    pub(super) fn on_formed(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        record: &Record,
    ) -> Checked {
        match &record.body {
            Body::Request(body) if body.earlier.is_empty() && body.finished_intent().is_none() => {
                self.close(replica, shard, body.id, body.fingerprint)
            }
            _ => Ok(()),
        }
    }

    fn close(
        &mut self,
        replica: ReplicaId,
        shard: ShardId,
        id: RequestId,
        fingerprint: u64,
    ) -> Checked {
        let Some(open) = self.0.get_mut(&(replica, shard, id, fingerprint)) else {
            return Ok(());
        };
        *open = open.checked_sub(1).ok_or_else(|| {
            let what =
                format!("shard {shard} at {replica}: an attempt of {id} ran, and was refused");
            Violation::new("I8", what)
        })?;
        Ok(())
    }
}

/// Checks that the request has not run if the error says `no` and ends the retries.
pub(super) fn final_no_is_true(
    shard: ShardId,
    request: &Request,
    failure: &Failure,
    row: &Row,
    replicas: &ReplicaShadows,
    branches: &Branches,
) -> Checked {
    if failure.applied != Applied::No || !failure.ends_retries() {
        return Ok(());
    }
    let id = request.id;
    let is_attempt = |position: &LogPosition| {
        let known = branches.get(shard, *position);
        let attempt =
            known.and_then(|it| AcknowledgedOutcome::of_record(&it.record, shard, branches));
        attempt.is_some_and(|it| it.id == id && it.fingerprint == request.fingerprint)
    };
    let has_request = |shadow: &ReplicaShadow| {
        let in_log = shadow.any_entry(id).is_some_and(|entry| {
            entry.fingerprint == request.fingerprint || entry.conflicts.iter().any(is_attempt)
        });
        in_log || shadow.orphans.iter().any(is_attempt)
    };
    let primary = row.primary.map(ProcessId::copy);
    let mut stores = row.cut_stores.iter().copied().chain(primary);
    let Some(replica) =
        stores.find(|replica| replicas.get(&(shard, *replica)).is_some_and(has_request))
    else {
        return Ok(());
    };
    let what = format!("shard {shard}: {id} ran at {replica}, and a retry ends with {failure}");
    Err(Violation::new("I8", what))
}
