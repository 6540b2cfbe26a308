//! What a node keeps on its disk: RocksDB behind the contract of `understudy_protocol::store`.
//!
//! [`Database`] is one open store and answers reads; [`Writer`] writes one round at a time, many batches to a sync. Only
//! the repairs at start are written without it, before it is there.
//!
//! - `open` makes and opens a store, with the options in `tuning`; `keys` lists all that is stored.
//! - What is written waits in `queue`, no faster than `pace` allows, and `commit` turns it into `changes` of keys, which
//!   `durability` syncs. `deferred` keeps them until RocksDB gets them in bulk, and `flush` moves them into its files. `progress` counts.
//! - `reader` reads. `recent_objects` and `dedup_memtable` have what need not be read, or written, at once. `before_mark` completes
//!   the dedup entries of older formats.
//! - `saved` reads a copy as it is at one moment, for backups; `subscribed` and `large_files` what subscribers get of it.
//! - `room` says who may still write on a full disk, `reclaim` makes room, and `damage` is about a store with an unreadable block.
//!
//! Nothing here decides anything about replication. Docs: `docs/storage.md`.

pub mod keys;
pub mod open;
pub mod reader;
pub mod room;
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
mod recent_objects;
mod reclaim;
mod saved;
mod subscribed;
mod tuning;

pub use open::{Database, OpenError, Options};
pub use pace::Backlog;
pub use progress::Progress;
pub use reader::{ObjectRange, Scanned, Sizes};
pub use subscribed::{CatchUp, Change, Changed, Consent, Has, Open, OpenUpdates};
pub use writer::{Clock, Hook, Report, Sink, Stage, State, Submitter, WriteFailure, Writer};
