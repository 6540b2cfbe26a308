//! Keeps a data node within its memory limit. Two mechanisms work together:
//!
//! 1. `budget` divides the limit among caches, buffers and queues. `cgroup` finds the default limit.
//! 2. Shards, connections and requests in flight have no fixed share. So the node also measures its memory (`heap`),
//!    and near the limit admits new work only at a low rate (`throttle`).

pub mod backlog;
mod budget;
pub(crate) mod cgroup;
pub mod heap;
mod throttle;

pub use budget::{Budget, LIMIT_BYTES_MIN};
pub use throttle::{THROTTLE, Throttle, Work};
