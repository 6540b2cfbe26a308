//! The settings that several roles share.

use super::section::section;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

section! {
    /// Where a process listens.
    pub struct Listen {
        /// The host:port on which to serve clients. Managers serve gRPC here, and nodes serve gRPC and HTTP. Port 0
        /// picks a free port.
        public: String = "127.0.0.1:7420".to_string(),
        /// The host:port for gRPC calls from other processes of the cluster. Applications must not use this port.
        internal: String = "127.0.0.1:7421".to_string(),
        /// The host:port on which to serve metrics, health checks and status over HTTP.
        admin: String = "127.0.0.1:7422".to_string(),
    }
}

// One client never gets more than three quarters of a port's connections. With TLS, all three limits apply both per
// address and per certificate. `bytes` counts pending requests, even if partly received, and large unsent responses.
section! {
    /// Limits for one client at each port, so that other clients are served too. A client is an address (for IPv6, a
    /// /64 network), and with TLS also a certificate. Managers, nodes and agents have no such limits.
    pub struct PerClient {
        /// Maximum number of connections from one client to one port. A client also never gets more than three quarters
        /// of the connections that the port can accept.
        connections: u64 = 4_096 => 16..=u64::MAX,
        /// Maximum number of requests that one client may have in flight at one port. Open watches and other streams
        /// count as requests.
        requests: u64 = understudy_proto::limits::SHARD_MAILBOX_MAX as u64 / 2 => 1_024..=u64::MAX,
        /// Maximum total size of one client's requests in flight at one port. Partly received requests and large unsent
        /// responses count too. A node caps the default at a third of its memory limit.
        bytes: u64 = 256 * 1024 * 1024 => 16 * 1024 * 1024..=u64::MAX,
    }
}

section! {
    /// The log that a process writes to standard error.
    pub struct LogSettings {
        /// The log level: error, warn, info, debug or trace. A filter such as "info,openraft=warn" sets the level of
        /// individual modules.
        level: String = "info,openraft=warn".to_string(),
        /// The format of log lines: text or json.
        format: String = "text".to_string(),
    }
}

section! {
    /// The audit log of admin commands and refused calls.
    pub struct AuditSettings {
        /// Path of the audit log, which gets one line of JSON for each admin command. Refused calls are logged in a
        /// second file with the suffix .refused. Each file is rotated at 16 MiB. Empty: no audit log.
        file: PathBuf = PathBuf::new(),
    }
}

section! {
    /// A node's use of the grants that it gets from the managers.
    pub struct GrantsSettings {
        /// If access control is on, a node refuses clients after this long without contact with the managers, because
        /// permissions may have been revoked. 0: the node keeps using the permissions that it last received.
        max_age_ms: u64 = 0,
    }
}

section! {
    /// Traces of writes, and their receiver.
    pub struct Tracing {
        /// The OpenTelemetry collector that receives traces of writes, as http://host:port. The protocol is OTLP over
        /// gRPC, without TLS. Empty: no tracing.
        otlp: String = String::new(),
        /// Sampling of writes that arrive without a `traceparent`: the node traces one in this many. 0: it traces none
        /// of them.
        one_in: u64 = 1_000,
    }
}

section! {
    /// TLS on every port and every connection, once `cert` names a certificate.
    pub struct TlsSettings {
        /// Path of the certificate, which `understudy cert` creates. Empty: a server does not use TLS.
        cert: PathBuf = PathBuf::new(),
        /// Path of the certificate's private key. Empty: the certificate's path with the extension .key.
        key: PathBuf = PathBuf::new(),
        /// Path of the cluster's CA certificate. Empty: ca.crt in the directory of tls.cert.
        ca: PathBuf = PathBuf::new(),
        /// Path of the certificate revocation list. Empty: ca.crl in the directory of tls.cert, if that file exists.
        revoked: PathBuf = PathBuf::new(),
        /// Until this time the process also uses unencrypted connections, so that a running cluster can migrate to TLS.
        /// Examples: 2027-01-31, 2027-01-31T18:00:00Z.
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
