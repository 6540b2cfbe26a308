//! Computed requests: a request that names a function and its input instead of listing operations.
//!
//! The primary calls the function when it assigns the record's log position, on the newest state. The function returns
//! ordinary operations and a response, and the primary logs those. Replicas, the log and backups therefore know nothing
//! about functions.
//!
//! A function must be pure, so that the simulator can replay it: its result depends only on its input and on the
//! objects that it reads. It blocks all shards of its thread while it runs, so its reads are limited. The caller passes
//! the available functions with each step ([`Functions`]). Only the function for etcd leases is not pure: it also uses
//! the node's timers, and the simulator does not run it.
//!
//! # Guarantees
//!
//! - **The request runs once**, like any other. Its content hash covers the function's name and input. A retry finds
//!   the dedup entry with the first response, and the function is not called again.
//! - **Its reads are still current** when the record is logged, because one thread does both. Each key that the
//!   function reads but does not write becomes a precondition of the record, up to 1,000 keys. If a failover orphans
//!   the record (leaves it on the old primary only), it is reapplied only if these keys are unchanged. For a range,
//!   only the written keys are checked.
//! - **Two attempts can differ** even if they return the same result. If a failover orphaned one attempt and the client
//!   retried, reconciliation compares their operations (`shard/primary/same_effect.rs`).
//! - **A request that changes nothing** gets a response, but may get no record. The response depends on all earlier
//!   records, so it needs the lease and waits until those are durable (in an in_sync namespace: on all in-sync
//!   replicas). The record is omitted only for a first attempt whose response the client ignores once it has sent a
//!   retry. Every other attempt is logged. Otherwise a delayed earlier attempt could find a different state, and run
//!   after the client learned that nothing changed.
//! - **The function cannot stop the shard.** It may read up to 10,000 objects or 8 MiB, and write as much. Beyond that
//!   the request fails without effect. The same happens if the function panics, which would otherwise crash each new
//!   primary in turn.

mod delete_prefix;

use crate::object::{Object, Value};
use crate::outcome::{OpResult, Outcome, Results};
use crate::request::Op;
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::failure::Failure;

pub use crate::request::Call;
pub use delete_prefix::DELETE_PREFIX;

/// The result of a function.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Computed {
    /// The operations to apply, without any `Get` or `Expire`. Empty if nothing changes.
    pub ops: Vec<Op>,
    pub response: Bytes,
    /// Whether the operations only delete, or keep small records of what to delete. A nearly full disk then treats them as
    /// a deletion. This decides only whether the request is admitted, before anything is logged.
    pub is_cleanup: bool,
    /// A prefix of all keys that the request asked to delete, including absent ones. While orphans may return, the record
    /// names this prefix. An orphan that creates such a key then becomes a conflict, so a wider prefix is safe (I7).
    pub deleted_prefix: Option<Bytes>,
}

/// The functions that a primary can call.
pub trait Functions {
    /// Calls `function` with `input` on `state`.
    ///
    /// # Errors
    /// The request is rejected with the returned failure, and nothing changes.
    fn call(
        &self,
        function: &str,
        input: &Bytes,
        state: &mut dyn State,
    ) -> Result<Computed, Failure>;
}

/// The shard's state as a function sees it, including all earlier records. Functions must propagate failures, but may
/// stop reading early on `TooLarge`.
pub trait State {
    /// Returns the log position that the request's record will get.
    fn next(&self) -> LogPosition;

    /// Reads one object.
    ///
    /// # Errors
    /// The request exceeded its read limit, or the disk failed.
    fn get(&mut self, key: &Bytes) -> Result<Option<Object>, Failure>;

    /// Reads the objects from `from` (inclusive) to `to` (exclusive; `None` is unbounded), in key order.
    ///
    /// # Errors
    /// The request exceeded its read limit, or the disk failed.
    fn range(&mut self, from: &[u8], to: Option<&[u8]>) -> Result<Vec<(Bytes, Object)>, Failure>;

    /// Reads the first objects of a range, up to the limits `objects` and `bytes`; possibly none. The flag is true if
    /// the range has no more objects.
    ///
    /// # Errors
    /// The disk failed.
    fn first(
        &mut self,
        from: &[u8],
        to: Option<&[u8]>,
        objects: usize,
        bytes: usize,
    ) -> Result<(Vec<(Bytes, Object)>, bool), Failure>;
}

/// The functions that are available in every shard.
#[derive(Clone, Copy, Debug)]
pub struct BuiltIn;

impl Functions for BuiltIn {
    fn call(
        &self,
        function: &str,
        input: &Bytes,
        state: &mut dyn State,
    ) -> Result<Computed, Failure> {
        match function {
            DELETE_PREFIX => delete_prefix::delete_prefix(input, state),
            _ => Err(Failure::field(
                "call.function",
                format!("there is no function {function}; perhaps this node has an older version"),
            )),
        }
    }
}

/// Returns the smallest key above all keys with `prefix`, or `None` if no such key exists.
pub fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut after = prefix[..=last].to_vec();
    after[last] += 1;
    Some(after)
}

/// Wraps a function's response in an outcome.
pub(crate) fn outcome_of(response: Object) -> Outcome {
    let mut results = Results::default();
    results.push(OpResult::Object(Some(response.into())));
    Outcome::Applied(results)
}

/// Extracts a function's response from an outcome. Returns `None` if its operations were not applied.
pub fn answer_of(outcome: &Outcome) -> Option<&Bytes> {
    let Outcome::Applied(results) = outcome else {
        return None;
    };
    let Some(OpResult::Object(Some(object))) = results.first() else {
        return None;
    };
    match &object.component(b"")?.value {
        Value::Data(response) => Some(response),
        Value::Counter(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_prefix_returns_the_exclusive_upper_bound() {
        assert_eq!(after_prefix(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(after_prefix(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(after_prefix(b"\xff"), None);
        assert_eq!(after_prefix(b""), None);
    }
}
