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
        /// http://host:port of a receiver for traces of writes (OTLP over gRPC, in plain text). Empty: no traces.
        otlp: String = String::new(),
    }
}

section! {
    /// A client: the settings that all commands share.
    pub struct ClientConfig {
        /// Some nodes or managers, http://host:port. The client uses the first one that answers.
        endpoints: Vec<String> = vec!["http://127.0.0.1:7420".to_string()],
        /// The id of the cluster, as `understudy cluster status` shows it. Servers of other clusters refuse the requests. Empty: the
        /// cluster that responds first.
        cluster_id: String = String::new(),
        /// The namespace of the objects.
        namespace: String = "default".to_string(),
        /// The site of this client. Servers of the same site give it their inside addresses.
        site: String = String::new(),
        /// How long a call may take, with all its attempts.
        deadline_ms: u64 = 10_000 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// How long an attempt may go without progress before the next server is asked. A transfer that advances may take until the deadline.
        attempt_timeout_ms: u64 = 1_000 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// How long a new connection may take. With TLS it may take four times as long.
        connect_timeout_ms: u64 = 500 => 1..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// Time between two pings on a connection.
        keepalive_interval_ms: u64 = 1_000 => 25..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// A connection is closed if nothing has arrived for keepalive_interval_ms plus this time. 0: the same as attempt_timeout_ms.
        keepalive_timeout_ms: u64 = 0 => 0..=understudy_proto::limits::DEADLINE_MS_MAX,
        /// table or json.
        output: String = "table".to_string(),
        /// A file with an access token, for a client without a certificate. The token itself can be in the variable UNDERSTUDY_TOKEN.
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
