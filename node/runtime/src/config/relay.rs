//! The settings of a relay, which follows a distribution and serves it to others.

use super::address::Checks;
use super::section::section;
use super::{AuditSettings, LogSettings, PerClient, Problem, TlsSettings};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use understudy_proto::address::Endpoint;
use understudy_proto::failure::Failure;
use understudy_proto::scope::Scope;

section! {
    /// Where a relay listens.
    pub struct RelayListen {
        /// The host:port on which to serve subscribers and other relays over gRPC. Port 0 picks a free port.
        public: String = "127.0.0.1:7425".to_string(),
        /// The host:port on which to serve metrics, health checks and status over HTTP.
        admin: String = "127.0.0.1:7426".to_string(),
    }
}

section! {
    /// The addresses at which subscribers reach a relay. Empty: its listen addresses.
    pub struct RelayAdvertise {
        /// The host:port at which subscribers of the same site reach this relay. Empty: the same as listen.public.
        inside: String = String::new(),
        /// The host:port at which subscribers of other sites reach this relay. Empty: the same as advertise.inside.
        outside: String = String::new(),
    }
}

section! {
    /// A relay: it keeps what a distribution has for its subscribers, and serves it also when the cluster cannot be reached.
    pub struct RelayConfig {
        /// The relay's display name. Empty: the machine's host name.
        name: String = String::new(),
        /// Required. The directory in which this process stores its data.
        data_dir: PathBuf = PathBuf::new(),
        /// Required. The public addresses (host:port) of nodes or other relays. The relay gets its data from the first
        /// one that responds.
        follow: Vec<String> = Vec::new(),
        /// The id of the cluster to follow. Empty: the cluster from which the relay's cached data came, or, without
        /// cached data, the first cluster that responds.
        cluster_id: String = String::new(),
        /// Required. The namespace to relay. It must have the mode in_sync and one shard.
        namespace: String = String::new(),
        /// Key prefixes that the relay keeps and serves, at most 64. Empty: all keys.
        scope: Vec<String> = Vec::new(),
        /// The site of this relay, such as a data centre. Traffic inside a site is assumed to be cheap. All processes
        /// with an empty site count as one site.
        site: String = String::new(),
        /// The certificate names of the only clients that may use this relay. They may read all of its data. Empty: the
        /// cluster's permissions (grants) apply, and the relay must be allowed to read those grants.
        serve_to: Vec<String> = Vec::new(),
        /// Allow listening on non-loopback addresses without TLS, and therefore without authentication.
        insecure: bool = false,
        /// Time limit for a graceful shutdown.
        shutdown_timeout_ms: u64 = 5_000,
        /// Where to listen.
        listen: RelayListen = RelayListen::default(),
        /// The addresses at which subscribers reach the relay.
        advertise: RelayAdvertise = RelayAdvertise::default(),
        /// Encryption.
        tls: TlsSettings = TlsSettings::default(),
        /// The audit log.
        audit: AuditSettings = AuditSettings::default(),
        /// Limits for one client.
        per_client: PerClient = PerClient::default(),
        /// The log of the process.
        log: LogSettings = LogSettings::default(),
    }
}

impl RelayConfig {
    /// Returns all problems of the settings.
    pub fn validate(&self) -> Vec<Problem> {
        let mut checks = Checks::default();
        checks.name("name", &self.name);
        checks.name("site", &self.site);
        checks.data_dir(&self.data_dir);
        checks.require(
            "follow",
            !self.follow.is_empty(),
            "has to name the public address of a node or relay, host:port",
        );
        for server in &self.follow {
            checks.report("follow", Endpoint::parse(server).err().as_ref());
        }
        checks.require(
            "namespace",
            !self.namespace.is_empty(),
            "has to be set: the distribution that it relays",
        );
        checks.name("namespace", &self.namespace);
        checks.cluster_id(&self.cluster_id);
        checks.report(
            "scope",
            self.prefixes().err().map(|why| why.message).as_ref(),
        );
        let can_identify = self.serve_to.is_empty() || self.tls.is_required();
        checks.require(
            "serve_to",
            can_identify,
            "has no effect in plain text, where callers cannot be identified: name a certificate (tls.cert)",
        );
        checks.numbers(self);
        checks.tls(&self.tls);
        for (key, address) in [
            ("listen.public", &self.listen.public),
            ("listen.admin", &self.listen.admin),
        ] {
            checks.listen_address(key, address, self.insecure, &self.tls);
        }
        let advertise = &self.advertise;
        checks.advertised(
            "advertise.inside",
            &advertise.inside,
            "listen.public",
            &self.listen.public,
        );
        checks.advertised(
            "advertise.outside",
            &advertise.outside,
            "advertise.inside",
            &advertise.inside,
        );
        checks.log(&self.log);
        checks.problems()
    }

    /// Returns the scope that the relay keeps.
    pub fn prefixes(&self) -> Result<Scope, Failure> {
        match self.scope.is_empty() {
            true => Scope::new([Bytes::new()]),
            false => Scope::new(self.scope.iter().cloned().map(Bytes::from)),
        }
    }
}
