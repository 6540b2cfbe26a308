//! A data node's store: RocksDB behind the interface of `understudy_protocol::store`.
//!
//! [`Database`] is an open store and serves reads. [`Writer`] writes one *round* at a time: a group commit of many
//! batches with one sync. Only the repairs at startup bypass the writer, before it exists.
//!
//! The modules form layers. A module uses only its own layer and those below it, and no modules form a cycle.
//!
//! 1. The entry points, which use a `Database`:
//!    - `open` creates and opens a store. `legacy_dedup_repair` repairs the dedup entries of older formats.
//!    - `reader` serves reads.
//!    - `writer` takes batches from `queue`, and has its counters in `progress`. It starts the background threads:
//!      `drainer`, and `reclaim`, which frees space.
//! 2. `database` owns the parts of an open store, and commits a round.
//! 3. The operations, which borrow only the parts that they need:
//!    - `commit` turns batches into changes, which `durability` syncs. `drain` writes them to RocksDB in bulk, and
//!      `flush` moves them into SST files. `blobs` looks after the files that hold most of the log. `deletions`
//!      measures what a round deletes.
//!    - `view` is a consistent view of a replica, and `decode` validates stored values. `saved` reads a view for
//!      backups. `subscribed` and `large_files` read one for subscribers.
//! 4. The parts:
//!    - `rocks` is RocksDB, with the options in `tuning`. `deferred` buffers the changes that RocksDB lacks.
//!      `dedup_memtable` delays the writing of dedup entries, which it indexes with `by_request`.
//!    - `disk_space` decides which writes a nearly full disk accepts, and `pace` throttles writes. `dead_ranges` lists
//!      the deleted keys that still take space, and `damage` marks a store with unreadable blocks. `feature_level` is
//!      the store's format number. `compaction_requests` passes the operator's requests to `reclaim`.
//! 5. The formats and plain types: `keys` lists everything that is stored, `changes` encodes a round, `patch` the
//!    change of a large object, and `runs` the log. `options`, `open_error` and `report` have the settings, the errors and the writer's reports.
//!
//! This module makes no decisions about replication. See also `docs/internals/storage.md`.

pub mod disk_space;
pub mod keys;
pub mod open;
pub mod reader;
pub mod writer;

mod blobs;
mod by_request;
mod changes;
mod commit;
mod compaction_requests;
mod damage;
mod database;
mod dead_ranges;
mod decode;
mod dedup_memtable;
mod deferred;
mod deletions;
mod drain;
mod drainer;
mod durability;
mod feature_level;
mod flush;
mod large_files;
mod legacy_dedup_repair;
mod open_error;
mod options;
mod pace;
mod patch;
mod progress;
mod queue;
mod reclaim;
mod report;
mod rocks;
mod runs;
mod saved;
mod subscribed;
mod tuning;
mod view;

pub use compaction_requests::CompactionRequests;
pub use open::{Database, OpenError, Options};
pub use pace::Backlog;
pub use progress::Progress;
pub use reader::{KeyCount, Lookup, ObjectRange, Scanned, Size, SizePass};
pub use subscribed::{CatchUp, Change, Changed, Consent, HeldState, OpenEntry, OpenUpdates};
pub use writer::{Clock, Hook, Report, Sink, Stage, State, Submitter, WriteFailure, Writer};
