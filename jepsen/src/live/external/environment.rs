//! The working directory and the variables of the commands in a system file.

use crate::process::Start;
use crate::shell::quote;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

/// An absolute path, because `[env]` may replace PATH.
const SHELL: &str = "/bin/sh";
/// The variables that the harness sets for servers or for clients.
const RESERVED: [&str; 6] = ["NAME", "HOST", "PORT", "DIR", "INDEX", "WORKLOAD"];
/// Commands do not inherit these, in either case. Extending `no_proxy` would not do, because libraries interpret it
/// differently.
pub const PROXY_VARIABLES: [&str; 5] = [
    "http_proxy",
    "https_proxy",
    "all_proxy",
    "grpc_proxy",
    "socks_proxy",
];

pub fn is_reserved(name: &str) -> bool {
    RESERVED.contains(&name)
}

#[derive(Clone, Debug)]
pub struct Environment {
    pub dir: PathBuf,
    pub variables: BTreeMap<String, String>,
}

impl Environment {
    pub fn with(mut self, name: &str, value: impl ToString) -> Environment {
        self.variables.insert(name.to_string(), value.to_string());
        self
    }

    /// Returns the command as a process with this log.
    pub fn start(self, command: &str, log: PathBuf) -> Start {
        Start {
            program: SHELL.into(),
            arguments: self.arguments(command),
            environment: self.variables.into_iter().collect(),
            log,
        }
    }

    pub fn command(&self, command: &str) -> Command {
        let mut shell = Command::new(SHELL);
        shell.args(self.arguments(command)).envs(&self.variables);
        shell
    }

    /// Returns the arguments with which [`SHELL`] runs the command. The caller passes `variables` to the process.
    fn arguments(&self, command: &str) -> Vec<String> {
        let proxies = PROXY_VARIABLES
            .iter()
            .flat_map(|name| [name.to_string(), name.to_uppercase()]);
        let unset: Vec<String> = proxies
            .chain(RESERVED.map(String::from))
            .filter(|name| !self.variables.contains_key(name))
            .collect();
        let (unset, dir) = (unset.join(" "), quote(self.dir.display()));
        // The prefix shares the command's first line, so that the line numbers in the shell's errors are right.
        vec![
            "-c".to_string(),
            format!("unset {unset}; cd {dir} || exit; {command}"),
        ]
    }
}
