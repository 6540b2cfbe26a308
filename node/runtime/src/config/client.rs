//! The settings of the client commands.

use super::address::Checks;
use super::section::section;
use super::{Problem, TlsSettings};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use understudy_proto::address::Endpoint;

section! {
    /// Tracing for a command, whose write is always traced.
    pub struct CommandTracing {
        /// The OpenTelemetry collector that receives traces of writes, as http://host:port. The protocol is OTLP over
        /// gRPC, without TLS. Empty: no tracing.
        otlp: String = String::new(),
    }
}

section! {
    /// A client: the settings that all commands share.
    pub struct ClientConfig {
        /// The addresses (http://host:port) of one or more nodes or managers. The client uses the first one that
        /// responds.
        endpoints: Vec<String> = vec!["http://127.0.0.1:7420".to_string()],
        /// The id of the cluster, as `understudy cluster status` shows it. Servers of other clusters refuse the
        /// requests. Empty: use the first cluster that responds.
        cluster_id: String = String::new(),
        /// The namespace in which commands read and write.
        namespace: String = "default".to_string(),
        /// The site of this client. The client connects to nodes at the same site through their advertise.inside
        /// addresses.
        site: String = String::new(),
        /// How long a call may take, with all its attempts.
        deadline_ms: u64 = 10_000 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// How long an attempt may go without progress before the client tries the next server. A transfer that makes
        /// progress may take until the deadline.
        attempt_timeout_ms: u64 = 1_000 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// Timeout for opening a connection. With TLS the timeout is four times this value.
        connect_timeout_ms: u64 = 500 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// The silence after which a connection is pinged. At least 10 s while a connection for requests expects no response.
        keepalive_interval_ms: u64 = 1_000 => 25..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// A connection is closed if nothing arrives for this time after such a ping. 0: the same as attempt_timeout_ms.
        keepalive_timeout_ms: u64 = 0 => 0..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// The output format: table or json.
        output: String = "table".to_string(),
        /// Path of a file with an access token, for a client without a certificate. Alternatively, put the token itself
        /// into the variable UNDERSTUDY_TOKEN.
        token_file: PathBuf = PathBuf::new(),
        /// Encryption.
        tls: TlsSettings = TlsSettings::default(),
        /// Traces of writes.
        tracing: CommandTracing = CommandTracing::default(),
    }
}

impl ClientConfig {
    /// Returns all problems of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.require(
            "endpoints",
            !self.endpoints.is_empty(),
            "has to name a server, http://host:port",
        );
        for endpoint in &self.endpoints {
            checks.report("endpoints", Endpoint::parse(endpoint).err().as_ref());
        }
        checks.numbers(self);
        checks.cluster_id(&self.cluster_id);
        checks.one_of("output", &self.output, &["table", "json"]);
        checks.tls_of_client(&self.tls);
        checks.otlp(&self.tracing.otlp);
        checks.problems()
    }
}
