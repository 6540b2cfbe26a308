//! Live runs: injects faults into a cluster of real processes while clients work, then checks the clients' history.
//!
//! - `machines` controls the processes of any system, their sandboxes and the network.
//! - `system` is the interface of a system under test. `understudy` implements it, and so does `external` for a file.
//! - `workload` defines the clients' operations, and `faults` the faults. `etcd` has clients for etcd's protocol.
//! - `run` executes one run, and `harness` adds the command line and the output.
//! - `evidence` counts the observations behind a pass, and `recheck` finds the operations that must work again after
//!   the faults.
//! - `fidelity` uses the same processes and network without faults, and compares measurements with forecasts.
//!
//! Live runs do not use the simulator. The checkers read the history from its file.

#![allow(clippy::disallowed_types)] // Real processes are not deterministic anyway.

mod check;
pub mod cli;
mod clock;
mod disk;
pub mod etcd;
mod evidence;
pub mod external;
pub mod failovers;
pub mod faults;
pub mod fidelity;
mod final_operations;
pub mod harness;
mod kernel;
mod lane;
pub mod machines;
pub mod network;
mod pace;
pub mod process;
mod recheck;
pub mod recorder;
mod released;
pub mod report;
mod rng;
pub mod run;
mod sample;
pub mod sandbox;
mod shell;
mod supervisor;
pub mod system;
mod trimmed_log;
pub mod understudy;
mod worker;
pub mod workload;

use understudy_checker::{self as checker, duration, note, say};

pub use lane::Lane;
pub use worker::Load;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
