//! `understudy agent`: runs the agent of a machine, or asks a running one what it runs and to start and stop it.

use super::client::{TlsFlags, wrong_settings};
use super::exit::{CommandError, CommandResult, Exit, one_line};
use super::output::{Output, Rows};
use super::server::{
    Signals, ended, last_word, settled, until_the_end, warn_of_mistaken, warn_of_open,
};
use crate::page::{About, Page};
use clap::Subcommand;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;
use tonic::transport::Endpoint;
use understudy_ports::admin::Admin;
use understudy_ports::config::{
    AgentConfig, Layers, Reached, SettingFlags, check_remote_address, load,
};
use understudy_ports::listening::ConnectionLimits;
use understudy_ports::process::{RoleError, Stop, bind, stopper};
use understudy_ports::share::{Refusals, Shares};
use understudy_ports::telemetry::{self, Log};
use understudy_ports::transport::{Transport, connector};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::v1::agent_client::AgentClient;
use understudy_proto::v1::{AgentProcess, ListProcessesRequest, ProcessRequest};
use understudy_server::agent::{self, Started, state_word};

/// Beyond the time that the processes have to stop, if they are to.
const STOP_MARGIN: Duration = Duration::from_secs(10);
const ASK_LIMIT: Duration = Duration::from_secs(5);

/// Run the agent of a machine; with a verb, ask a running one.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<AgentVerb>,
    #[command(flatten)]
    role: RoleArgs,
}

#[derive(Debug, clap::Args)]
struct RoleArgs {
    /// A TOML file with settings; `understudy config default agent` prints one with all of them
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
    /// Stop when standard input ends, as it does when the parent process ends
    #[arg(long, hide = true)]
    exit_with_parent: bool,
    #[command(flatten)]
    settings: SettingFlags<AgentConfig>,
}

#[derive(Debug, Subcommand)]
enum AgentVerb {
    /// List the processes with their states
    List(AskArgs),
    /// Start a process, and keep it running
    Start(ProcessArgs),
    /// Stop a process cleanly. It stays stopped until you start it
    Stop(ProcessArgs),
    /// Stop a process and start it
    Restart(ProcessArgs),
}

#[derive(Debug, clap::Args)]
struct AskArgs {
    /// Where the agent listens, host:port
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "UNDERSTUDY_AGENT_ADDRESS",
        default_value = "127.0.0.1:7423"
    )]
    agent: String,
    #[command(flatten)]
    tls: TlsFlags,
    /// How to print
    #[arg(long, short = 'o', value_name = "HOW", default_value = "table")]
    output: Output,
}

#[derive(Debug, clap::Args)]
struct ProcessArgs {
    /// As the agent's config names it
    name: String,
    /// Time between SIGTERM and SIGKILL, in milliseconds. 0: the agent's stop_timeout_ms
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    grace_ms: u64,
    #[command(flatten)]
    ask: AskArgs,
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        None => serve(args.role).await,
        Some(AgentVerb::List(ask)) => list(&ask).await,
        Some(AgentVerb::Start(process)) => control(process, ProcessAction::Start).await,
        Some(AgentVerb::Stop(process)) => control(process, ProcessAction::Stop).await,
        Some(AgentVerb::Restart(process)) => control(process, ProcessAction::Restart).await,
    }
}

async fn serve(args: RoleArgs) -> CommandResult {
    let layers = Layers::from_process(args.config, args.settings.given);
    let loaded = load::<AgentConfig>(&layers).map_err(|problems| wrong_settings(&problems))?;
    let problems = loaded.config.validate();
    let Some((config, mistaken)) = settled(loaded, args.print_config, problems)? else {
        return Ok(Exit::Done);
    };
    let log = telemetry::start_log(&config.log).map_err(|why| CommandError::usage(why, ""))?;
    warn_of_mistaken(&mistaken);
    if !config.tls.is_on() {
        warn_of_open([&config.listen.internal, &config.listen.admin]);
    }
    let (stopper, stop) = stopper();
    let signals = Signals::new(args.exit_with_parent)?;
    let limit = Duration::from_millis(config.stop_timeout_ms) + STOP_MARGIN;
    let running = start(config, stop, &log);
    let result = until_the_end(running, signals, stopper, limit).await;
    last_word(&log, ended(result, "agent"))
}

async fn start(config: AgentConfig, stop: Stop, log: &Log) -> Result<(), RoleError> {
    // Not as wrong settings: by the next start the clock may be set, or half-written files be whole.
    let transport = Transport::load(&config.tls).map_err(RoleError::Failed)?;
    let transport = transport.reached_at(config.hosts());
    let told = transport.audit_to(&config.audit);
    told.map_err(RoleError::Failed)?;
    let internal = bind("listen.internal", &config.listen.internal).await?;
    let admin_port = bind("listen.admin", &config.listen.admin).await?;
    let address = |listener: &tokio::net::TcpListener| {
        let address = listener.local_addr();
        address.map_err(|error| RoleError::Failed(format!("a bound port has no address: {error}")))
    };
    let bound = address(&internal)?;
    let admin_bound = address(&admin_port)?;
    tracing::info!(role = "agent", internal = %bound, admin = %admin_bound, version = env!("CARGO_PKG_VERSION"), "listening");
    let connections_max = ConnectionLimits::of_process(0);
    let admin = Admin::default();
    telemetry::register_process(&admin, "agent");
    log.register(&admin);
    let (admin_stopper, admin_stop) = stopper();
    transport.follow_certificate(&admin);
    let refusals = Refusals::default();
    admin.register(|registry| refusals.register(registry));
    let shared = |port, max| {
        let shares = Shares::new(&config.per_client, max, &refusals);
        transport.listen(port).shared(shares)
    };
    let internal = shared(internal, connections_max.internal);
    let admin_port = shared(admin_port, connections_max.admin).and_tokens();
    let managers = config.managers.iter().filter_map(|at| public(at));
    let managers: Vec<String> = managers.collect();
    let about = About {
        process: "agent".to_string(),
        ask: managers.clone(),
        knows_grants: false,
        addresses: vec![
            config.listen.admin.clone(),
            config.advertise.internal.clone(),
        ],
        port: admin_bound.port(),
        tls: transport.tls().cloned(),
    };
    let page = Page::new(about, admin.clone(), transport.access().clone());
    admin.set_pages(page.await.map_err(RoleError::Config)?.router());
    let serving = tokio::spawn(
        admin
            .clone()
            .serve(admin_port, connections_max.admin, admin_stop),
    );
    let started = Started {
        internal,
        connector: transport.connector(),
        tls: transport.tls().cloned(),
        bound,
        stop,
        connections_max,
        admin,
        managers,
    };
    let result = agent::run(config, started).await;
    admin_stopper.stop();
    serving.abort();
    result
}

/// Where clients find the manager with that internal port, unless it was put elsewhere: then the page does without.
fn public(internal: &str) -> Option<String> {
    let (host, port) = internal.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?.checked_sub(1)?;
    Some(format!("{host}:{port}"))
}

async fn list(args: &AskArgs) -> CommandResult {
    let mut client = connect(args).await?;
    let asked = tokio::time::timeout(ASK_LIMIT, client.list(ListProcessesRequest {})).await;
    let processes = answered(args, asked)?.processes;
    print(args, false, &processes)?;
    Ok(Exit::Done)
}

enum ProcessAction {
    Start,
    Stop,
    Restart,
}

async fn control(args: ProcessArgs, action: ProcessAction) -> CommandResult {
    let mut client = connect(&args.ask).await?;
    let request = ProcessRequest {
        name: args.name,
        launch_id: String::new(),
        grace_ms: args.grace_ms,
    };
    let asking = async {
        match action {
            ProcessAction::Start => client.start(request).await,
            ProcessAction::Stop => client.stop(request).await,
            ProcessAction::Restart => client.restart(request).await,
        }
    };
    // The agent bounds how long a process may take to end.
    let limit = Duration::from_secs(700);
    let response = answered(&args.ask, tokio::time::timeout(limit, asking).await)?;
    print(&args.ask, true, response.process.as_slice())?;
    Ok(Exit::Done)
}

async fn connect(args: &AskArgs) -> Result<AgentClient<tonic::transport::Channel>, CommandError> {
    let wrong = |why| CommandError::usage(format!("--agent: {why}"), "");
    check_remote_address(&args.agent).map_err(wrong)?;
    if let Some(tls) = args.tls.load()? {
        // It connects with the first call, which tells why it cannot.
        let limited = |endpoint: Endpoint| endpoint.connect_timeout(ASK_LIMIT);
        let channel = connector(Some(&tls)).channel(&args.agent, limited);
        return channel.map(AgentClient::new).map_err(wrong);
    }
    let endpoint = Endpoint::from_shared(format!("http://{}", args.agent));
    let endpoint = endpoint.map_err(|error| wrong(error.to_string()))?;
    match endpoint.connect_timeout(ASK_LIMIT).connect().await {
        Ok(channel) => Ok(AgentClient::new(channel)),
        Err(_) => Err(CommandError::new(
            Exit::Unavailable,
            format!("no agent answers at {}", args.agent),
            "the connection was not made",
            "start it with `understudy agent --config FILE`, or name its address with --agent",
        )),
    }
}

type Timed<T> = Result<Result<tonic::Response<T>, tonic::Status>, tokio::time::error::Elapsed>;

fn answered<T>(args: &AskArgs, asked: Timed<T>) -> Result<T, CommandError> {
    let what = format!("the agent at {}", args.agent);
    let status = match asked {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) => status,
        Err(_) => {
            let todo = "look with `understudy agent list`";
            return Err(CommandError::new(
                Exit::Unknown,
                what,
                "did not answer in time",
                todo,
            ));
        }
    };
    let failure = Failure::from_status(&status);
    let exit = match failure.as_ref().map(|failure| failure.reason) {
        Some(Reason::NotFound) => Exit::NotFound,
        Some(Reason::FieldInvalid) => Exit::Usage,
        Some(Reason::Overloaded | Reason::Stopping) => Exit::Unavailable,
        Some(Reason::DeadlinePassed) => Exit::Unknown,
        _ => Exit::Failed,
    };
    let why = failure.map_or_else(
        || why_no_answer(&args.agent, &status),
        |failure| failure.message,
    );
    // Over TLS an agent closes a connection in plain text at once, so that a request may come too late to hear why.
    let closed = ["connection closed", "connection was not ready"];
    let todo = match closed.iter().any(|words| why.ends_with(words)) {
        true => "try again, with --tls-cert if the agent has a certificate",
        false => "",
    };
    Err(CommandError::new(exit, what, one_line(&why), todo))
}

fn print(args: &AskArgs, changed: bool, processes: &[AgentProcess]) -> Result<(), CommandError> {
    let document: Vec<Value> = processes.iter().map(document).collect();
    let document = json!({ "processes": document });
    Ok(args.output.print_after(changed, &document, || {
        let mut rows = Rows::new(["NAME", "STATE", "PID", "STARTS", "LAST END"]);
        for process in processes {
            rows.row([
                process.name.clone(),
                state_word(process.state()).to_string(),
                if process.pid == 0 {
                    "-".to_string()
                } else {
                    process.pid.to_string()
                },
                process.starts.to_string(),
                if process.last_end.is_empty() {
                    "-".to_string()
                } else {
                    process.last_end.clone()
                },
            ]);
        }
        rows
    })?)
}

fn document(process: &AgentProcess) -> Value {
    json!({
        "name": process.name,
        "state": state_word(process.state()),
        "pid": process.pid,
        "started_at_ms": process.started_at_ms,
        "starts": process.starts,
        "starts_in_ms": process.starts_in_ms,
        "last_end": process.last_end,
        "command": process.command,
    })
}
