//! Simulated data nodes. `host` is the machine with its clock and `disk`, and `process` and `running` are the process
//! on it.

mod calls;
mod damage;
mod disk;
mod follow;
mod grants;
mod host;
mod leave;
mod links;
mod platform;
mod process;
mod reads;
mod running;
mod scrub;
mod seals;
mod start_check;
mod step;
mod tables;
mod transactions;

pub use host::Host;
#[cfg(test)]
pub use links::STALLS_SPLITS;
pub use process::Process;
