//! Tests a system that a TOML file describes, with clients that are programs in any language.
//!
//! - `cli` combines the flags with the `file`, and `nemesis` selects the faults. `init` writes an example.
//! - `property` decides what the history must satisfy, and `custom` is the workload of the user's `generator`.
//! - `system` starts the servers in their `environment`. It runs the `trial` and detects `status` before the faults.
//! - `client` speaks the `protocol` with a `program`, whose standard error goes to a `log`.

pub(super) mod cli;
mod client;
mod custom;
mod environment;
mod file;
mod generator;
mod init;
mod log;
mod nemesis;
mod program;
mod property;
mod protocol;
mod retry;
mod status;
mod system;
mod trial;

pub use init::Init;
pub(super) use nemesis::is_supported;

#[cfg(test)]
mod tests;
