//! Runs of real processes: a cluster of the given binary is broken while clients work, and their history is judged.
//!
//! `machines` (processes, their sandboxes, the network) breaks anything; `system` says what a system has to offer to be tested, and
//! `understudy` is one; `workload` and `faults` say what clients do and what goes wrong; `run` puts them together, and `harness`
//! does what else a program needs. Nothing of the simulator is used, and what is judged is what stands in the history's file.
//! `etcd` has clients for every system that speaks etcd's protocol.
//! `fidelity` works with the same processes and network, and breaks nothing: it compares them with forecasts.

#![allow(clippy::disallowed_types)] // Real processes are not deterministic anyway.

pub mod cli;
mod clock;
mod disk;
pub mod etcd;
pub mod faults;
pub mod fidelity;
pub mod harness;
mod kernel;
pub mod machines;
pub mod network;
pub mod process;
pub mod recorder;
pub mod report;
pub mod run;
pub mod sandbox;
pub mod system;
pub mod understudy;
mod worker;
pub mod workload;

pub use worker::Load;

#[cfg(test)]
mod tests;
