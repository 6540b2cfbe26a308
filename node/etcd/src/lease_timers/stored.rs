//! The stored form of checkpoints and of the lease clock. Both are microseconds, as decimal digits.
//!
//! A native client can write anything to these objects. A malformed time counts as absent, which only delays expiry.

use crate::entry::parse_number;
use crate::lease::TTL_MAX;
use crate::namespace::{LEASE_CLOCK, lease_key};
use crate::refusal::Abort;
use crate::state::Overlay;
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_protocol::object::{Object, Value};
use understudy_protocol::request::Op;
use understudy_protocol::time::Duration;

/// The name of the component with a lease's checkpoint.
const CHECKPOINT: &[u8] = b"d";

/// One version of a lease's object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredLease {
    pub written_at: LogPosition,
    pub ttl_s: i64,
    pub checkpoint: Option<Duration>,
}

impl StoredLease {
    pub fn from_object(object: &Object) -> StoredLease {
        StoredLease {
            written_at: object.last.pair,
            ttl_s: parse_number(object).unwrap_or(0).clamp(0, TTL_MAX),
            checkpoint: parse_time(object, CHECKPOINT),
        }
    }

    /// Whether the revocation has begun, or the object has no valid TTL. Clients see such a lease as gone.
    pub fn is_ending(&self) -> bool {
        self.ttl_s == 0
    }

    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_s as u64 * 1_000)
    }
}

pub fn read_lease(state: &mut Overlay<'_>, id: i64) -> Result<Option<StoredLease>, Abort> {
    let found = state.read_internal(&lease_key(id))?;
    Ok(found.as_ref().map(StoredLease::from_object))
}

/// Replaces the entire object, so that components that a native client added cannot make the record fail.
pub fn write_checkpoint(state: &mut Overlay<'_>, id: i64, lease: &StoredLease, deadline: Duration) {
    let key = lease_key(id);
    state.write_internal(Op::Put {
        key: key.clone(),
        value: lease.ttl_s.to_string().into(),
    });
    state.write_internal(Op::SetComponent {
        key,
        name: Bytes::from_static(CHECKPOINT),
        value: deadline.0.to_string().into(),
    });
}

/// Removes the checkpoint with an operation that a nearly full disk still accepts.
pub fn remove_checkpoint(state: &mut Overlay<'_>, id: i64) {
    state.write_internal(Op::RemoveComponent {
        key: lease_key(id),
        name: Bytes::from_static(CHECKPOINT),
    });
}

pub fn read_clock(state: &mut Overlay<'_>) -> Result<Duration, Abort> {
    let found = state.read_internal(&Bytes::from_static(LEASE_CLOCK))?;
    let reading = found.and_then(|object| parse_time(&object, b""));
    Ok(reading.unwrap_or_default())
}

pub fn has_clock_of_this_epoch(state: &mut Overlay<'_>) -> Result<bool, Abort> {
    let found = state.read_internal(&Bytes::from_static(LEASE_CLOCK))?;
    Ok(found.is_some_and(|object| object.last.pair.epoch.0 == state.epoch()))
}

pub fn write_clock(state: &mut Overlay<'_>, reading: Duration) {
    state.write_internal(Op::Put {
        key: Bytes::from_static(LEASE_CLOCK),
        value: reading.0.to_string().into(),
    });
}

/// Accepts only the range of an `i64`, so that adding a TTL cannot overflow.
fn parse_time(object: &Object, component: &[u8]) -> Option<Duration> {
    let Value::Data(digits) = &object.component(component)?.value else {
        return None;
    };
    let micros: i64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    u64::try_from(micros).ok().map(Duration)
}
