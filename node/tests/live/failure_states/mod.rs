//! Puts clusters of real processes into the failure states of docs/operate/repair/README.md, and repairs them as the status advises.
//!
//! In each state, the status, the health conditions, the metrics, the admin page and the shipped alerts have to agree.
//! The advised commands run in a shell exactly as printed. `make failure_states` runs these tests, which need `promtool`.

mod alerts;
mod corruption;
mod members;
mod operator;
mod reports;
mod shards;
