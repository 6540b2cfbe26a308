//! `understudy relay`: loads the settings, binds the ports and handles signals. The relay itself is in
//! `understudy-server`.

use super::exit::{CommandResult, Exit};
use super::server::{NoFlags, ServerArgs, restrict_umask, warn_if_insecure};
use super::server_ports::{Ports, address, load_transport};
use crate::page::About;
use std::time::Duration;
use understudy_runtime::config::{Advertised, RelayConfig};
use understudy_runtime::process::{RoleError, Stop, bind};
use understudy_runtime::telemetry::Log;
use understudy_server::relay::{self, Resources};

const ROLE: &str = "relay";

pub type Args = ServerArgs<RelayConfig, NoFlags>;

pub async fn run(args: Args) -> CommandResult {
    let Some((config, server)) = args.load(Vec::new())? else {
        return Ok(Exit::Done);
    };
    restrict_umask();
    warn_if_insecure(&config.tls, [&config.listen.public, &config.listen.admin]);
    let limit = Duration::from_millis(config.shutdown_timeout_ms);
    let running = |stop| start(config, stop, &server.log);
    server.run(limit, None, running).await
}

async fn start(config: RelayConfig, stop: Stop, log: &Log) -> Result<(), RoleError> {
    let transport = load_transport(&config.tls, &config.audit, config.hosts())?;
    transport.expect_tables(Duration::ZERO);
    let public = bind("listen.public", &config.listen.public).await?;
    let admin_port = bind("listen.admin", &config.listen.admin).await?;
    let (bound, admin_bound) = (address(&public)?, address(&admin_port)?);
    tracing::info!(role = ROLE, public = %bound, admin = %admin_bound, version = env!("CARGO_PKG_VERSION"), "listening");
    let ports = Ports::new(ROLE, transport, config.per_client.clone(), 0, log);
    let about = About {
        process: ROLE.to_string(),
        endpoints: config.follow.clone(),
        knows_grants: true,
        addresses: vec![
            config.listen.admin.clone(),
            config.advertise.inside.clone(),
            config.advertise.outside.clone(),
        ],
        port: admin_bound.port(),
        tls: ports.transport.tls().cloned(),
    };
    let stop_admin = ports.serve_admin(admin_port, about).await?;
    let started = Resources {
        public: ports.listen_public(public),
        tls: ports.transport.tls().cloned(),
        bound,
        stop,
        connections_max: ports.connections_max.public,
        admin: ports.admin,
    };
    let result = relay::run(config, started).await;
    stop_admin();
    result
}
