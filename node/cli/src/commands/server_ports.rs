//! Prepares the ports of a manager, node, agent or relay: TLS, the audit log, the per-client limits, and the admin port
//! with its metrics and web page. The caller binds the ports.

use crate::page::{About, Page};
use std::net::SocketAddr;
use tokio::net::TcpListener;
use understudy_runtime::admin::Admin;
use understudy_runtime::client_limits::{Refusals, Shares};
use understudy_runtime::config::{AuditSettings, PerClient, TlsSettings};
use understudy_runtime::listening::{ConnectionLimits, Listener};
use understudy_runtime::process::{RoleError, stopper};
use understudy_runtime::telemetry::{self, Log};
use understudy_runtime::transport::Transport;

/// The state that all ports of a server share.
pub(super) struct Ports {
    pub transport: Transport,
    pub connections_max: ConnectionLimits,
    pub admin: Admin,
    per_client: PerClient,
    refusals: Refusals,
}

impl Ports {
    /// Registers the metrics of the process. `store_files` file descriptors are not available for connections.
    pub fn new(
        role: &'static str,
        transport: Transport,
        per_client: PerClient,
        store_files: usize,
        log: &Log,
    ) -> Ports {
        let connections_max = ConnectionLimits::for_process(store_files);
        let admin = Admin::default();
        telemetry::register_process(&admin, role);
        log.register(&admin);
        transport.follow_certificate(&admin);
        let refusals = Refusals::default();
        admin.register(|registry| refusals.register(registry));
        Ports {
            transport,
            connections_max,
            admin,
            per_client,
            refusals,
        }
    }

    /// Adds TLS, access control and the per-client limits to a bound port.
    pub fn listen(&self, port: TcpListener, connections_max: usize) -> Listener {
        let shares = Shares::new(&self.per_client, connections_max, &self.refusals);
        self.transport.listen(port).with_shares(shares)
    }

    /// Like [`Ports::listen`], and exports the number of connections.
    pub fn listen_public(&self, port: TcpListener) -> Listener {
        let max = self.connections_max.public;
        let shares = Shares::new(&self.per_client, max, &self.refusals);
        let listener = self.transport.listen(port).with_shares(shares.clone());
        self.admin.add_limits(move || Some(shares.connections(max)));
        listener
    }

    /// Serves the admin port in the background. Returns the function that stops it.
    pub async fn serve_admin(
        &self,
        port: TcpListener,
        about: About,
    ) -> Result<Box<dyn FnOnce() + Send>, RoleError> {
        let (admin, connections_max) = (self.admin.clone(), self.connections_max.admin);
        // Kubernetes probes present no certificate.
        let port = self.listen(port, connections_max).with_tokens();
        let page = Page::new(about, admin.clone(), self.transport.access().clone());
        admin.set_pages(page.await.map_err(RoleError::Config)?.router());
        let (stopper, stop) = stopper();
        let serving = tokio::spawn(admin.serve(port, connections_max, stop));
        Ok(Box::new(move || {
            stopper.stop();
            // Do not wait for open connections of metrics scrapers.
            serving.abort();
        }))
    }
}

/// Loads the certificates, and opens the audit log. Errors count as failures, not as invalid settings: by the next start
/// the clock may be set, or half-written files may be complete.
pub(super) fn load_transport(
    tls: &TlsSettings,
    audit: &AuditSettings,
    hosts: Vec<String>,
) -> Result<Transport, RoleError> {
    let transport = Transport::load(tls).map_err(RoleError::Failed)?;
    transport.start_audit(audit).map_err(RoleError::Failed)?;
    Ok(transport.with_hosts(hosts))
}

pub(super) fn address(port: &TcpListener) -> Result<SocketAddr, RoleError> {
    let address = port.local_addr();
    address.map_err(|error| RoleError::Failed(format!("a bound port has no address: {error}")))
}
