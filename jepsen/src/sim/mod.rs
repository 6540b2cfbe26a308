//! The simulated cluster: real replicas, tables and controllers under virtual time, on modelled disks and a modelled network.
//!
//! `world` says what can happen, drawn from the seed, and `setup` how the cluster begins; `simulation` runs it. `node`, `managers` and
//! `client` are the twins of the real ones; `workload` is what clients do, and `programs` what others do; `network`, `node/disk.rs`,
//! `faults`, `lasting`, `stop` and `recovery` make it hard; `checks` and `rest` look, `patience` says for how long, and `history` is what
//! clients saw. `seeds` runs many worlds.

mod agent;
mod checks;
pub mod cli;
mod client;
mod distribution;
mod env;
mod event;
mod faults;
mod future;
mod history;
mod lasting;
mod managers;
mod network;
mod node;
mod patience;
mod programs;
mod recovery;
mod releases;
mod rest;
mod seed_report;
pub mod seeds;
mod setup;
mod simulation;
mod sites;
mod stop;
mod trace;
mod workload;
mod world;

pub use future::Future;
pub use seed_report::{SeedReport, SeedResult, Statistics};
pub use simulation::Simulation;
pub use trace::TraceMode;
