//! The managers' replicated state machine, the *tables*: membership, naming, sessions, user bindings and cluster
//! settings.
//!
//! The tables change only through [`Tables::apply`], which takes an [`Envelope`] and its Raft log index. Apply is pure
//! and deterministic, so managers that applied the same log have equal tables. The controllers in [`crate::control`]
//! read `&Tables` and propose commands.
//!
//! Each table owns its rows, and applies its own part of a command. Only its revision is set from outside.
//!
//! | table | holds | its commands also use |
//! |---|---|---|
//! | `settings` | the cluster-wide configuration and the feature level | |
//! | `membership` | the nodes | the shards' rows, to remove a node |
//! | `naming` | the namespaces, the shards' rows, the lost stores and the unfinished restores | `membership`, and `access` in a restore |
//! | `sessions` | the clients and the tables' clock | |
//! | `bindings` | the service names of applications, and values that managers of every release must keep | the clock |
//! | `access` | the permissions | the namespaces' names, the clock |
//!
//! Only `apply` and `recovery` change several tables. `state` has the read accessors.
//!
//! - `command` defines the commands, and `changes` collects the changes of one. `responses` caches responses for
//!   retries. `refusal` defines the errors.
//! - `features` has the operator's cap on the feature level, and `clock` the lead of the tables' clock.
//! - `row` is one shard's entry, with its in-sync set (`in_sync`), witnesses (`witness`) and forced promotion
//!   (`forced`). `mode` changes a namespace and its rows between `lazy` and `in_sync`. `sites` measures the spread of
//!   a row's replicas.
//! - `watch` keeps the recent changes, `snapshot` serializes the tables, `saved` and `saved_updates` are their part of a
//!   backup, and `recovery` rebuilds them after the managers were lost.
//! - `backups` holds the state of the cluster's backups, such as their holds on the logs.
//! - `namespace_restore` holds the namespaces that are being restored beside the others, and `growth` those that get more shards.
//! - `invariants` has checks for tests and for `recovery`, and `mutants` has deliberate bugs.

pub mod access;
mod apply;
pub mod backups;
pub mod bindings;
mod changes;
pub mod clock;
pub mod command;
pub mod features;
pub mod forced;
pub mod growth;
mod in_sync;
pub mod invariants;
pub mod membership;
mod mode;
#[cfg(feature = "mutants")]
mod mutants;
pub mod namespace_restore;
pub mod naming;
pub mod recovery;
pub mod refusal;
mod responses;
pub mod row;
pub mod saved;
pub mod saved_updates;
mod session_rows;
pub mod sessions;
pub mod settings;
pub mod sites;
pub mod snapshot;
mod state;
pub mod watch;
mod witness;

pub use access::AccessTable;
pub use apply::Applied;
pub use bindings::Binding;
pub use command::{Command, CommandResponse, Envelope, RowChange, RowOp};
pub use features::hold_feature_level;
pub use forced::{ERA_EPOCHS, ETCD_NAMESPACE, Forced};
pub use growth::{EarlierLayout, Growth, GrowthStep, SealedParent};
pub use membership::{Address, BootId, LaunchId, NodeRow, NodeState, Registration};
pub use namespace_restore::{NamespaceRestoreStep, Reservation};
pub use naming::{Namespace, NamespaceChange, NamespaceSettings, ReplicationMode};
pub use refusal::Refusal;
pub use row::{OpenCut, PendingFailover, ShardRow};
pub use saved::{RestoreStep, RestoredReplica, RestoredRow, SavedTables};
pub use sessions::{Session, SessionState};
pub use settings::{ClusterSettings, SettingsChange};
pub use snapshot::SnapshotError;
pub use state::Tables;
pub use watch::{Changed, Compacted, TableChange};

pub(crate) use apply::EPOCH_MARGIN;
