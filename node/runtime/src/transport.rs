//! The transport of a process's incoming and outgoing connections: TLS, or plaintext if no certificate is configured.

mod certificate;

use crate::access::Access;
use crate::access::audit::Audit;
use crate::admin::Admin;
use crate::config::{AuditSettings, TlsSettings};
use crate::connector::Connector;
use crate::listening::Listener;
use crate::tls::{self, Acceptor, Certificate, RENEW_WITHIN, Tls, date};
use std::time::Duration;
use tokio::net::TcpListener;

/// The maximum number of expiring certificates that `cluster status` lists.
const EXPIRING_MAX: usize = 20;

/// The TLS configuration and access control of a process. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Transport {
    /// `None`: plain text.
    acceptor: Option<Acceptor>,
    access: Access,
    /// The hosts at which other machines reach this process.
    hosts: Vec<String>,
}

impl Transport {
    /// Loads the transport of a server.
    pub fn load(settings: &TlsSettings) -> Result<Transport, String> {
        let Some(tls) = tls::load(settings)? else {
            return Ok(Transport::default());
        };
        if tls.own().is_none_or(|own| !own.for_servers) {
            return Err(format!(
                "{} is a client's certificate: make a server's with `understudy cert create-server NAME HOST`. The variable UNDERSTUDY_TLS_CERT, which \
                 may name your own certificate, overrides the file of settings",
                settings.cert.display()
            ));
        }
        Ok(Transport {
            access: Access::with_tls(tls.clone()),
            acceptor: Some(Acceptor::new(tls)),
            ..Transport::default()
        })
    }

    /// Sets the hosts that the certificate has to cover. A missing host is reported later.
    pub fn with_hosts(self, hosts: Vec<String>) -> Transport {
        Transport { hosts, ..self }
    }

    /// Describes the hosts that the certificate lacks, at which others will refuse this process. `None` if it covers
    /// all of them.
    pub fn missing_hosts(&self) -> Option<String> {
        certificate::missing_hosts(self.tls()?, &self.hosts)
    }

    /// Wraps a bound port with this transport's TLS and access control.
    pub fn listen(&self, port: TcpListener) -> Listener {
        Listener::new(port, self.acceptor.clone()).with_access(self.access.clone())
    }

    /// Returns the TLS configuration. `None` if the process uses plaintext.
    pub fn tls(&self) -> Option<&Tls> {
        self.acceptor.as_ref().map(Acceptor::tls)
    }

    /// Returns the access control for the ports of this process.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Makes the process authorize callers by their certificates alone, until the tables with the grants arrive. Does
    /// nothing in plaintext, where there are no certificates and a process has nothing to serve before it has tables.
    /// For `age_max`, see [`Access::expect_tables`].
    pub fn expect_tables(&self, age_max: Duration) {
        if self.acceptor.is_some() {
            self.access.expect_tables(age_max);
        }
    }

    /// Starts the audit log, if one is configured.
    pub fn start_audit(&self, settings: &AuditSettings) -> Result<(), String> {
        if !settings.file.as_os_str().is_empty() {
            self.access.set_audit(Audit::start(&settings.file)?);
        }
        Ok(())
    }

    /// Returns the connector with which this member of the cluster reaches other processes.
    pub fn connector(&self) -> Connector {
        connector(self.acceptor.as_ref().map(Acceptor::tls)).for_member()
    }

    /// Reloads the certificate files when they change, and reports an approaching expiry on the admin port, for as long
    /// as the process runs.
    pub fn follow_certificate(&self, admin: &Admin) {
        if let Some(acceptor) = &self.acceptor {
            certificate::follow(acceptor.tls().clone(), self.hosts.clone(), admin.clone());
        }
    }
}

/// Returns a connector that uses `tls`, or plaintext without it.
pub fn connector(tls: Option<&Tls>) -> Connector {
    tls.cloned()
        .map_or_else(Connector::plain, Connector::with_tls)
}

/// Returns one sentence for each certificate that expires soon, among this process's own and those of its peers.
pub fn expiring(tls: &Tls) -> Vec<String> {
    let certificates = tls.ending_within(RENEW_WITHIN);
    let sentence = |certificate: &Certificate| {
        let (whose, until) = (certificate.whose(), date(certificate.until));
        format!(
            "that of {whose} ends at {until}: make another with --renew, see `understudy cert --help`"
        )
    };
    certificates
        .iter()
        .take(EXPIRING_MAX)
        .map(sentence)
        .collect()
}
