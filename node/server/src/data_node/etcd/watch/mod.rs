//! The service `Watch`: one follower of the log for each node feeds all its watches.
//!
//! ```text
//! log -> follower -> hub: the index finds the watches of a key -> inbox of a stream -> stream -> client
//!  `------------------------------ behind: what a stream missed ------------------------^
//! ```
//!
//! A record is decoded once (`changes`), and costs nothing for the watches and streams that it does not concern. The follower never waits
//! for a client. A stream whose inbox is full loses what is in it, and reads that from the log when its client reads again. So does a watch
//! that begins in the past.

mod behind;
mod changes;
mod follower;
pub mod hub;
mod index;
mod requests;
mod service;
mod stream;
mod watching;
