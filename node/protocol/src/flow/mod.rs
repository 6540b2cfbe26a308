//! Flow control between two nodes. All shards, on all data threads, share one connection to a peer.
//!
//! - `queue` decides what is sent next: one queue for each shard, served by priority, with large messages split into pieces.
//! - `window` decides how much may be in flight: what the link carries in one round trip plus a short queueing delay.
//! - `label` classifies a message for the queue.
//! - `merge` lets the receiver combine a shard's consecutive messages.
//!
//! So a backlog waits in this process, where a new record can overtake it, and not in the network, where nothing can.
//!
//! # Why the invariants hold
//!
//! The replication protocol tolerates lost, delayed and reordered messages, and this module only delays, drops or merges them.
//! The peer confirms batches of messages with *receipts*. A receipt means only that bytes have reached the peer's
//! process. It is never taken for an acknowledgement that a record is durable.
//!
//! For convergence (I13), every queued message is eventually sent or the connection ends. A batch can always be sent
//! when no receipt is outstanding, lower priorities keep a share of the link, and shards of one priority are served
//! fairly. The messages of one shard stay in order, so a replication heartbeat (pulse) never makes a replica believe
//! that a queued record or chunk was lost. Only the messages of transactions across shards, which need no order, may be
//! overtaken.

mod label;
mod merge;
mod queue;
mod window;

pub use label::Label;
pub use merge::merge;
pub use queue::{Batch, Piece, SendQueue};
