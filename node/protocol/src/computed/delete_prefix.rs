//! The built-in function that atomically deletes all objects whose keys start with the input. It returns their number
//! in decimal digits.

use super::{Computed, State, after_prefix};
use crate::request::Op;
use bytes::Bytes;
use understudy_proto::failure::Failure;

/// The function's name in requests.
pub const DELETE_PREFIX: &str = "delete-prefix";

pub(super) fn delete_prefix(prefix: &Bytes, state: &mut dyn State) -> Result<Computed, Failure> {
    let objects = state.range(prefix, after_prefix(prefix).as_deref())?;
    let response = objects.len().to_string().into();
    let ops = objects.into_iter().map(|(key, _)| Op::Delete { key });
    Ok(Computed {
        is_cleanup: true,
        deleted_prefix: Some(prefix.clone()),
        ops: ops.collect(),
        response,
    })
}
