//! `RequestLog.ListConflicts` and `GetConflict`. A conflict is an orphan that could not be applied again, so the
//! operator has to resolve it.
//!
//! A conflict is stored as an object of its shard under a reserved key. Both calls therefore read at the primaries,
//! under their leases.

mod listing;
mod lookup;

pub(super) use listing::list;
pub(super) use lookup::get;

use bytes::Bytes;
use understudy_protocol::object::Object;
use understudy_protocol::record::conflict::{Conflict, is_reserved};
use understudy_protocol::store::StoreError;

/// Returns the user keys that the conflict's request changed, without reserved keys.
fn keys_of(conflict: &Conflict) -> Vec<Bytes> {
    let changes = conflict.request().changes.iter();
    changes
        .map(|change| change.key.clone())
        .filter(|key| !is_reserved(key))
        .collect()
}

fn decode(key: &Bytes, object: &Object) -> Result<Conflict, StoreError> {
    Conflict::of_object(object).map_err(|malformed| {
        let key = key.escape_ascii();
        StoreError::Corrupt(format!("the conflict under {key}: {malformed}"))
    })
}
