//! Requests that the primary works out: instead of operations a request names a function and gives its input.
//!
//! The primary calls the function when it numbers the record, with the newest state of keys and ranges. It gets ordinary operations and
//! an answer, and logs these: copies, log and backups know nothing of functions. Why such a request runs once is below.
//!
//! A function is pure: what it does depends on nothing but its input and what it looks at, so that the simulator can repeat it. It
//! holds up all shards of the thread while it works, hence the limits on what it may look at. Which functions there are is handed
//! in with each step ([`Functions`]).
//!
//! # Why such a request runs once
//!
//! - **It runs once**, like any other request. Its content hash is that of the function's name and input. So a retry finds the dedup entry
//!   with the first answer, and nobody calls the function again.
//! - **What it saw is still true** when it is recorded, because one thread does both. A key that the function looked at and does not write
//!   becomes a condition in the record, up to 1,000 of them. So after a failover that cut the record off, it is applied again only if these
//!   keys are unchanged. Of a range only what it writes counts.
//! - **Two attempts can differ**, although they return the same result. If a failover cut off one and the client repeated it, reconciliation
//!   compares their operations (`shard/primary/same_effect.rs`).
//! - **If nothing changes**, there is an answer, but perhaps no record. The answer depends on all earlier records. So it waits until these
//!   are durable, in an in_sync namespace until all in-sync copies have them, and it needs the lease. A record is left out only for a first
//!   attempt whose answer nobody accepts once another attempt was sent. Every other attempt makes a record. Otherwise an earlier attempt
//!   could still arrive, find another state, and run after the client heard that nothing changed.
//! - **It cannot stop the shard.** It may look at 10,000 objects or 8 MiB, and write as many. Beyond that it fails, and nothing changes.
//!   The same happens if the function panics: otherwise it would end every new primary, too.

mod delete_prefix;

use crate::object::{Object, Value};
use crate::outcome::{OpResult, Outcome, Results};
use crate::request::Op;
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::failure::Failure;

pub use crate::request::Call;
pub use delete_prefix::DELETE_PREFIX;

/// What a function makes of its input.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Computed {
    /// None: nothing changes. No `Get` is among them.
    pub ops: Vec<Op>,
    pub answer: Bytes,
}

/// The functions that a primary knows.
pub trait Functions {
    /// # Errors
    /// The request is refused with that, and nothing changes.
    fn call(
        &self,
        function: &str,
        input: &Bytes,
        state: &mut dyn State,
    ) -> Result<Computed, Failure>;
}

/// The state that the request meets, with all that was logged before it. Functions pass failures on, but may stop early at `TooLarge`.
pub trait State {
    /// Where its record will stand.
    fn next(&self) -> LogPosition;

    /// An object.
    ///
    /// # Errors
    /// The request looked at more than one may, or the disk failed.
    fn get(&mut self, key: &Bytes) -> Result<Option<Object>, Failure>;

    /// The objects from the first key on and before the second one (`None`: to the end), in the order of their keys.
    ///
    /// # Errors
    /// As above.
    fn range(&mut self, from: &[u8], to: Option<&[u8]>) -> Result<Vec<(Bytes, Object)>, Failure>;

    /// The first objects of such a range: as many as fit into that number and these bytes, perhaps none. `true`: there are no more.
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

/// Those that every shard has.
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

/// The first key after all that begin so; `None`: there is none.
pub fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut after = prefix[..=last].to_vec();
    after[last] += 1;
    Some(after)
}

/// The outcome of a request whose function gave that answer.
pub(crate) fn outcome_of(answer: Object) -> Outcome {
    let mut results = Results::default();
    results.push(OpResult::Object(Some(Box::new(answer))));
    Outcome::Applied(results)
}

/// What the function answered. `None`: its operations could not run.
pub fn answer_of(outcome: &Outcome) -> Option<&Bytes> {
    let Outcome::Applied(results) = outcome else {
        return None;
    };
    let Some(OpResult::Object(Some(object))) = results.first() else {
        return None;
    };
    match &object.component(b"")?.value {
        Value::Data(answer) => Some(answer),
        Value::Counter(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_after_a_prefix_is_the_next_one() {
        assert_eq!(after_prefix(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(after_prefix(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(after_prefix(b"\xff"), None);
        assert_eq!(after_prefix(b""), None);
    }
}
