//! `understudy manager` and `understudy node`: load the settings, bind the ports and handle signals. The roles
//! themselves are in other crates. The agent and the relay use the same flags, startup and shutdown.
//!
//! SIGTERM or Ctrl-C starts a clean shutdown, and a second signal stops immediately. Exit status 3 means that the data
//! directory is unusable.

use super::client::wrong_settings;
use super::config::show;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Output, report};
use super::server_ports::{Ports, load_transport};
use super::signals::listen;
use crate::page::About;
use rustix::fs::Mode;
use rustix::process::umask;
use serde::de::DeserializeOwned;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind};
use tokio::sync::oneshot;
use understudy_devcluster::parent_exit;
use understudy_managers::manager;
use understudy_runtime::config::{
    Advertised, AgentConfig, AuditSettings, FlagValue, Layers, Listen, LogSettings, ManagerConfig,
    NodeConfig, PerClient, Problem, RelayConfig, Section, SettingFlags, TlsSettings, is_loopback,
    load,
};
use understudy_runtime::free_space::restartable_if_transient;
use understudy_runtime::machine::Machine;
use understudy_runtime::memory::Budget;
use understudy_runtime::process::{
    BoundAddrs, Listeners, Process, RoleError, Stop, Stopper, stopper,
};
use understudy_runtime::telemetry::{self, Log};
use understudy_runtime::transport::Transport;
use understudy_server::data_node;

/// The flags of a server with the settings `C` and the additional flags `P`.
#[derive(Debug, clap::Args)]
pub struct ServerArgs<C: ServerConfig, P: clap::Args = PortFlags> {
    #[arg(
        long,
        value_name = "FILE",
        env = "UNDERSTUDY_CONFIG",
        id = "config-file",
        help = format!("A TOML file with settings; `understudy config default {}` prints one with all of them", C::ROLE)
    )]
    config: Option<PathBuf>,
    /// Print the settings in effect and where each comes from, and exit
    #[arg(long)]
    print_config: bool,
    #[command(flatten)]
    additional: P,
    /// Stop when standard input ends, as it does when the parent process ends
    #[arg(long, hide = true)]
    exit_with_parent: bool,
    #[command(flatten)]
    settings: SettingFlags<C>,
}

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct PortFlags {
    /// Listen on this port of 127.0.0.1 and the next two; 0 takes free ones and prints them
    #[arg(long, value_name = "PORT")]
    port_base: Option<u16>,
}

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct NoFlags {}

/// The settings of any server.
pub trait ServerConfig: Section + Default + DeserializeOwned {
    const ROLE: &'static str;
    fn problems(&self) -> Vec<Problem>;
    fn log(&self) -> &LogSettings;
}

macro_rules! server_config {
    ($config:ty, $role:literal) => {
        impl ServerConfig for $config {
            const ROLE: &'static str = $role;
            fn problems(&self) -> Vec<Problem> {
                self.validate()
            }
            fn log(&self) -> &LogSettings {
                &self.log
            }
        }
    };
}
server_config!(ManagerConfig, "manager");
server_config!(NodeConfig, "node");
server_config!(AgentConfig, "agent");
server_config!(RelayConfig, "relay");

/// The settings that managers and nodes have in common.
struct Role<'a> {
    listen: &'a Listen,
    tls: &'a TlsSettings,
    audit: &'a AuditSettings,
    per_client: PerClient,
    /// The number of processors to run on, which only nodes limit.
    processors: Option<usize>,
    shutdown_timeout_ms: u64,
    /// The number of files that the store and the data threads may keep open.
    store_files: u32,
    /// The name of the process on the web page.
    title: String,
    /// The advertised addresses, first the one for clients. Unset ones are empty.
    advertised: [&'a str; 3],
}

trait RoleConfig: ServerConfig + Advertised {
    fn role(&self) -> Role<'_>;
}

impl RoleConfig for ManagerConfig {
    fn role(&self) -> Role<'_> {
        Role {
            listen: &self.listen,
            tls: &self.tls,
            audit: &self.audit,
            per_client: self.per_client.clone(),
            processors: None,
            shutdown_timeout_ms: self.shutdown_timeout_ms,
            // The managers' Raft log is opened with this limit on open files.
            store_files: 64,
            title: match self.id {
                0 => format!("manager {}", self.name).trim_end().to_string(),
                id => format!("manager {id}"),
            },
            advertised: [&self.advertise.public, &self.advertise.internal, ""],
        }
    }
}

impl RoleConfig for NodeConfig {
    fn role(&self) -> Role<'_> {
        let (budget, advertise) = (Budget::new(self, Machine::current()), &self.advertise);
        // Each data thread's runtime holds up to four descriptors: 256 on a machine with 128 processors.
        let thread_files = 4 * budget.data_threads as u32;
        Role {
            listen: &self.listen,
            tls: &self.tls,
            audit: &self.audit,
            per_client: budget.per_client(&self.per_client),
            processors: Some(budget.processors),
            shutdown_timeout_ms: self.shutdown_timeout_ms,
            store_files: budget.open_files.saturating_add(thread_files),
            title: match self.name.as_str() {
                "" => "node".to_string(),
                name => format!("node {name}"),
            },
            advertised: [&advertise.inside, &advertise.outside, &advertise.internal],
        }
    }
}

pub async fn manager(args: ServerArgs<ManagerConfig>) -> CommandResult {
    serve(args, manager::run).await
}

pub async fn node(args: ServerArgs<NodeConfig>) -> CommandResult {
    serve(args, data_node::run).await
}

async fn serve<C, F, R>(args: ServerArgs<C>, role: F) -> CommandResult
where
    C: RoleConfig,
    F: FnOnce(C, Process) -> R,
    R: Future<Output = Result<(), RoleError>>,
{
    let port_base = args.additional.port_base;
    let port_flags = port_base.into_iter().flat_map(ports).collect();
    let Some((config, server)) = args.load(port_flags)? else {
        return Ok(Exit::Done);
    };
    restrict_umask();
    let common = config.role();
    let (listen, processors) = (common.listen, common.processors);
    warn_if_insecure(
        common.tls,
        [&listen.public, &listen.internal, &listen.admin],
    );
    let limit = Duration::from_millis(common.shutdown_timeout_ms);
    let running = |stop| start(config, role, stop, port_base == Some(0), &server.log);
    server.run(limit, processors, running).await
}

impl<C: ServerConfig, P: clap::Args> ServerArgs<C, P> {
    /// Loads and validates the settings, and starts the log. Returns `None` if `--print-config` only printed the settings.
    pub(super) fn load(
        self,
        more_flags: Vec<FlagValue>,
    ) -> Result<Option<(C, Server)>, CommandError> {
        let mut flags = self.settings.given;
        flags.extend(more_flags);
        let layers = Layers::from_process(self.config, flags);
        let loaded = load::<C>(&layers).map_err(|problems| wrong_settings(&problems))?;
        let mut problems = loaded.config.problems();
        if self.print_config {
            show(&loaded, Output::Table)?;
        }
        if self.print_config || !problems.is_empty() {
            problems = loaded.with_ignored_variables(problems);
        }
        if !problems.is_empty() {
            return Err(wrong_settings(&problems));
        }
        if self.print_config {
            return Ok(None);
        }
        let log = telemetry::start_log(loaded.config.log());
        let server = Server {
            log: log.map_err(|why| CommandError::usage(why, ""))?,
            role: C::ROLE,
            watch_parent: self.exit_with_parent,
        };
        for variable in &loaded.ignored_variables {
            tracing::warn!("{variable}; it is ignored");
        }
        Ok(Some((loaded.config, server)))
    }
}

/// A server process whose settings are valid, and whose log has started.
pub(super) struct Server {
    pub log: Log,
    role: &'static str,
    watch_parent: bool,
}

impl Server {
    /// Runs the role on at most `processors` processors, and logs its result. A clean shutdown may take up to `limit`.
    pub(super) async fn run<R: Future<Output = Result<(), RoleError>>>(
        &self,
        limit: Duration,
        processors: Option<usize>,
        start: impl FnOnce(Stop) -> R,
    ) -> CommandResult {
        let (stopper, stop) = stopper();
        // Install the signal handlers before starting anything that they would have to stop.
        let signals = Signals::new(self.watch_parent)?;
        let running = Box::pin(run_until_stopped(start(stop), signals, stopper, limit));
        let processors = processors.unwrap_or(usize::MAX);
        let result = Machine::current().run_on(processors, running).await;
        let result = result.unwrap_or_else(|error| {
            Err(RoleError::Failed(format!("cannot start threads: {error}")))
        });
        log_final_error(&self.log, exit_result(result, self.role))
    }
}

fn ports(base: u16) -> impl Iterator<Item = FlagValue> {
    let keys = ["listen.public", "listen.internal", "listen.admin"];
    keys.into_iter().zip(0..).map(move |(key, step)| {
        let port = if base == 0 {
            0
        } else {
            base.saturating_add(step)
        };
        FlagValue {
            key: key.to_string(),
            text: format!("127.0.0.1:{port}"),
            flag: "--port-base".to_string(),
        }
    })
}

/// Sets the umask to deny all access to other users, so that data files stay private even if they are moved later.
pub(super) fn restrict_umask() {
    let others = Mode::RWXO;
    let before = umask(others);
    umask(before | others);
}

pub(super) fn warn_if_insecure<'a>(
    tls: &TlsSettings,
    addresses: impl IntoIterator<Item = &'a String>,
) {
    for address in addresses {
        if !tls.is_on() && !is_loopback(address) {
            tracing::warn!(%address, "insecure: others can connect, in plain text and without authentication");
        }
    }
}

async fn start<C, F, R>(
    config: C,
    role: F,
    stop: Stop,
    print_ports: bool,
    log: &Log,
) -> Result<(), RoleError>
where
    C: RoleConfig,
    F: FnOnce(C, Process) -> R,
    R: Future<Output = Result<(), RoleError>>,
{
    let common = config.role();
    let transport = load_transport(common.tls, common.audit, config.hosts())?;
    transport.expect_tables(Duration::ZERO);
    let listeners = Listeners::bind(common.listen).await?;
    let bound = listeners.bound()?;
    log_ports(C::ROLE, &bound, print_ports);
    let about = about(&common, &bound, &transport);
    let store_files = common.store_files as usize;
    let ports = Ports::new(C::ROLE, transport, common.per_client, store_files, log);
    let stop_admin = ports.serve_admin(listeners.admin, about).await?;
    let connections_max = ports.connections_max;
    let public = ports.listen_public(listeners.public);
    let process = Process {
        public: public.with_tokens(),
        internal: ports.listen(listeners.internal, connections_max.internal),
        transport: ports.transport,
        bound,
        stop,
        connections_max,
        admin: ports.admin,
    };
    let result = role(config, process).await;
    stop_admin();
    result
}

/// Describes this process for the web page, which queries the cluster through the process's own public port.
fn about(role: &Role<'_>, bound: &BoundAddrs, transport: &Transport) -> About {
    let mut own = bound.public;
    match own.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => own.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => own.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    let advertised = role.advertised;
    let endpoints = [own.to_string(), advertised[0].to_string()];
    let listen = [role.listen.admin.as_str()];
    let names = advertised.into_iter().chain(listen);
    About {
        process: role.title.clone(),
        endpoints: endpoints
            .into_iter()
            .filter(|address| !address.is_empty())
            .collect(),
        addresses: names.map(str::to_string).collect(),
        knows_grants: true,
        port: bound.admin.port(),
        tls: transport.tls().cloned(),
    }
}

fn log_ports(role: &str, bound: &BoundAddrs, print: bool) {
    let BoundAddrs {
        public,
        internal,
        admin,
    } = bound;
    tracing::info!(role, %public, %internal, %admin, version = env!("CARGO_PKG_VERSION"), "listening");
    if print {
        // An output error is ignored, because the log has the ports too.
        let _ = report!("public {public} internal {internal} admin {admin}");
    }
}

/// The events that stop a server: SIGTERM, SIGINT and the exit of its parent. SIGHUP (a closed terminal, logrotate) is
/// ignored.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    parent: Option<oneshot::Receiver<()>>,
}

impl Signals {
    fn new(watch_parent: bool) -> Result<Signals, CommandError> {
        Ok(Signals {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
            parent: watch_parent.then(parent_exit::watch),
        })
    }

    /// Waits for the first stop event. Returns its name, and whether it was a signal.
    async fn first_event(&mut self) -> (&'static str, bool) {
        let mut parent = self.parent.take();
        tokio::select! {
            name = self.signal() => (name, true),
            () = parent_exit::exited(&mut parent) => ("the end of the parent process", false),
        }
    }

    async fn signal(&mut self) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return "SIGTERM",
                _ = self.interrupt.recv() => return "SIGINT",
                _ = self.hangup.recv() => tracing::info!("SIGHUP ignored"),
            }
        }
    }

    /// Waits for the second signal, which forces a stop. A parent that sends one signal and then exits does not force
    /// it.
    async fn second_signal(&mut self, was_signal: bool) -> &'static str {
        if !was_signal {
            self.signal().await;
        }
        self.signal().await
    }
}

/// Runs the server until it ends. After a stop event, allows at most `limit` for a clean shutdown.
async fn run_until_stopped(
    running: impl Future<Output = Result<(), RoleError>>,
    mut signals: Signals,
    stopper: Stopper,
    limit: Duration,
) -> Result<(), RoleError> {
    tokio::pin!(running);
    let (word, signalled) = tokio::select! {
        result = &mut running => return result,
        first = signals.first_event() => first,
    };
    tracing::info!(word, "stopping");
    stopper.stop();
    tokio::select! {
        result = &mut running => result,
        word = signals.second_signal(signalled) => {
            tracing::warn!(word, "stopping at once");
            Err(RoleError::Failed("stopped before the clean end".to_string()))
        }
        () = tokio::time::sleep(limit) => {
            let limit_ms = limit.as_millis();
            tracing::warn!(limit_ms, "the clean stop takes too long; stopping at once");
            Err(RoleError::Failed("the clean stop took too long; nothing acknowledged is lost".to_string()))
        }
    }
}

/// Writes the final error through the log, after its last lines. A direct write could block on a stalled reader and
/// keep the process from exiting.
fn log_final_error(log: &Log, result: CommandResult) -> CommandResult {
    result.map_err(|error| {
        log.write_line(&error.to_string());
        CommandError {
            silent: true,
            ..error
        }
    })
}

fn exit_result(result: Result<(), RoleError>, role: &str) -> CommandResult {
    match result.map_err(restartable_if_transient) {
        Ok(()) => {
            tracing::info!(role, "stopped");
            Ok(Exit::Done)
        }
        Err(error) => {
            let exit = match &error {
                RoleError::Failed(_) => Exit::Failed,
                RoleError::Config(_) => Exit::Usage,
                // For a server, status 3 means an unusable data directory.
                RoleError::DirUnusable(_) => Exit::NotFound,
                // Status 4 means that the server was removed from the cluster.
                RoleError::Removed(_) => Exit::ConditionNotMet,
            };
            assert_eq!(exit as u8, error.exit_status());
            Err(CommandError::new(
                exit,
                super::exit::one_line(&error.to_string()),
                "",
                "",
            ))
        }
    }
}
