//! A process from the agent's config: its command line, and how it is started.
//!
//! A child finds its *launch id* (a random id of this start) in its environment, and its own pid on its standard input.
//! The child inherits none of the agent's settings, and gets its own process group, so that a signal that ends the
//! agent does not end the child.

use super::launch::Launch;
use super::logs::Logs;
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;
use tokio::process::{Child, Command};
use understudy_runtime::config::split_words;

/// The command name that means the agent's own executable, so that the children have the agent's version.
const OWN_EXECUTABLE: &str = "understudy";

/// A named command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    pub name: String,
    /// The command line as written in the config.
    pub command: String,
    executable: PathBuf,
    arguments: Vec<String>,
}

impl Program {
    /// Parses the command line. The error says what is wrong with it.
    pub fn parse(name: &str, command: &str) -> Result<Program, String> {
        let mut words = split_words(command)?.into_iter();
        let first = words.next().ok_or("is empty")?;
        let executable = match first.as_str() {
            OWN_EXECUTABLE => std::env::current_exe()
                .map_err(|error| format!("cannot find the agent's own executable: {error}"))?,
            other => PathBuf::from(other),
        };
        Ok(Program {
            name: name.to_string(),
            command: command.to_string(),
            executable,
            arguments: words.collect(),
        })
    }

    /// Starts the process. `address` is the address at which the managers reach this agent.
    pub fn spawn(&self, launch: &Launch, address: &str, logs: &Logs) -> std::io::Result<Child> {
        let mut command = Command::new(&self.executable);
        let (out, err) = logs.open(&self.name);
        let (stdin_reader, mut stdin_writer) = std::io::pipe()?;
        command
            .args(&self.arguments)
            .stdin(Stdio::from(stdin_reader))
            .stdout(out)
            .stderr(err)
            // The child must outlive the agent, and Ctrl-C on a terminal is meant for the agent only.
            .process_group(0)
            .kill_on_drop(false);
        for (name, _) in std::env::vars_os() {
            if is_agent_variable(&name.to_string_lossy()) {
                command.env_remove(name);
            }
        }
        command
            .env(LAUNCH_VARIABLE, &launch.0)
            .env("UNDERSTUDY_AGENT_PID", std::process::id().to_string())
            .env("UNDERSTUDY_AGENT_ADDRESS", address);
        let child = command.spawn()?;
        // A process that a wrapper script starts inherits the environment too, but the agent only sees the exit of this
        // pid. So the child checks the pid against its own. The exit of a child that does not read the pid is not
        // reported.
        let _ = writeln!(stdin_writer, "{}", child.id().unwrap_or(0));
        Ok(child)
    }
}

/// The variable for a node's setting `agent.launch_id`. Similar variables set `agent.pid` and `agent.address`.
pub const LAUNCH_VARIABLE: &str = "UNDERSTUDY_AGENT_LAUNCH_ID";

/// Returns whether the operator or systemd set the variable for the agent alone. Such a variable must not affect the
/// children.
fn is_agent_variable(variable: &str) -> bool {
    let systemd = [
        "NOTIFY_SOCKET",
        "WATCHDOG_USEC",
        "WATCHDOG_PID",
        "LISTEN_PID",
        "LISTEN_FDS",
        "LISTEN_FDNAMES",
    ];
    variable.starts_with("UNDERSTUDY_") || systemd.contains(&variable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pid_on_stdin_matches_only_the_direct_child() {
        let succeeds = |script: &str| {
            let command = format!("sh -c '{script}'");
            let program = Program::parse("n", &command).unwrap();
            let logs = Logs::Files(PathBuf::from("/there/is/no/such/folder"));
            let mut child = program.spawn(&Launch::random(), "", &logs).unwrap();
            async move { child.wait().await.unwrap().success() }
        };
        assert!(succeeds("read id; test $id = $$").await);
        assert!(succeeds("exec sh -c \"read id; test \\$id = \\$\\$\"").await);
        assert!(!succeeds("sh -c \"read id; test \\$id = \\$\\$\"; exit $?").await);
    }

    #[test]
    fn understudy_means_the_own_executable() {
        let program = Program::parse("n", "understudy node --config n.toml").unwrap();
        assert_eq!(program.executable, std::env::current_exe().unwrap());
        assert_eq!(program.arguments, ["node", "--config", "n.toml"]);
        let other = Program::parse("n", "/bin/true").unwrap();
        assert_eq!(other.executable, PathBuf::from("/bin/true"));
    }
}
