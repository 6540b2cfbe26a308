//! What a person types, the page for browsers, and what only these need.
//!
//! An `async fn` is compiled in each crate that awaits it. To keep builds short, functions that start a process return a boxed future.

mod backup;
mod commands;
mod page;
mod recovery;
mod version;

pub use commands::{Cli, main};
