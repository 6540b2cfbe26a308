//! The agent of a local cluster: a supervisor that starts the nodes instead of this process, restarts them, and reports
//! their exits.
//!
//! The agent exits with this process and stops the nodes then, so a benchmark or test leaves no process behind.

use super::member::{certificate, in_background};
use super::{Ports, Shape};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Child;
use toml::{Table, Value};
use understudy_proto::v1::agent_client::AgentClient;
use understudy_proto::v1::{AgentProcess, ListProcessesRequest};
use understudy_runtime::tls::Tls;
use understudy_runtime::transport::connector;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause before a restart.
const RESTART_DELAY_MAX_MS: i64 = 1_000;

/// The agent's process and its ports.
#[derive(Debug)]
pub struct LocalAgent {
    pub ports: Ports,
    config: PathBuf,
    log: PathBuf,
    executable: PathBuf,
    child: Option<Child>,
    tls: Option<Tls>,
}

impl LocalAgent {
    /// Writes the agent's config, with the named commands and the managers' internal addresses.
    pub fn prepare(
        executable: &Path,
        shape: &Shape,
        ports: Ports,
        processes: &[(String, Vec<String>)],
        managers: &[String],
    ) -> io::Result<LocalAgent> {
        let dir = &shape.dir;
        std::fs::create_dir_all(dir)?;
        let text = Value::String;
        let commands = processes.iter().map(|(name, args)| {
            let args = std::iter::once(executable.display().to_string()).chain(args.clone());
            (
                name.clone(),
                text(args.map(quoted).collect::<Vec<_>>().join(" ")),
            )
        });
        let listen = [
            ("internal", format!("127.0.0.1:{}", ports.internal)),
            ("admin", format!("127.0.0.1:{}", ports.admin)),
        ];
        let listen = listen.map(|(key, address)| (key.to_string(), text(address)));
        let restart =
            Table::from_iter([("most_ms".to_string(), Value::Integer(RESTART_DELAY_MAX_MS))]);
        let tls = shape.tls.iter();
        let tls = tls.map(|tls| ("cert".to_string(), text(certificate(tls))));
        let config: Table = [
            ("data_dir", text(dir.join("agent").display().to_string())),
            (
                "managers",
                Value::Array(managers.iter().cloned().map(text).collect()),
            ),
            ("stop_with_agent", Value::Boolean(true)),
            ("stop_timeout_ms", Value::Integer(3_000)),
            // Nodes are killed on purpose and repeatedly, so the backoff must end before the next kill.
            ("restart", Value::Table(restart)),
            ("processes", Value::Table(commands.collect())),
            ("listen", Value::Table(listen.into_iter().collect())),
            ("tls", Value::Table(tls.collect())),
        ]
        .map(|(key, value)| (key.to_string(), value))
        .into_iter()
        .collect();
        let path = dir.join("agent.toml");
        std::fs::write(&path, config.to_string())?;
        Ok(LocalAgent {
            ports,
            config: path,
            log: dir.join("agent.log"),
            executable: executable.to_path_buf(),
            child: None,
            tls: shape.tls.clone(),
        })
    }

    /// Starts the agent, which starts the nodes.
    pub fn start(&mut self) -> io::Result<()> {
        let mut command = in_background(&self.executable, &self.log)?;
        // When its standard input closes, the agent stops the nodes and exits, so it does not have to be killed.
        command
            .args(["agent", "--exit-with-parent", "--config"])
            .arg(&self.config)
            .kill_on_drop(false);
        self.child = Some(command.spawn()?);
        Ok(())
    }

    /// Returns the path of the agent's own log.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Returns the path of the named process's log.
    pub fn log_of(&self, name: &str) -> PathBuf {
        self.log
            .with_file_name("agent/logs")
            .join(format!("{name}.log"))
    }

    /// Returns the `host:port` of the agent's gRPC service.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.internal)
    }

    /// Returns the agent's pid while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// Kills the agent, as in a crash. Its processes keep running.
    pub async fn kill(&mut self) -> io::Result<()> {
        match self.child.take() {
            Some(mut child) => child.kill().await,
            None => Ok(()),
        }
    }

    /// Stops the agent and its processes. Kills the agent if that takes longer than `limit`.
    pub async fn stop(&mut self, limit: Duration) {
        let Some(mut child) = self.child.take() else {
            return;
        };
        drop(child.stdin.take());
        if tokio::time::timeout(limit, child.wait()).await.is_err() {
            let _ = child.kill().await;
        }
    }

    pub async fn processes(&self) -> io::Result<Vec<AgentProcess>> {
        let call = async {
            let channel =
                connector(self.tls.as_ref()).channel(&self.address(), |endpoint| endpoint);
            let mut client = AgentClient::new(channel.map_err(io::Error::other)?);
            let listed = client.list(ListProcessesRequest {}).await;
            Ok(listed.map_err(io::Error::other)?.into_inner().processes)
        };
        let result = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
        result.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    /// Returns the pid of the named process while it runs.
    pub async fn pid_of(&self, name: &str) -> io::Result<Option<u32>> {
        let processes = self.processes().await?;
        let process = processes.into_iter().find(|process| process.name == name);
        Ok(process.map(|process| process.pid).filter(|pid| *pid > 0))
    }
}

/// Quotes an argument for a command line in the config.
fn quoted(arg: String) -> String {
    format!("'{}'", arg.replace('\'', "'\\''"))
}
