//! The messages of `ExecuteStream`, which carry nearly all writes and reads, without the cost of the generated code.
//!
//! [`RequestBatch`] decodes common requests into reused allocations, and [`encode_executed`] and [`encode_read`] encode
//! common responses straight from the protocol's types. Anything else is left to prost. Property tests check that the
//! results equal prost's.

mod request;
mod response;
#[cfg(test)]
mod tests;

pub use request::RequestBatch;
pub use response::{DIRECT_BYTES_MAX, Origin, encode_executed, encode_read};

/// Returns the key of a field with a varint. The key of a field below 16 is a single byte.
const fn varint_key(field: u8) -> u8 {
    field << 3
}

/// Returns the key of a field with bytes, a string or a message.
const fn bytes_key(field: u8) -> u8 {
    field << 3 | 2
}
