//! What every role may touch: the copy of a shard that this process holds. It knows no role.
//!
//! - `copy` has the state, `generation` that of one generation of the contents. `overlay` (on `in_flight`) is what is not on the
//!   disk yet, `uncommitted` what is not committed, and `batches` tells how far the disk is.
//! - `log` appends records at a primary, `apply` at a copy that follows (`received`: one of them); `undo` takes records back, and
//!   `orphans` is the log that they go to. `salvage` saves what cannot be undone.
//! - `full_copy` and `delta` put other contents in place. `committed_dedup` and `scrub` help whoever sends or compares contents.
//! - `reading` is what readers see, `age` how old that is.
//! - `beacon` answers the beacons of primaries, and `witness` knows how long the copy stands by that.
//! - `disk_space` is what is taken while the disk is nearly full, `broken` what becomes of a copy that cannot go on, `damage` how
//!   long it is left alone.
//! - `mistakes` are built in on purpose.

mod age;
mod apply;
mod batches;
mod beacon;
mod broken;
mod committed_dedup;
mod copy;
mod damage;
mod delta;
pub mod disk_space;
mod full_copy;
mod generation;
mod in_flight;
mod log;
#[cfg(feature = "mutants")]
mod mistakes;
mod newest_range;
mod orphans;
mod overlay;
mod reading;
mod received;
mod salvage;
pub mod scrub;
mod uncommitted;
mod undo;
mod witness;

pub use copy::{AssignedRole, LocalCopy, Settings, Steps, storage_failure};
pub use delta::StagedDelta;
pub use log::LogView;
pub use newest_range::Allowance;
pub use orphans::OrphanProgress;
pub use salvage::Salvage;
