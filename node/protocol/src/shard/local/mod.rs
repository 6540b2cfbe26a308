//! The replica state that both roles share: `LocalReplica`. Nothing here depends on a role.
//!
//! - `replica` defines the state. `generation` tracks one *generation*: a set of objects, dedup entries and log. A replica
//!   has a *live* generation, and a *staged* one while it receives a snapshot or a delta.
//! - `overlay` (built on `in_flight`) holds writes that are not durable yet, and `uncommitted` the records after the
//!   commit point. `batches` tracks which batches are durable. `mode` converts between `lazy` and `in_sync`.
//! - `log` appends records at a primary, and `apply` at a follower (`received` decodes one record). `clock`
//!   gives new records their time.
//! - `undo` removes records from the end of the log, and `orphans` keeps them until they are reconciled. `salvage`
//!   saves the records that cannot be undone.
//! - `snapshot` and `delta` stage new contents and make them live. `committed_dedup` and `scrub` provide data for
//!   sending and comparing contents.
//! - `split` copies the contents into the shard's children, and `heir` makes such a copy live.
//! - `reading` serves reads, and `age` bounds their staleness. `newest_range` reads key ranges for writes.
//! - `beacon` responds to a primary's lease requests, and `witness` tracks the leases granted.
//! - `disk_space` decides which writes a nearly full disk accepts. `broken` handles a failed replica, and `damage`
//!   delays reopening it.
//! - `mutants` contains deliberate bugs that test the simulator's checks.

mod age;
mod apply;
mod batches;
mod beacon;
mod broken;
mod clock;
mod committed_dedup;
mod damage;
mod delta;
pub mod disk_space;
mod fate;
mod generation;
mod heir;
mod in_flight;
mod log;
mod mode;
#[cfg(feature = "mutants")]
mod mutants;
mod newest_range;
mod orphans;
mod overlay;
mod reading;
mod received;
mod replica;
mod salvage;
pub mod scrub;
mod snapshot;
mod split;
mod uncommitted;
mod undo;
mod witness;

pub use delta::StagedDelta;
pub use log::LogView;
pub use newest_range::ReadBudget;
pub use orphans::OrphanProgress;
pub use replica::{AssignedRole, LocalReplica, Settings, Steps, storage_failure};
pub use salvage::Salvage;
