//! On-disk storage: a data node's RocksDB store with its journal, and the check of write-ahead logs after a power cut.

pub mod journal;
pub mod panics;
pub mod storage;
pub mod wal;
