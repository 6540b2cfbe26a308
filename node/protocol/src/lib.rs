//! All decisions of Understudy's replication protocol, as state machines without clocks, I/O, async or global state.
//!
//! A *driver* (a node's thread, the simulator, or a scenario test) supplies the time and the inputs, and carries out
//! the effects.

pub mod assignment;
pub mod backup;
pub mod codec;
pub mod computed;
pub mod consent;
pub mod declined;
pub mod dedup;
pub mod detector;
pub mod evaluate;
pub mod expiry_pace;
pub mod features;
pub mod feed;
pub mod fence;
pub mod flow;
pub mod histogram;
#[cfg(feature = "invariants")]
pub mod invariants;
pub mod lost_outcomes;
pub mod mutant;
pub mod object;
pub mod outcome;
pub mod pace;
pub mod policy;
pub mod record;
pub mod replicas;
pub mod request;
mod staged;
pub mod startup;
pub mod store;
mod ticks;
pub mod time;
pub mod transaction;
pub mod ttl;
pub mod writers;

// With the feature `mutants`, `build.rs` compiles a copy of these modules into which it injects deliberate bugs.
#[cfg(not(feature = "mutants"))]
pub mod control;
#[cfg(not(feature = "mutants"))]
pub mod shard;
#[cfg(not(feature = "mutants"))]
pub mod tables;
#[cfg(not(feature = "mutants"))]
pub mod testing;
#[cfg(feature = "mutants")]
include!(concat!(env!("OUT_DIR"), "/with_mutants.rs"));
