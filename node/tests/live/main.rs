//! Tests that need real processes: the binary as operators, agents and scripts start it, alone or as a cluster.
//!
//! Each directory covers one subject, and the other files hold single tests and shared helpers. All form one binary,
//! because each test binary links the entire server. nextest runs every test in its own process, so ports, environment
//! and signals are isolated.

#![allow(clippy::disallowed_macros, clippy::disallowed_methods)] // Tests may print, and inspect the machine.

mod backup;
mod browser;
mod clients;
mod cluster;
mod command_line;
mod consent;
mod containers;
mod damage;
mod disk;
mod distribution;
mod etcd_copy;
mod etcd_tls;
mod failover;
mod failure_states;
mod large_files;
mod load;
mod managers;
mod manual;
mod metrics;
mod operations;
mod page;
mod panics;
mod plain;
mod polling;
mod preload;
mod proxy;
mod relay;
mod replicas;
mod run_cli;
mod running;
mod serving;
mod small_disk;
mod subscribed_directory;
mod subscribing;
#[path = "../../store/tests/storage/unreadable.rs"]
mod unreadable;
mod wait;
