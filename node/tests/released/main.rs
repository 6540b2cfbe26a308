//! Checks that everything on which the released versions' programs, scripts and data directories rely still holds.
//!
//! `recorded/` holds these facts, and is only ever added to. The tests of `understudy-jepsen` include `harness/`, and
//! `.ci/library-api` runs `libraries/`. See "Released versions" in docs/internals/testing.md.

mod backups;
#[path = "../live/cluster.rs"]
mod cluster;
mod commands;
mod data;
mod facts;
mod flags;
mod http;
mod json;
mod messages;
mod metrics;
mod openapi;
mod outputs;
#[path = "../live/run_cli.rs"]
mod run_cli;
mod script;
mod settings;
