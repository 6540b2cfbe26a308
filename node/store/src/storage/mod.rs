//! A data node's store: RocksDB behind the interface of `understudy_protocol::store`.
//!
//! [`Database`] is an open store and serves reads. [`Writer`] writes one *round* at a time: a group commit of many
//! batches with one sync. Only the repairs at startup bypass the writer, before it exists.
//!
//! - `open` creates and opens a store, with the RocksDB options in `tuning`. `keys` lists everything that is stored.
//! - Batches wait in `queue`, throttled by `pace`. `commit` turns them into key `changes`, which `durability` syncs.
//!   `deferred` buffers these until RocksDB gets them in bulk, and `flush` moves them into SST files. `progress` has
//!   the counters.
//! - `reader` serves reads. `recent_objects` caches written objects, and `dedup_memtable` delays the writing of dedup
//!   entries. `before_mark` repairs the dedup entries of older formats.
//! - `saved` reads a snapshot of a replica for backups. `subscribed` and `large_files` read for subscribers.
//! - `disk_space` decides which writes a nearly full disk accepts, `reclaim` frees space, and `damage` handles
//!   unreadable blocks.
//!
//! This module makes no decisions about replication. See also `docs/storage.md`.

pub mod disk_space;
pub mod keys;
pub mod open;
pub mod reader;
pub mod writer;

mod before_mark;
mod by_request;
mod changes;
mod commit;
mod damage;
mod dedup_memtable;
mod deferred;
mod durability;
mod feature_level;
mod flush;
mod large_files;
mod pace;
mod progress;
mod queue;
mod reclaim;
mod rocks;
mod runs;
mod saved;
mod subscribed;
mod tuning;

pub use open::{Database, OpenError, Options};
pub use pace::Backlog;
pub use progress::Progress;
pub use reader::{KeyCount, ObjectRange, Scanned, Sizes};
pub use subscribed::{CatchUp, Change, Changed, Consent, HeldState, OpenEntry, OpenUpdates};
pub use writer::{Clock, Hook, Report, Sink, Stage, State, Submitter, WriteFailure, Writer};
