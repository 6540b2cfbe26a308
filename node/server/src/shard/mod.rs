//! The shards of a node: the data threads that drive the pure replica state machines, and the interface to those
//! threads.
//!
//! `host` is that interface, `command` defines the requests to a thread, and `mailbox` queues them. `driver` is a
//! thread's loop, whose counterpart in the simulator is the simulated host. `environment` holds the node's resources
//! that a driver uses. `responder` returns responses to callers. `counts` and `usage` hold statistics, and `traced`
//! adds spans to traced writes. `delivery` passes messages to the threads. `admission` bounds the queued bytes.
//! `etcd_leases` holds the timers of etcd leases.
//! `tail` passes new records to readers of a log, and `log_watchers` wakes these readers. `scouts` wakes the readers
//! that wait for certain keys, which `scout_feeds` reports. `threads` chooses the thread of each replica, and
//! `rounds` lets the threads share syncs and frames.

pub mod admission;
mod command;
mod counts;
mod delivery;
mod driver;
mod environment;
mod etcd_leases;
mod host;
mod log_watchers;
mod mailbox;
mod pace;
pub mod responder;
pub mod rounds;
mod scout_feeds;
mod scouts;
mod tail;
mod threads;
mod traced;
mod usage;

pub use command::{ClientWrite, DedupLookup, PrimaryState, ReadMode, ShardView};
pub use counts::Counts;
pub use delivery::Delivery;
pub use environment::{Environment, condition};
pub use etcd_leases::EtcdLeases;
pub use host::ShardHost;
pub use pace::NodePace;
pub use responder::{ReadResponder, Responder, StreamReply, StreamSink};
pub use scout_feeds::{may_touch, touched_keys};
pub use scouts::{Scout, Waiter};
pub use tail::Tail;
pub use threads::Group;
pub use usage::Traffic;
