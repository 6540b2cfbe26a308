//! The JSON format of objects, requests and responses, which the commands read and print and the nodes' HTTP API uses.
//!
//! The format is a contract (docs/reference/cli/README.md, pinned by tests): existing names never change, and additions get new names.

mod binary;
mod documents;
mod expiry;
mod fields;
mod lines;
mod responses;
mod tree;

pub use binary::{from_base64, from_hex, from_json, to_json, to_text};
pub use documents::{encode_written, found_document};
pub use expiry::Expiry;
pub use fields::Fields;
pub use lines::{Line, parse, parse_fields};
pub use responses::{
    change_json, event_json, explained_json, failed_text, failure_json, found_json, level_text,
    location_text, object_json, open_update_json, outcome_fields, outcome_text, parts_json,
    position_from_json, position_json, request_id_json, wire_value_json, written_json,
};
pub use tree::Tree;
