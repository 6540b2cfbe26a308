//! Checks README.md and docs/ against the program: its commands, its settings and its metrics.

#![allow(clippy::disallowed_macros, clippy::disallowed_methods)] // Tests may print, and inspect the machine.

mod advice;
#[path = "../live/asked.rs"]
mod asked;
mod calls;
mod calls_need;
mod commands;
mod figures;
mod made;
mod metrics;
mod packaging;
mod settings;
mod tools;
