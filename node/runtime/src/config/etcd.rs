//! The settings of a node's etcd API. They are named after etcd's flags.

use super::section::section;
use serde::{Deserialize, Serialize};

/// A log record holds both the old and the new value of a key, so a larger value could not be overwritten.
const REQUEST_BYTES_MAX: u64 = 3 * 1024 * 1024 + 512 * 1024;

section! {
    /// The etcd API. Use the same values on all nodes.
    pub struct EtcdSettings {
        /// Maximum size of a write through the etcd API, like etcd's --max-request-bytes. 0: 1.5 MiB, except that a
        /// transaction may be larger if none of its values exceeds 1 MiB.
        max_request_bytes: u64 = 0 => 0..=REQUEST_BYTES_MAX,
        /// Maximum number of operations in an etcd transaction, like etcd's --max-txn-ops.
        max_txn_ops: u32 = 128 => 1..=10_000,
        /// Time between two progress notifications to an idle watch that requested them.
        watch_progress_notify_interval_ms: u64 = 60_000 => 100..=86_400_000,
        /// How long the log keeps revisions after an etcd client has compacted them, so that incremental backups and
        /// other readers of the log can still fetch them.
        keep_compacted_ms: u64 = 2_000 => 1_000..=31_536_000_000,
        /// With TLS, require a certificate or a token from every etcd client. The password of an etcd user is then not
        /// enough.
        client_cert_auth: bool = false,
    }
}
