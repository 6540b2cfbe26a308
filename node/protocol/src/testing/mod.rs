//! What simulations and tests have in place of a node's store, clients and tables: it keeps the same contracts, without clock,
//! I/O or threads.
//!
//! Plain code, always compiled, used by no server.

mod clients;
mod functions;
mod history;
mod link;
#[cfg(feature = "mutants")]
mod mistakes;
mod store;
mod tables;

pub use clients::KnownClients;
pub use functions::TestFunctions;
pub use history::History;
pub use link::LimitedLink;
pub use store::{MemoryStore, Part, Reads};
