//! Keeps a data node within its memory limit. Three mechanisms work together:
//!
//! 1. `budget` divides the limit among caches, buffers and queues. `cgroup` finds the default limit.
//! 2. Large requests and responses borrow from one `pool`, which is fair to the clients.
//! 3. Shards, connections and small requests have no fixed share. So the node also measures its memory (`heap`),
//!    and near the limit admits new work only at a low rate (`throttle`).

mod budget;
pub(crate) mod cgroup;
pub mod heap;
pub mod pool;
mod throttle;

pub use budget::{Budget, LIMIT_BYTES_MIN};
pub use throttle::{THROTTLE, Throttle, Work};
