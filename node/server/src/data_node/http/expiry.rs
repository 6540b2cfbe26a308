//! Converts the HTTP parameters for a time to live to `Expire` operations.

use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::failure::Failure;
use understudy_proto::limits::{EXPIRES_AT_MS_MAX, TTL_MS_MAX};
use understudy_proto::v1::{self, op};

/// The query parameters of a write that set an expiry time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryParams {
    pub ttl_ms: Option<u64>,
    pub at_ms: Option<u64>,
    pub only_if_unset: bool,
}

impl ExpiryParams {
    /// Returns the operation that sets the object's expiry time.
    pub fn set(self, key: &Bytes) -> Result<v1::Op, Failure> {
        let (after_ms, at_ms) = match (self.ttl_ms, self.at_ms) {
            (Some(ttl_ms), None) => (in_range("ttl_ms", ttl_ms, TTL_MS_MAX)?, 0),
            (None, Some(at_ms)) => (0, in_range("at_ms", at_ms, EXPIRES_AT_MS_MAX)?),
            _ => {
                let why = "give either ttl_ms or at_ms; DELETE removes a time to live";
                return Err(Failure::field("ttl_ms", why));
            }
        };
        Ok(to_op(op::Expire {
            key: key.clone(),
            after_ms,
            only_if_unset: self.only_if_unset,
            at_ms,
        }))
    }

    /// Returns the operation that follows a put, if the put has a time to live.
    pub fn after_put(self, key: &Bytes) -> Result<Option<v1::Op>, Failure> {
        if self.only_if_unset {
            let why = "a put replaces the object's time to live, so only_if_unset has no meaning";
            return Err(Failure::field("only_if_unset", why));
        }
        let is_given = self != ExpiryParams::default();
        is_given.then(|| self.set(key)).transpose()
    }

    /// Refuses the parameters on a call that would ignore them.
    pub fn refuse(self) -> Result<(), Failure> {
        if self == ExpiryParams::default() {
            return Ok(());
        }
        let why = "DELETE does not take ttl_ms, at_ms or only_if_unset";
        Err(Failure::field("query", why))
    }
}

/// Returns the operation that removes the object's time to live.
pub fn remove(key: &Bytes) -> v1::Op {
    to_op(op::Expire {
        key: key.clone(),
        ..op::Expire::default()
    })
}

/// Returns operations that give a time to live to each object that `ops` write a value to, unless the object has one.
pub fn for_written(ops: &[v1::Op], ttl_ms: u64) -> Result<Vec<v1::Op>, Failure> {
    use op::Kind::{Add, Append, Put, SetComponent};
    let writes_value =
        |op: &&v1::Op| matches!(op.kind, Some(Put(_) | SetComponent(_) | Add(_) | Append(_)));
    let writes = ops.iter().filter(writes_value);
    let keys: BTreeSet<&Bytes> = writes.filter_map(understudy_wire::key_of).collect();
    if keys.is_empty() {
        let why = "ttl_ms needs a put, set, add or append; use the operation expire";
        return Err(Failure::field("ttl_ms", why));
    }
    let params = ExpiryParams {
        ttl_ms: Some(ttl_ms),
        at_ms: None,
        only_if_unset: true,
    };
    keys.into_iter().map(|key| params.set(key)).collect()
}

/// Refuses 0, which an `Expire` would take for "never".
fn in_range(field: &str, ms: u64, limit: u64) -> Result<u64, Failure> {
    match (1..=limit).contains(&ms) {
        true => Ok(ms),
        false => Err(Failure::field(field, format!("{field} is 1 to {limit}"))),
    }
}

fn to_op(expire: op::Expire) -> v1::Op {
    let kind = Some(op::Kind::Expire(expire));
    v1::Op { kind }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_parameters_are_refused_unless_they_name_one_time() {
        let key = Bytes::from_static(b"k");
        let params = |ttl_ms, at_ms, only_if_unset| ExpiryParams {
            ttl_ms,
            at_ms,
            only_if_unset,
        };
        assert!(params(Some(1), None, true).set(&key).is_ok());
        assert_eq!(params(None, None, false).after_put(&key), Ok(None));
        assert!(params(Some(1), None, true).after_put(&key).is_err());
        assert!(params(Some(1), None, false).refuse().is_err());
        for (ttl_ms, at_ms) in [
            (None, None),
            (Some(0), None),
            (None, Some(0)),
            (Some(1), Some(1)),
        ] {
            assert!(params(ttl_ms, at_ms, false).set(&key).is_err());
        }
        assert!(for_written(&[remove(&key)], 5).is_err());
    }
}
