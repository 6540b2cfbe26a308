//! The store under test: what RocksDB and its in-memory twin owe alike, and what only a disk can do.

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
mod subscribed;
mod unreadable;
mod volume;
mod world;
mod writer;
