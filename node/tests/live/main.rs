//! What shows only with real processes: the binary started as people, agents and scripts start it, alone or as a cluster.
//!
//! Each folder is a subject; the files beside it are what tests share. All are one binary, because each binary links the whole
//! server. nextest runs every test in a process of its own, so that ports, environment and signals are nobody else's.

#![allow(clippy::disallowed_macros, clippy::disallowed_methods)] // Tests may print, and inspect the machine.

mod asked;
mod backup;
mod browser;
mod clients;
mod command_line;
mod consent;
mod containers;
mod copies;
mod damage;
mod disk;
mod distribution;
mod etcd_copy;
mod failover;
mod large_files;
mod load;
mod managers;
mod manual;
mod page;
mod panics;
mod plain;
mod real;
mod relay;
mod serving;
mod small_disk;
mod subscribed_folder;
mod subscribing;
#[path = "../../store/tests/storage/unreadable.rs"]
mod unreadable;
