//! Checks README.md and docs/ against the program: its commands, APIs, settings and metrics.

#![allow(clippy::disallowed_macros, clippy::disallowed_methods)] // Tests may print, and inspect the machine.

mod advice;
mod boundaries;
mod calls;
mod cli_pages;
mod commands;
mod figures;
mod generated;
mod grpc_page;
mod http_page;
mod markdown;
mod metrics;
mod packaging;
mod permissions;
#[path = "../live/run_cli.rs"]
mod run_cli;
mod settings;
mod tools;
