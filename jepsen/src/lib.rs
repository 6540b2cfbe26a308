//! Understudy's test harness.
//!
//! `sim` is a simulated cluster with its faults and workload. `live` injects faults into real processes, with its own
//! faults and workloads. `checker` reads and checks histories from `live` and from other systems.
//! Each of the three has its commands in a `cli` module. `live` and `checker` are separate packages.

mod rng;
pub mod sim;

pub use understudy_checker as checker;
pub use understudy_checker::{duration, note, say};
#[cfg(feature = "live")]
#[doc(inline)]
pub use understudy_live as live;

/// The independent streams of random numbers.
pub mod dice {
    pub use crate::rng::{Dice, Purpose, SeededRng};
}
