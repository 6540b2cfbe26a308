//! `understudy agent`: runs a machine's agent (a process supervisor), or lists, starts and stops the processes of a
//! running agent.

use super::client::TlsFlags;
use super::exit::{CommandError, CommandResult, Exit, one_line};
use super::output::{Output, Rows};
use super::server::{NoFlags, ServerArgs, warn_if_insecure};
use super::server_ports::{Ports, address, load_transport};
use super::show::or_dash;
use crate::page::About;
use clap::Subcommand;
use serde_json::{Value, json};
use std::time::Duration;
use tonic::transport::Endpoint;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::v1::agent_client::AgentClient;
use understudy_proto::v1::{AgentProcess, ListProcessesRequest, ProcessRequest};
use understudy_runtime::config::{Advertised, AgentConfig, check_remote_address};
use understudy_runtime::process::{RoleError, Stop, bind};
use understudy_runtime::telemetry::Log;
use understudy_runtime::transport::connector;
use understudy_server::agent::{self, Started, state_name};

/// The time that shutdown may take in addition to the processes' stop timeout.
const STOP_MARGIN: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<AgentVerb>,
    #[command(flatten)]
    role: ServerArgs<AgentConfig, NoFlags>,
}

#[derive(Debug, Subcommand)]
enum AgentVerb {
    /// List the processes with their states
    List(ConnectArgs),
    /// Start a process, and keep it running
    Start(ProcessArgs),
    /// Stop a process cleanly, and keep it stopped until you start it
    Stop(ProcessArgs),
    /// Restart a process
    Restart(ProcessArgs),
}

#[derive(Debug, clap::Args)]
struct ConnectArgs {
    /// The agent's address, host:port
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "UNDERSTUDY_AGENT_ADDRESS",
        default_value = "127.0.0.1:7423"
    )]
    agent: String,
    #[command(flatten)]
    tls: TlsFlags,
    /// The output format
    #[arg(long, short = 'o', value_name = "FORMAT", default_value = "table")]
    output: Output,
}

#[derive(Debug, clap::Args)]
struct ProcessArgs {
    /// The name of the process in the agent's settings
    name: String,
    /// Time between SIGTERM and SIGKILL, in milliseconds. 0: the agent's stop_timeout_ms
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    grace_ms: u64,
    #[command(flatten)]
    ask: ConnectArgs,
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        None => serve(args.role).await,
        Some(AgentVerb::List(args)) => list(&args).await,
        Some(AgentVerb::Start(process)) => control(process, ProcessAction::Start).await,
        Some(AgentVerb::Stop(process)) => control(process, ProcessAction::Stop).await,
        Some(AgentVerb::Restart(process)) => control(process, ProcessAction::Restart).await,
    }
}

async fn serve(args: ServerArgs<AgentConfig, NoFlags>) -> CommandResult {
    let Some((config, server)) = args.load(Vec::new())? else {
        return Ok(Exit::Done);
    };
    warn_if_insecure(&config.tls, [&config.listen.internal, &config.listen.admin]);
    let limit = Duration::from_millis(config.stop_timeout_ms) + STOP_MARGIN;
    let running = |stop| start(config, stop, &server.log);
    server.run(limit, None, running).await
}

async fn start(config: AgentConfig, stop: Stop, log: &Log) -> Result<(), RoleError> {
    let transport = load_transport(&config.tls, &config.audit, config.hosts())?;
    let internal = bind("listen.internal", &config.listen.internal).await?;
    let admin_port = bind("listen.admin", &config.listen.admin).await?;
    let bound = address(&internal)?;
    let admin_bound = address(&admin_port)?;
    tracing::info!(role = "agent", internal = %bound, admin = %admin_bound, version = env!("CARGO_PKG_VERSION"), "listening");
    let ports = Ports::new("agent", transport, config.per_client.clone(), 0, log);
    let managers = config
        .managers
        .iter()
        .filter_map(|at| guess_public_address(at));
    let managers: Vec<String> = managers.collect();
    let about = About {
        process: "agent".to_string(),
        endpoints: managers.clone(),
        knows_grants: false,
        addresses: vec![
            config.listen.admin.clone(),
            config.advertise.internal.clone(),
        ],
        port: admin_bound.port(),
        tls: ports.transport.tls().cloned(),
    };
    let stop_admin = ports.serve_admin(admin_port, about).await?;
    let started = Started {
        internal: ports.listen(internal, ports.connections_max.internal),
        connector: ports.transport.connector(),
        tls: ports.transport.tls().cloned(),
        bound,
        stop,
        connections_max: ports.connections_max,
        admin: ports.admin,
        managers,
    };
    let result = agent::run(config, started).await;
    stop_admin();
    result
}

/// Guesses a manager's public address: the port below its internal port. If the guess is wrong, the web page works
/// without that manager.
fn guess_public_address(internal: &str) -> Option<String> {
    let (host, port) = internal.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?.checked_sub(1)?;
    Some(format!("{host}:{port}"))
}

async fn list(args: &ConnectArgs) -> CommandResult {
    let mut client = connect(args).await?;
    let result = tokio::time::timeout(REQUEST_TIMEOUT, client.list(ListProcessesRequest {})).await;
    let processes = into_response(args, result)?.processes;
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
    let call = async {
        match action {
            ProcessAction::Start => client.start(request).await,
            ProcessAction::Stop => client.stop(request).await,
            ProcessAction::Restart => client.restart(request).await,
        }
    };
    // The agent limits how long a process may take to stop.
    let limit = Duration::from_secs(700);
    let response = into_response(&args.ask, tokio::time::timeout(limit, call).await)?;
    print(&args.ask, true, response.process.as_slice())?;
    Ok(Exit::Done)
}

async fn connect(
    args: &ConnectArgs,
) -> Result<AgentClient<tonic::transport::Channel>, CommandError> {
    let invalid = |why| CommandError::usage(format!("--agent: {why}"), "");
    check_remote_address(&args.agent).map_err(invalid)?;
    if let Some(tls) = args.tls.load()? {
        // The channel connects lazily, so the first call reports connection errors.
        let limited = |endpoint: Endpoint| endpoint.connect_timeout(REQUEST_TIMEOUT);
        let channel = connector(Some(&tls)).channel(&args.agent, limited);
        return channel.map(AgentClient::new).map_err(invalid);
    }
    let endpoint = Endpoint::from_shared(format!("http://{}", args.agent));
    let endpoint = endpoint.map_err(|error| invalid(error.to_string()))?;
    match endpoint.connect_timeout(REQUEST_TIMEOUT).connect().await {
        Ok(channel) => Ok(AgentClient::new(channel)),
        Err(_) => Err(CommandError::new(
            Exit::Unavailable,
            format!("no agent answers at {}", args.agent),
            "the connection failed",
            "start it with `understudy agent --config FILE`, or name its address with --agent",
        )),
    }
}

type Timed<T> = Result<Result<tonic::Response<T>, tonic::Status>, tokio::time::error::Elapsed>;

fn into_response<T>(args: &ConnectArgs, result: Timed<T>) -> Result<T, CommandError> {
    let what = format!("the agent at {}", args.agent);
    let status = match result {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) => status,
        Err(_) => {
            let todo = "check with `understudy agent list`";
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
    // An agent with TLS closes a plaintext connection immediately, so the request may fail before it receives the
    // reason.
    let closed = ["connection closed", "connection was not ready"];
    let todo = match closed.iter().any(|suffix| why.ends_with(suffix)) {
        true => "try again, with --tls-cert if the agent has a certificate",
        false => "",
    };
    Err(CommandError::new(exit, what, one_line(&why), todo))
}

fn print(
    args: &ConnectArgs,
    changed: bool,
    processes: &[AgentProcess],
) -> Result<(), CommandError> {
    let document: Vec<Value> = processes.iter().map(document).collect();
    let document = json!({ "processes": document });
    Ok(args.output.print_after(changed, &document, || {
        let mut rows = Rows::new(["NAME", "STATE", "PID", "STARTS", "LAST END"]);
        for process in processes {
            rows.row([
                process.name.clone(),
                state_name(process.state()).to_string(),
                if process.pid == 0 {
                    "-".to_string()
                } else {
                    process.pid.to_string()
                },
                process.starts.to_string(),
                or_dash(process.last_end.clone()),
            ]);
        }
        rows
    })?)
}

fn document(process: &AgentProcess) -> Value {
    json!({
        "name": process.name,
        "state": state_name(process.state()),
        "pid": process.pid,
        "started_at_ms": process.started_at_ms,
        "starts": process.starts,
        "starts_in_ms": process.starts_in_ms,
        "last_end": process.last_end,
        "command": process.command,
    })
}
