//! The simulated cluster: the real replicas, tables and controllers under virtual time, on modelled disks and a
//! modelled network.
//!
//! - `world` and `tuning` draw a run's parameters from the seed, `setup` builds the initial cluster, `simulation` runs
//!   it, and `seeds` runs many seeds.
//! - `node`, `managers` and `client` are the simulated counterparts of the real processes.
//! - `workload` generates the clients' requests, and `programs` models other programs that use the cluster.
//! - `network`, `node/disk.rs`, `faults`, `permanent_fault`, `stop` and `recovery` inject faults.
//! - `expiry` adds times to live and wrong wall clocks, and `mode_changes` changes the modes of the namespaces.
//! - `maintenance` adds the operator's changes of settings, and graceful stops of single nodes.
//! - `transactions` replaces the namespaces by one with transactions across shards, and `growth` by one that grows.
//! - `releases` decides which release each member runs, and `upgrade` plans rolling upgrades.
//! - `checks` verifies invariants, `idle_check` verifies that an idle cluster changes nothing, `timeout` limits the wait for
//!   convergence, and `history` records what clients observed.

mod agent;
mod checks;
pub mod cli;
mod client;
mod distribution;
mod env;
mod event;
mod expiry;
mod faults;
mod future;
mod growth;
mod history;
mod idle_check;
mod maintenance;
mod managers;
mod mode_changes;
mod network;
mod node;
mod permanent_fault;
mod programs;
mod progress;
mod recovery;
mod releases;
mod seed_report;
pub mod seeds;
mod setup;
mod simulation;
mod sites;
mod stop;
mod timeout;
mod trace;
mod transactions;
mod tuning;
mod upgrade;
mod workload;
mod world;

pub use future::Future;
pub use seed_report::{SeedReport, SeedResult, Statistics};
pub use simulation::Simulation;
pub use trace::TraceMode;
