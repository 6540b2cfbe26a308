//! `understudy manager` and `understudy node`: settings, ports, signals; the role itself is elsewhere.
//!
//! SIGTERM or Ctrl-C is a clean stop, a second one stops at once. Exit status 3: the data folder is unusable.

use super::client::wrong_settings;
use super::config::show;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Output, report};
use super::signals::listen;
use crate::page::{About, Page};
use rustix::fs::Mode;
use rustix::process::umask;
use serde::de::DeserializeOwned;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind};
use tokio::sync::oneshot;
use understudy_managers::manager;
use understudy_ports::admin::Admin;
use understudy_ports::config::{
    AuditSettings, Given, Layers, Listen, Loaded, LogSettings, ManagerConfig, NodeConfig,
    PerClient, Problem, Reached, Section, SettingFlags, TlsSettings, is_loopback, load,
};
use understudy_ports::listening::ConnectionLimits;
use understudy_ports::machine::Machine;
use understudy_ports::process::{Bound, Listeners, Process, RoleError, Stop, Stopper, stopper};
use understudy_ports::room_to_start::to_be_started_again;
use understudy_ports::share::{Refusals, Shares};
use understudy_ports::telemetry::{self, Log};
use understudy_ports::transport::Transport;
use understudy_server::data_node;
use understudy_tools::parent_end;

/// The flags of a server.
#[derive(Debug, clap::Args)]
pub struct ServerArgs<C: Section + Default> {
    /// A TOML file with settings; `understudy config default` prints one with all of them
    #[arg(
        long,
        value_name = "FILE",
        env = "UNDERSTUDY_CONFIG",
        id = "config-file"
    )]
    config: Option<PathBuf>,
    /// Print the settings in effect and where each comes from, and end
    #[arg(long)]
    print_config: bool,
    /// Listen on this port of 127.0.0.1 and the next two; 0 takes free ones and prints them
    #[arg(long, value_name = "PORT")]
    port_base: Option<u16>,
    /// Stop when standard input ends, as it does when the parent process ends
    #[arg(long, hide = true)]
    exit_with_parent: bool,
    #[command(flatten)]
    settings: SettingFlags<C>,
}

/// What the two roles' settings have in common.
pub(super) trait RoleConfig: Section + Default + DeserializeOwned + Reached {
    const ROLE: &'static str;
    fn problems(&self) -> Vec<Problem>;
    fn listen(&self) -> &Listen;
    fn log(&self) -> &LogSettings;
    fn tls(&self) -> &TlsSettings;
    fn audit(&self) -> &AuditSettings;
    fn per_client(&self) -> &PerClient;
    fn shutdown_timeout_ms(&self) -> u64;
    /// Files that its store and its data threads may hold open.
    fn store_files(&self) -> u32;
    /// What people call the process.
    fn title(&self) -> String;
    /// Where clients reach it, and everything else under which it is known; empty where nothing is set.
    fn advertised(&self) -> [&str; 3];
}

macro_rules! role_config {
    ($config:ty, $role:literal, $store_files:expr, $title:expr, $advertised:expr) => {
        impl RoleConfig for $config {
            const ROLE: &'static str = $role;
            fn problems(&self) -> Vec<Problem> {
                self.validate()
            }
            fn listen(&self) -> &Listen {
                &self.listen
            }
            fn log(&self) -> &LogSettings {
                &self.log
            }
            fn tls(&self) -> &TlsSettings {
                &self.tls
            }
            fn audit(&self) -> &AuditSettings {
                &self.audit
            }
            fn per_client(&self) -> &PerClient {
                &self.per_client
            }
            fn shutdown_timeout_ms(&self) -> u64 {
                self.shutdown_timeout_ms
            }
            fn store_files(&self) -> u32 {
                let store_files: fn(&$config) -> u32 = $store_files;
                store_files(self)
            }
            fn title(&self) -> String {
                let title: fn(&$config) -> String = $title;
                title(self)
            }
            fn advertised(&self) -> [&str; 3] {
                let advertised: fn(&$config) -> [&str; 3] = $advertised;
                advertised(self)
            }
        }
    };
}
// As the log of the managers' group is opened.
role_config!(
    ManagerConfig,
    "manager",
    |_| 64,
    |config| format!("manager {}", config.id),
    |config| [&config.advertise.public, &config.advertise.internal, ""]
);
role_config!(
    NodeConfig,
    "node",
    |config| {
        // The runtime of each data thread holds up to four: 256 on a machine with 128 processors.
        let threads = Machine::current().data_threads(config.shard_threads);
        config.storage.open_files.saturating_add(4 * threads as u32)
    },
    |config| match config.name.as_str() {
        "" => "node".to_string(),
        name => format!("node {name}"),
    },
    |config| [
        &config.advertise.inside,
        &config.advertise.outside,
        &config.advertise.internal
    ]
);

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
    let watch_parent = args.exit_with_parent;
    let print_ports = args.port_base == Some(0);
    let print_config = args.print_config;
    let loaded = args.load()?;
    let problems = loaded.config.problems();
    let Some((config, mistaken)) = settled(loaded, print_config, problems)? else {
        return Ok(Exit::Done);
    };
    let log = telemetry::start_log(config.log()).map_err(|why| CommandError::usage(why, ""))?;
    write_for_nobody_else();
    warn_of_mistaken(&mistaken);
    if !config.tls().is_on() {
        warn_if_open(config.listen());
    }
    let (stopper, stop) = stopper();
    // Signals are heard before anything begins that they would have to end.
    let signals = Signals::new(watch_parent)?;
    let limit = Duration::from_millis(config.shutdown_timeout_ms());
    let running = start(config, role, stop, print_ports, &log);
    let result = until_the_end(running, signals, stopper, limit).await;
    last_word(&log, ended(result, C::ROLE))
}

/// The settings with which a process begins, and variables that change nothing. `None`: they were only to be shown.
pub(super) fn settled<C>(
    loaded: Loaded<C>,
    print_config: bool,
    mut problems: Vec<Problem>,
) -> Result<Option<(C, Vec<Problem>)>, CommandError> {
    if print_config {
        show(&loaded, Output::Table)?;
    }
    if print_config || !problems.is_empty() {
        problems = loaded.with_mistaken(problems);
    }
    if !problems.is_empty() {
        return Err(wrong_settings(&problems));
    }
    Ok((!print_config).then_some((loaded.config, loaded.mistaken)))
}

impl<C: RoleConfig> ServerArgs<C> {
    fn load(self) -> Result<Loaded<C>, CommandError> {
        let mut flags = self.settings.given;
        flags.extend(self.port_base.into_iter().flat_map(ports));
        let layers = Layers::from_process(self.config, flags);
        load(&layers).map_err(|problems| wrong_settings(&problems))
    }
}

fn ports(base: u16) -> impl Iterator<Item = Given> {
    let keys = ["listen.public", "listen.internal", "listen.admin"];
    keys.into_iter().zip(0..).map(move |(key, step)| {
        let port = if base == 0 {
            0
        } else {
            base.saturating_add(step)
        };
        Given {
            key: key.to_string(),
            text: format!("127.0.0.1:{port}"),
            flag: "--port-base".to_string(),
        }
    })
}

/// Files of the data folder are not for every user of the machine, wherever they are moved later.
pub(super) fn write_for_nobody_else() {
    let others = Mode::RWXO;
    let before = umask(others);
    umask(before | others);
}

pub(super) fn warn_of_mistaken(variables: &[Problem]) {
    for variable in variables {
        tracing::warn!("{variable}; it is ignored");
    }
}

fn warn_if_open(listen: &Listen) {
    warn_of_open([&listen.public, &listen.internal, &listen.admin]);
}

pub(super) fn warn_of_open<'a>(addresses: impl IntoIterator<Item = &'a String>) {
    for address in addresses {
        if !is_loopback(address) {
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
    // Not as wrong settings: by the next start the clock may be set, or half-written files be whole.
    let transport = Transport::load(config.tls()).map_err(RoleError::Failed)?;
    let transport = transport.reached_at(config.hosts());
    let told = transport.audit_to(config.audit());
    told.map_err(RoleError::Failed)?;
    transport.wait_for_tables(Duration::ZERO);
    let listeners = Listeners::bind(config.listen()).await?;
    let bound = listeners.bound()?;
    tell_ports(C::ROLE, &bound, print_ports);
    let connections_max = ConnectionLimits::of_process(config.store_files() as usize);
    let admin = Admin::default();
    telemetry::register_process(&admin, C::ROLE);
    log.register(&admin);
    let (admin_stopper, admin_stop) = stopper();
    transport.follow_certificate(&admin);
    let refusals = Refusals::default();
    admin.register(|registry| refusals.register(registry));
    let shared = |port, max| {
        let shares = Shares::new(config.per_client(), max, &refusals);
        transport.listen(port).shared(shares)
    };
    let public = shared(listeners.public, connections_max.public).and_tokens();
    let internal = shared(listeners.internal, connections_max.internal);
    let admin_port = shared(listeners.admin, connections_max.admin).and_tokens();
    let page = Page::new(
        about(&config, &bound, &transport),
        admin.clone(),
        transport.access().clone(),
    );
    admin.set_pages(page.await.map_err(RoleError::Config)?.router());
    let serving = tokio::spawn(
        admin
            .clone()
            .serve(admin_port, connections_max.admin, admin_stop),
    );
    let process = Process {
        public,
        internal,
        transport,
        bound,
        stop,
        connections_max,
        admin,
    };
    let result = role(config, process).await;
    admin_stopper.stop();
    // An open connection of a scraper is not waited for.
    serving.abort();
    result
}

/// The process asks the cluster at its own public port, wherever that listens.
fn about<C: RoleConfig>(config: &C, bound: &Bound, transport: &Transport) -> About {
    let mut own = bound.public;
    match own.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => own.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => own.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    let advertised = config.advertised();
    let ask = [own.to_string(), advertised[0].to_string()];
    let listen = [config.listen().admin.as_str()];
    let known = advertised.into_iter().chain(listen);
    About {
        process: config.title(),
        ask: ask
            .into_iter()
            .filter(|address| !address.is_empty())
            .collect(),
        addresses: known.map(str::to_string).collect(),
        knows_grants: true,
        port: bound.admin.port(),
        tls: transport.tls().cloned(),
    }
}

fn tell_ports(role: &str, bound: &Bound, print: bool) {
    let Bound {
        public,
        internal,
        admin,
    } = bound;
    tracing::info!(role, %public, %internal, %admin, version = env!("CARGO_PKG_VERSION"), "listening");
    if print {
        // The log says it too.
        let _ = report!("public {public} internal {internal} admin {admin}");
    }
}

/// The signals that end a server, and the end of its parent. SIGHUP (a terminal that closes, logrotate) ends none.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    parent: Option<oneshot::Receiver<()>>,
}

impl Signals {
    pub(super) fn new(watch_parent: bool) -> Result<Signals, CommandError> {
        Ok(Signals {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
            parent: watch_parent.then(parent_end::watch),
        })
    }

    /// What came first, and whether it was a signal.
    async fn first(&mut self) -> (&'static str, bool) {
        let mut parent = self.parent.take();
        tokio::select! {
            word = self.signal() => (word, true),
            () = parent_end::came(&mut parent) => ("the end of the parent process", false),
        }
    }

    async fn signal(&mut self) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return "SIGTERM",
                _ = self.interrupt.recv() => return "SIGINT",
                _ = self.hangup.recv() => tracing::info!("SIGHUP: goes on"),
            }
        }
    }

    /// Somebody insists. A parent that sends a signal and goes away does not.
    async fn second_signal(&mut self, first_was_one: bool) -> &'static str {
        if !first_was_one {
            self.signal().await;
        }
        self.signal().await
    }
}

pub(super) async fn until_the_end(
    running: impl Future<Output = Result<(), RoleError>>,
    mut signals: Signals,
    stopper: Stopper,
    limit: Duration,
) -> Result<(), RoleError> {
    tokio::pin!(running);
    let (word, signalled) = tokio::select! {
        result = &mut running => return result,
        first = signals.first() => first,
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

/// An error goes the way of the log, behind its last lines: a reader that stands still must not keep the process from ending.
pub(super) fn last_word(log: &Log, ended: CommandResult) -> CommandResult {
    ended.map_err(|error| {
        log.say(&error.to_string());
        CommandError {
            silent: true,
            ..error
        }
    })
}

pub(super) fn ended(result: Result<(), RoleError>, role: &str) -> CommandResult {
    match result.map_err(to_be_started_again) {
        Ok(()) => {
            tracing::info!(role, "stopped");
            Ok(Exit::Done)
        }
        Err(error) => {
            let exit = match &error {
                RoleError::Failed(_) => Exit::Failed,
                RoleError::Config(_) => Exit::Usage,
                // Of a server, 3 means this.
                RoleError::FolderUnusable(_) => Exit::NotFound,
                // And 4 this.
                RoleError::Removed(_) => Exit::ConditionNotMet,
            };
            debug_assert_eq!(exit as u8, error.exit_status());
            Err(CommandError::new(
                exit,
                super::exit::one_line(&error.to_string()),
                "",
                "",
            ))
        }
    }
}
