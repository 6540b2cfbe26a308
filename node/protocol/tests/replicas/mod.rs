//! Tests `Replicas`, the set of replicas that one driver steps.

mod bounds;
mod catching_up;
mod compaction;
mod cut_off;
mod idempotency_keys;
mod large_objects;
mod log_budget;
mod log_holds;
mod mass_expiry;
mod memory;
mod process;
mod rows;
mod slow_links;
mod transactions;
