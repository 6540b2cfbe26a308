//! Timeouts that measure the lack of progress, so that a transfer over a slow link is bounded only by the caller's deadline.
//!
//! The progress of a download is directly visible, but that of an upload is not: the kernel's send buffer and any proxy
//! accept megabytes long before the server has them. So the client sends an HTTP/2 ping after every 16 KiB. Every
//! HTTP/2 server acknowledges a ping when it reads it, which proves that the server's process has read all earlier
//! bytes. A frozen server acknowledges nothing, even while its kernel accepts data.
//!
//! - `frames` finds the frame boundaries in a connection's bytes.
//! - `socket` sends and receives the pings, and closes a connection that has gone silent.
//! - `link` holds what the socket has observed.
//! - `connector` makes such sockets.
//! - `monitor` tracks the request and response body of each call.
//! - `stall` decides when an attempt has stalled.

mod connector;
mod frames;
mod link;
mod monitor;
mod socket;
mod stall;

pub use connector::Connector;
pub use link::Congestion;
pub use monitor::{Monitor, Transfer};
pub use socket::KeepAlive;
pub use stall::AttemptLimit;

pub(crate) use link::Awaiting;
pub(crate) use stall::CallState;
