//! The shared types of Understudy: ids, limits, failure reasons, and the messages of package `understudy.v1`.
//!
//! This crate contains only data types. `ids` has a newtype for every id and count that could be confused with another.
//! `limits` has every limit, with the behaviour at that limit. `failure` has the reasons that a caller can act on. `v1`
//! is generated from the `.proto` files, with tonic stubs if the feature `grpc` is on.

pub mod address;
mod attempts;
#[cfg(feature = "grpc")]
pub mod codec;
pub mod failure;
pub mod ids;
pub mod large_file;
pub mod limits;
pub mod member_name;
#[cfg(feature = "grpc")]
pub mod no_answer;
pub mod scope;
pub mod shard_of_key;
pub mod shell;

pub use ids::*;

/// Names of earlier versions.
#[cfg(feature = "grpc")]
#[doc(hidden)]
pub mod unheard {
    pub use crate::no_answer::{NoAnswer as Unheard, why_no_answer as why_unheard};
}

/// The messages (and with feature `grpc` the stubs) generated from `proto/understudy/v1/*.proto`.
#[allow(missing_debug_implementations, clippy::all)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/understudy.v1.rs"));
}

include!(concat!(env!("OUT_DIR"), "/calls.rs"));

/// The encoded file descriptor set, for server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/understudy.v1.bin"));
