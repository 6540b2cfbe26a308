//! What README.md and docs/ say of the program is compared with the program: its commands, its settings and its metrics.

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
