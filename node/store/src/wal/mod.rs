//! What a power cut leaves of a RocksDB store, put in order before the store is opened.
//!
//! A disk keeps the pages that were not synced in any order: a log may have grown in length while some of its pages are
//! still empty. RocksDB takes that for damage in one recovery mode, and in the other it drops everything after a bad block
//! in silence, also what was durable. So the ends of its logs are read here first. What was never durable is cut off; where
//! something durable is missing the store is damaged, and nothing is changed.
//!
//! Stands under the store of a data node and the log of a manager. Knows RocksDB's files and not RocksDB.

mod entries;
mod manifest;
mod mend;
mod reached;

pub(crate) use mend::is_for_want_of_room;
pub use mend::{Mended, Unfit, mark, mend};
pub use reached::Reached;
