//! Tests `Copies`, the set of replicas that one driver steps.

mod bounds;
mod catching_up;
mod compaction;
mod memory;
mod process;
mod rows;
mod slow_links;
