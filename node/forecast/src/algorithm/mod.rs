//! The replication algorithms that can be forecast, one per file.
//!
//! An algorithm decides how its servers handle transactions, messages and completed writes. The module `world`
//! simulates clients, links, processors, disks and outages, and takes the measurements.
//!
//! To add an algorithm, implement [`Algorithm`] in a file here; its documentation has an example. Then give it a `Kind`
//! and an entry of `ALGORITHMS` in `scenario/algorithms.rs`, and a line in [`run`].

mod eager_everywhere;
mod eager_primary;
mod lazy_everywhere;
mod lazy_primary;
mod pending;
mod product;
mod rounds;
mod shared_store;
mod sizes;
mod urgency;

pub use crate::scenario::ALGORITHMS;
pub use crate::world::Algorithm;

use crate::result::Measured;
use crate::scenario::{Kind, Scenario};
use crate::world::simulate;

/// Runs a scenario once, with the algorithm that it names.
pub fn run(scenario: &Scenario, seed: u64) -> Measured {
    match scenario.replication.algorithm.kind {
        Kind::Lazy => simulate::<product::Product<false>>(scenario, seed),
        Kind::InSync => simulate::<product::Product<true>>(scenario, seed),
        Kind::LazyPrimary => simulate::<lazy_primary::LazyPrimary>(scenario, seed),
        Kind::LazyEverywhere => simulate::<lazy_everywhere::LazyEverywhere>(scenario, seed),
        Kind::EagerPrimary => simulate::<eager_primary::EagerPrimary>(scenario, seed),
        Kind::EagerEverywhere => simulate::<eager_everywhere::EagerEverywhere>(scenario, seed),
        Kind::SharedStore => simulate::<shared_store::SharedStore>(scenario, seed),
    }
}
