//! The rule by which etcd's compaction removes old values from the shard's log and from its dedup entries.
//!
//! A dedup entry holds a response, which may include previous values. Nodes retry a call only for seconds, so the
//! entries of their own client ids can expire with the history. Native clients keep their entries.

use crate::namespace::COMPACTED;
use crate::revision;
use understudy_proto::{ClientId, Version};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::policy::CompactionRule;
use understudy_protocol::time::Duration;

/// The time for which a node retries a call, the same as etcd's timeout.
pub const REQUEST_TIMEOUT_MS: u64 = 7_000;
/// The last 32 bits of a node's client ids. 42 random bits remain to separate the ids of one millisecond.
const NODE_CLIENT_TAG: u32 = u32::from_be_bytes(*b"etcd");

/// Returns a client id under which a node may run the calls of etcd clients.
pub fn node_client_id(unix_ms: u64, random: u128) -> ClientId {
    ClientId::from_parts(unix_ms, (random << 32) | u128::from(NODE_CLIENT_TAG))
}

/// Returns the rule for the etcd namespace. The record of the compacted revision stays, because a watch may start there.
pub fn compaction_rule(delay_ms: u64) -> CompactionRule {
    CompactionRule {
        key: COMPACTED,
        first_kept: |object, _| compacted_version(object?),
        delay: Duration::from_millis(delay_ms),
        outcome_delay: Duration::from_millis(delay_ms.max(REQUEST_TIMEOUT_MS)),
        expires_outcomes_of: |client| client.0 as u32 == NODE_CLIENT_TAG,
    }
}

fn compacted_version(object: &Object) -> Option<Version> {
    let Value::Data(digits) = &object.component(b"")?.value else {
        return None;
    };
    let compacted = std::str::from_utf8(digits).ok()?.parse().ok()?;
    revision::to_version(compacted, object.last.pair.epoch)
}
