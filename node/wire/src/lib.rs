//! Conversions between the protocol's types and their wire formats: gRPC messages, and JSON in [`json`]. Usually a
//! function named `to_x` converts a message to the protocol's type, and a function named `x` converts the other way.
//!
//! This package has no service and sends no request, so every role can use it.

mod consent;
pub mod deadline;
mod failure;
pub mod grants;
mod ids;
pub mod json;
pub mod log_record;
pub mod manager_calls;
mod objects;
pub mod peer;
mod records;
pub mod saved;
pub mod stream;
pub mod tables;
mod unix_time;

pub use consent::{
    offer_object, open_updates, reply, to_consent, to_subscriber_request, vote_message,
};
pub use failure::{stream_failure, to_failure};
pub use ids::{
    conflict_id, log_position, request_id, subscriber_id, to_client_id, to_conflict_id,
    to_log_position, to_request_id, to_store_id,
};
pub use objects::{
    check_key, check_prefix, current_outcome, execute_response, key_of, object, object_or_absent,
    outcome, read_response, shard_of_keys, to_call, to_conflict_ref, to_content, to_resolution,
};
pub use unix_time::check_unix_ms;
