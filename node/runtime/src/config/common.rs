//! The settings that several roles share.

use super::section::section;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

// The public port serves gRPC in every role. On a data node it also serves the HTTP API.
section! {
    /// Where a process listens.
    pub struct Listen {
        /// For clients: gRPC, and at nodes HTTP, too. host:port; port 0 takes a free one.
        public: String = "127.0.0.1:7420".to_string(),
        /// For the other processes of the cluster: gRPC. Never for applications.
        internal: String = "127.0.0.1:7421".to_string(),
        /// For metrics, health and status: HTTP.
        admin: String = "127.0.0.1:7422".to_string(),
    }
}

// One client never gets more than three quarters of a port's connections. With TLS, all three limits apply both per
// address and per certificate. `bytes` counts unanswered requests, even if partly received, and large unsent responses.
section! {
    /// Limits for one client at each port, so that other clients are served too. A client is an address (for IPv6, a
    /// /64 network), and with TLS also a certificate. Managers, nodes and agents have no such limits.
    pub struct PerClient {
        /// Connections that one client may have to a port, and never more than three quarters of all. With TLS, this and the next two
        /// limits hold for each address and for each certificate.
        connections: u64 = 4_096 => 16..=u64::MAX,
        /// Requests without an answer that one client may have at a port, watches and other streams included.
        requests: u64 = understudy_proto::limits::SHARD_MAILBOX_MAX as u64 / 2 => 1_024..=u64::MAX,
        /// Bytes of such requests, also of those that have only partly arrived, and of large answers to reads until they are sent. A
        /// node lowers the default to a third of its memory limit.
        bytes: u64 = 256 * 1024 * 1024 => 16 * 1024 * 1024..=u64::MAX,
    }
}

section! {
    /// The log that a process writes to standard error.
    pub struct LogSettings {
        /// error, warn, info, debug, trace, or a filter such as "info,openraft=warn".
        level: String = "info,openraft=warn".to_string(),
        /// text or json.
        format: String = "text".to_string(),
    }
}

section! {
    /// The audit log of admin commands and refused calls.
    pub struct AuditSettings {
        /// This file gets a line of JSON for each command of an admin. A second file, with .refused after the name, gets a line for each
        /// refusal. At 16 MiB a file gets .1 after its name, and a new file begins. Empty: no files.
        file: PathBuf = PathBuf::new(),
    }
}

section! {
    /// A node's use of the grants that it gets from the managers.
    pub struct GrantsSettings {
        /// After this time without managers a node refuses clients, because grants may have changed. 0: it keeps using the grants that
        /// it knows.
        max_age_ms: u64 = 0,
    }
}

section! {
    /// Traces of writes, and their receiver.
    pub struct Tracing {
        /// http://host:port of a receiver for traces of writes (OTLP over gRPC, in plain text). Empty: no traces.
        otlp: String = String::new(),
        /// Of the writes whose callers send no `traceparent`, one in this many is traced. 0: none.
        one_in: u64 = 1_000,
    }
}

section! {
    /// TLS on every port and every connection, once `cert` names a certificate.
    pub struct TlsSettings {
        /// The certificate, made by `understudy cert`. Empty: plain text.
        cert: PathBuf = PathBuf::new(),
        /// The certificate's private key. Empty: the file beside the certificate that ends in .key.
        key: PathBuf = PathBuf::new(),
        /// The cluster's CA. Empty: ca.crt beside the certificate.
        ca: PathBuf = PathBuf::new(),
        /// The list of revoked certificates. Empty: ca.crl beside the certificate, if there is one.
        revoked: PathBuf = PathBuf::new(),
        /// For a cluster that moves to TLS: until this time the process also speaks plain text. 2027-01-31 or 2027-01-31T18:00:00Z.
        plain_until: String = String::new(),
    }
}

impl TlsSettings {
    pub fn is_on(&self) -> bool {
        !self.cert.as_os_str().is_empty()
    }

    /// Whether the process accepts only TLS, and no plaintext.
    pub fn is_required(&self) -> bool {
        self.is_on() && self.plain_until.is_empty()
    }
}
