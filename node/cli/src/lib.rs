//! The command line, the web page of the admin port, and the code that only these two use.
//!
//! An `async fn` is compiled in each crate that awaits it. To keep builds short, functions that start a process return a boxed future.

mod backup;
mod commands;
mod each_node;
mod expiry_change;
mod half_applied;
mod page;
mod recovery;
mod shard_trouble;
mod status_figures;
mod version;

pub use commands::{Cli, main};
pub use understudy_runtime::memory::heap::set_release_hook;
