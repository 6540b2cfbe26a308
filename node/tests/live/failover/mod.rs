//! Tests processes that are killed, partitioned or restarted under load.

mod agent;
pub mod conflicts;
mod forced;
mod in_sync;
mod large_conflicts;
mod orphans;
mod process_faults;
mod stopped;
mod unreachable;
mod witness;
