//! Every decision of Understudy's replication protocol, as state machines without clock, I/O, async or globals.
//!
//! Whoever drives them (the node's threads, the simulator, a transcript) gives time and inputs and carries out effects.

pub mod assignment;
pub mod codec;
pub mod computed;
pub mod consent;
pub mod copies;
pub mod declined;
pub mod dedup;
pub mod detector;
pub mod evaluate;
pub mod features;
pub mod feed;
pub mod fence;
pub mod flow;
pub mod invariants;
pub mod mutant;
pub mod object;
pub mod outcome;
pub mod pace;
pub mod policy;
pub mod record;
pub mod request;
pub mod saved;
mod staged;
pub mod startup;
pub mod store;
mod ticks;
pub mod time;
pub mod writers;

// In these are the rules into which `build.rs` builds mistakes with the feature `mutants`: it then compiles a copy of them.
#[cfg(not(feature = "mutants"))]
pub mod control;
#[cfg(not(feature = "mutants"))]
pub mod shard;
#[cfg(not(feature = "mutants"))]
pub mod tables;
#[cfg(not(feature = "mutants"))]
pub mod testing;
#[cfg(feature = "mutants")]
include!(concat!(env!("OUT_DIR"), "/with_mistakes.rs"));
