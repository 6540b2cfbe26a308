//! Connections to single servers, and the calls on them. This module knows no routes, and never tries a second server.

pub(crate) mod channel;
mod connection_task;
pub(crate) mod expected_cluster;
mod pending_requests;
pub(crate) mod pipe;
pub mod progress;
pub(crate) mod retry_budget;
pub(crate) mod server;
pub(crate) mod status;
mod stream_codec;
pub(crate) mod stream_item;
pub(crate) mod stubs;
