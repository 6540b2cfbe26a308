//! Understudy's test harness.
//!
//! `sim` is a simulated cluster with its faults and workload. `live` injects faults into real processes, with its own
//! faults and workloads. `checker`, a separate package, reads and checks histories from `live` and from other systems.
//! Each of the three has its commands in a `cli` module.

pub mod dice;
#[cfg(feature = "live")]
pub mod live;
pub mod sim;

pub use understudy_checker as checker;
pub use understudy_checker::{duration, note, say};
