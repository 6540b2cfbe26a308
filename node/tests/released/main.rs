//! Checks that everything on which the released version's programs, scripts and data directories rely still holds.
//!
//! `recorded/` holds these facts. The released version generated them, and they are only ever added to.
//! `client/tests/released.rs` compares the client crate's interface.

#[path = "../live/asked.rs"]
mod asked;
mod commands;
mod data;
mod facts;
mod messages;
mod outputs;
#[path = "../live/real.rs"]
mod real;
