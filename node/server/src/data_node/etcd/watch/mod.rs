//! etcd's `Watch` service. On each node, one follower of the log feeds all watches.
//!
//! ```text
//! log -> follower -> hub: the index finds the watches of a key -> inbox of a stream -> stream -> client
//!  `------------------------------ behind: what a stream missed ------------------------^
//! ```
//!
//! A record is decoded once (`changes`), and costs nothing for the watches and streams that it does not affect. The
//! follower never waits for a client. A stream whose inbox overflows loses its contents, and reads them from the log
//! when its client reads again. A watch that starts at an older revision also reads from the log.

mod behind;
mod changes;
mod follower;
pub mod hub;
mod index;
mod requests;
mod service;
mod stream;
mod watching;
