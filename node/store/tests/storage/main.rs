//! The store under test: what RocksDB and its in-memory twin owe alike, and what only a disk can do.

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
