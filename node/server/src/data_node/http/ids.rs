//! Generates request ids for HTTP writes that have none. The node acts as one ordinary client for each caller name,
//! because a session belongs to the caller that opened it.
//!
//! Callers see these ids, and one of them might continue the sequence as if the client id were its own. Another write
//! that then got the same number would be mistaken for a retry. So sequence numbers advance in random steps.

use parking_lot::Mutex;
use std::collections::HashMap;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_runtime::clock;

/// The maximum number of caller names. At the limit, all callers get new client ids.
const NAMES_MAX: usize = 4_096;
/// The maximum step between two sequence numbers, which leaves enough numbers for 2^44 writes.
const STEP_MAX: u32 = 1 << 20;

#[derive(Debug, Default)]
pub struct Ids {
    /// The last request id of each caller name.
    last: Mutex<HashMap<Box<str>, RequestId>>,
}

impl Ids {
    /// Returns the next request id for the caller `owner`, which is empty for an anonymous caller.
    pub fn take(&self, owner: &str) -> RequestId {
        let mut names = self.last.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(owner) {
            names.clear();
        }
        let last = names
            .entry(owner.into())
            .or_insert_with(|| new_client(clock::unix_ms()));
        last.sequence.0 += 1 + u64::from(rand::random::<u32>() % STEP_MAX);
        *last
    }

    /// Replaces a client id that the cluster has ended or refuses. Does nothing if a concurrent request has replaced it
    /// already.
    pub fn replace(&self, owner: &str, refused: ClientId, table_time_ms: Option<u64>) {
        let mut names = self.last.lock();
        let last = names.get_mut(owner);
        if let Some(last) = last.filter(|last| last.client == refused) {
            *last = new_client(table_time_ms.unwrap_or_else(clock::unix_ms));
        }
    }
}

fn new_client(time_ms: u64) -> RequestId {
    RequestId {
        client: ClientId::from_parts(time_ms, rand::random()),
        sequence: Sequence(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_client_is_replaced_once() {
        let ids = Ids::default();
        let (first, second) = (ids.take("a"), ids.take("a"));
        assert_ne!(ids.take("b").client, first.client);
        assert!(Sequence(0) < first.sequence && first.sequence < second.sequence);
        ids.replace("a", first.client, Some(7));
        let next = ids.take("a");
        assert_eq!(next.client.unix_ms(), 7);
        ids.replace("a", second.client, None);
        assert_eq!(ids.take("a").client, next.client);
    }
}
