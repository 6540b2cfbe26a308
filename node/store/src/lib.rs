//! What lies on a disk: a data node's store on RocksDB with its journal, and how logs of writes are checked after a power cut.

pub mod journal;
pub mod panics;
pub mod storage;
pub mod wal;
