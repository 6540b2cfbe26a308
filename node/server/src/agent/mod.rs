//! The agent of a machine: starts its processes, restarts what ends, tells the managers at once of each end, and takes
//! requests about them over gRPC.
//!
//! It outlives its processes and they outlive it, unless the machine or the container ends with it ([`last`]). A process that it
//! finds after its own restart it takes over only when it identifies it beyond doubt ([`identify`]); about any other it says
//! nothing. It holds no data and decides nothing about shards: what it reports ends a wait, and what is asked of it is a process's
//! start or end.

mod backoff;
mod identify;
mod last;
mod launch;
mod logs;
mod notify;
mod program;
mod report;
mod saver;
mod server;
mod state;
mod supervisor;

use crate::grants;
use futures::future::BoxFuture;
use identify::Unidentified;
use logs::Logs;
use notify::Notifier;
use program::Program;
use report::Reporter;
use serde_json::json;
use server::AgentServer;
use state::States;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use supervisor::{Action, Pauses, Supervisor};
use tonic::service::RoutesBuilder;
use understudy_ports::admin::{Admin, Readiness};
use understudy_ports::channels::Channels;
use understudy_ports::config::AgentConfig;
use understudy_ports::connector::Connector;
use understudy_ports::data_folder::{DataFolder, Role};
use understudy_ports::identity::{MemberId, OwnId, ServerId};
use understudy_ports::known_managers::KnownManagers;
use understudy_ports::listening::{self, ConnectionLimits, Listener};
use understudy_ports::ports::telling;
use understudy_ports::process::{RoleError, Stop, advertised};
use understudy_ports::reflection::add_standard_services;
use understudy_ports::tls::{self, Tls};
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;
use understudy_proto::v1::agent_process::State;
use understudy_proto::v1::agent_server::AgentServer as AgentService;

/// How long an agent that stops waits for its last reports to be taken.
const LAST_REPORTS: Duration = Duration::from_secs(1);

/// As people and programs are told it.
pub fn state_word(state: State) -> &'static str {
    match state {
        State::Running => "running",
        State::Waiting => "waiting",
        State::Stopping => "stopping",
        State::Stopped => "stopped",
        State::Unspecified => "unknown",
    }
}

/// What an agent is started with.
#[derive(Debug)]
pub struct Started {
    pub internal: Listener,
    /// How the managers are reached.
    pub connector: Connector,
    /// With which it shows itself. `None`: in plain text.
    pub tls: Option<Tls>,
    pub bound: SocketAddr,
    pub stop: Stop,
    pub connections_max: ConnectionLimits,
    pub admin: Admin,
    /// host:port of the managers' public ports, where they are known.
    pub managers: Vec<String>,
}

/// Runs the agent until it is told to stop. Its processes go on, unless the config says otherwise.
///
/// Boxed, so that its code is compiled here and not by whoever waits for it.
pub fn run(config: AgentConfig, started: Started) -> BoxFuture<'static, Result<(), RoleError>> {
    Box::pin(live(config, started))
}

async fn live(config: AgentConfig, started: Started) -> Result<(), RoleError> {
    let folder = DataFolder::open(&config.data_dir, Role::Agent)?;
    tls::keep_revocations(started.tls.as_ref(), folder.path());
    let states = States::open(folder.path()).map_err(|error| {
        RoleError::FolderUnusable(format!(
            "cannot make {}/processes: {error}",
            folder.path().display()
        ))
    })?;
    let logs = Logs::choose(folder.path());
    let programs = config.processes.iter().map(|(name, command)| {
        let wrong = |why| RoleError::Config(format!("processes.{name}: {why}"));
        Program::parse(name, command).map_err(wrong)
    });
    let programs: Vec<Program> = programs.collect::<Result<_, _>>()?;
    let Started {
        internal,
        connector,
        tls,
        bound,
        stop,
        connections_max,
        admin,
        managers,
    } = started;
    let address = advertised(&config.advertise.internal, bound);
    let known = KnownManagers::open(&config.managers, folder.path());
    let reporter = Reporter::new(Channels::new(connector), known);
    let access = internal.access().clone();
    access.ask_for_roles(true);
    // In plain text nobody is asked, and without managers nobody grants anything.
    let grants = match tls.filter(|_| !managers.is_empty()) {
        None => None,
        Some(tls) => {
            let (access, admin) = (access.clone(), admin.clone());
            let grants = grants::of_agent(&managers, tls, access, admin, folder.path()).await;
            Some(tokio::spawn(grants.map_err(RoleError::Config)?.follow()))
        }
    };
    let following = tokio::spawn(reporter.clone().follow_managers(access));
    let pauses = Pauses::of(&config);
    warn_of_unlisted(&states, &config);
    let supervisors: BTreeMap<String, Supervisor> = programs
        .into_iter()
        .map(|program| {
            let name = program.name.clone();
            let supervisor = Supervisor::start(
                program,
                states.clone(),
                pauses.clone(),
                reporter.clone(),
                address.clone(),
                logs.clone(),
            );
            (name, supervisor)
        })
        .collect();
    let supervisors = Arc::new(supervisors);
    let looking = tokio::spawn(logs.keep_small());
    let shown = supervisors.clone();
    admin.set_status(move || {
        let all = shown.values().map(Supervisor::status);
        let all = all.map(|p| json!({ "name": p.name, "state": state_word(p.state()), "pid": p.pid, "starts": p.starts, "last_end": p.last_end }));
        json!({ "role": "agent", "processes": all.collect::<Vec<_>>() })
    });
    let (servers, ended) = understudy_ports::process::stopper();
    let here = format!(
        "{address} is the port of an agent, which starts and stops the processes of its machine; `understudy agent` talks to it"
    );
    let serving = tokio::spawn(serve(
        internal,
        here,
        connections_max.internal,
        supervisors.clone(),
        admin.clone(),
        ended,
    ));
    admin.set_readiness(Readiness::Ready);
    let notifier = Notifier::from_environment();
    notifier.ready();
    tokio::select! {
        () = stop.wait() => {}
        () = notifier.keep_watchdog_quiet() => {}
    }
    notifier.stopping();
    admin.set_readiness(Readiness::NotReady("stopping".to_string()));
    let why = match config.stop_with_agent {
        true => Some("stop_with_agent is set"),
        false => last::ends_all().await,
    };
    if let Some(why) = why {
        tracing::info!(why, "all processes are stopped");
        stop_all(&supervisors).await;
    }
    reporter.all_told(LAST_REPORTS).await;
    following.abort();
    looking.abort();
    if let Some(grants) = grants {
        grants.abort();
    }
    servers.stop();
    let _ = tokio::time::timeout(Duration::from_millis(500), serving).await;
    Ok(())
}

/// What an earlier config named runs on, and nobody watches it.
fn warn_of_unlisted(states: &States, config: &AgentConfig) {
    let names = states.names().into_iter();
    for name in names.filter(|name| !config.processes.contains_key(name)) {
        if let Some(process) = Unidentified::find(&states.read(&name)) {
            let pid = process.pid;
            tracing::warn!(
                name,
                pid,
                "runs on, though the config does not name it any more; end it, or name it again"
            );
        }
    }
}

/// All at once: each of them hands over what it can.
async fn stop_all(supervisors: &BTreeMap<String, Supervisor>) {
    let stopping = supervisors.values().map(|supervisor| {
        let action = Action::Stop {
            launch: None,
            grace: None,
            remember: false,
        };
        supervisor.ask(action)
    });
    for ended in futures::future::join_all(stopping).await {
        if let Err(failure) = ended {
            tracing::warn!(%failure, "a process was not stopped");
        }
    }
}

async fn serve(
    listener: Listener,
    here: String,
    connections_max: usize,
    supervisors: Arc<BTreeMap<String, Supervisor>>,
    admin: Admin,
    stop: Stop,
) -> Result<(), String> {
    let mut routes = RoutesBuilder::default();
    add_standard_services(&mut routes, &admin).await?;
    routes.add_service(
        AgentService::new(AgentServer::new(supervisors))
            .max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX),
    );
    let routes = telling(routes.routes(), here);
    let listener = listener.identified(OwnId::new(|| ServerId::new(None, MemberId::Agent)));
    let served = listening::serve(listening::server(), routes, listener, connections_max, stop);
    served.await.map_err(|error| error.to_string())
}
