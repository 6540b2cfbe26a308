//! Tests of the store: the contract shared by RocksDB and the in-memory store, and disk-specific behaviour.

#![allow(clippy::disallowed_macros, clippy::disallowed_methods)] // Tests may print, and inspect the machine.

mod contract;
mod crash;
mod damage;
mod dedup;
mod dropped;
mod full_disk;
mod journal;
mod large_files;
mod machines;
mod power_cut;
mod saved;
mod size;
mod subscribed;
mod unreadable;
mod volume;
mod world;
mod writer;
