//! The expiry time of an object, as reads return it.
//!
//! Programs construct [`Object`] by listing its fields, so it cannot get a field for the time. The calls whose names end
//! in `with_expiry` return the time beside the object.

use crate::object::Object;
use std::time::Duration;
use understudy_proto::v1;

/// The time at which an object expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiry {
    /// The time in milliseconds since 1970, on the cluster's clock.
    pub at_ms: u64,
    /// The time that the object had left when it was read. Zero means that the primary is about to delete the object.
    /// `None` if the node had not learned the cluster's time yet.
    pub ttl: Option<Duration>,
}

impl Expiry {
    /// Returns the expiry time in a protobuf message, or `None` if the object never expires.
    pub fn of(wire: &v1::Object) -> Option<Expiry> {
        Some(Expiry {
            at_ms: wire.expires_at_ms?,
            ttl: wire.ttl_ms.map(Duration::from_millis),
        })
    }
}

/// An object and its expiry time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectWithExpiry {
    pub object: Object,
    /// `None` if the object never expires.
    pub expiry: Option<Expiry>,
}

impl ObjectWithExpiry {
    pub fn new(object: Object, expiry: Option<Expiry>) -> ObjectWithExpiry {
        ObjectWithExpiry { object, expiry }
    }
}

impl From<v1::Object> for ObjectWithExpiry {
    fn from(wire: v1::Object) -> ObjectWithExpiry {
        let expiry = Expiry::of(&wire);
        ObjectWithExpiry::new(Object::from(wire), expiry)
    }
}

/// Converts a time to live to whole milliseconds. The result is rounded up so that no object expires early, and is at
/// least 1 because 0 would remove the time to live.
pub fn ttl_ms(ttl: Duration) -> u64 {
    let ms = ttl.as_nanos().div_ceil(1_000_000);
    u64::try_from(ms).unwrap_or(u64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_to_live_is_rounded_up_and_never_becomes_zero() {
        assert_eq!(ttl_ms(Duration::ZERO), 1);
        assert_eq!(ttl_ms(Duration::from_nanos(1)), 1);
        assert_eq!(ttl_ms(Duration::from_millis(1)), 1);
        assert_eq!(ttl_ms(Duration::from_micros(1_001)), 2);
        assert_eq!(ttl_ms(Duration::MAX), u64::MAX);
    }

    #[test]
    fn an_object_has_an_expiry_even_if_the_remaining_time_is_unknown() {
        let mut wire = v1::Object::default();
        assert_eq!(Expiry::of(&wire), None);
        wire.expires_at_ms = Some(7);
        let (at_ms, ttl) = (7, None);
        assert_eq!(Expiry::of(&wire), Some(Expiry { at_ms, ttl }));
        wire.ttl_ms = Some(0);
        let ttl = Some(Duration::ZERO);
        assert_eq!(Expiry::of(&wire), Some(Expiry { at_ms, ttl }));
    }
}
