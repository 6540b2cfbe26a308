//! A cluster, and an operator who breaks it, reads its status and pastes the advised commands into a shell.

use super::reports;
use crate::polling::{Polling, pause};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;
use tempfile::TempDir;
use understudy_devcluster::local_cluster::{LocalCluster, Shape};
use understudy_proto::shell::commands_in;

pub const BINARY: &str = env!("CARGO_BIN_EXE_understudy");
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// A namespace whose name breaks any command that does not quote it. The tests' own commands use `$SHOP`.
const NAMESPACE: &str = "-Bob's `new` $shop";

pub struct Operator {
    /// Declared first, so that the processes end before their directory is removed.
    pub cluster: LocalCluster,
    pub dir: TempDir,
}

impl Operator {
    /// Starts a cluster whose namespace is created with `flags`, and has one object on all its replicas.
    pub async fn start(managers: u16, nodes: u16, flags: &str) -> Operator {
        let operator = Operator::start_empty(managers, nodes, tempfile::tempdir().unwrap()).await;
        operator.create_namespace(flags).await;
        operator
    }

    pub async fn start_empty(managers: u16, nodes: u16, dir: TempDir) -> Operator {
        let shape = Shape {
            port_base: 0,
            executable: Some(BINARY.into()),
            // A busy machine must not cause further failovers.
            manager_flags: vec!["--founding-lease-ms=3000".to_string()],
            ..Shape::new(managers, nodes, dir.path())
        };
        let mut cluster = LocalCluster::start(&shape).unwrap();
        cluster.wait_ready(TIMEOUT).await.unwrap();
        Operator { cluster, dir }
    }

    pub async fn create_namespace(&self, flags: &str) {
        self.run(&format!("understudy namespace create {flags} -- \"$SHOP\""));
        self.run_in_namespace("put first kept");
        self.expect(&[]).await;
        self.run_in_namespace("cluster verify");
    }

    /// Waits until every report shows exactly these conditions.
    pub async fn expect(&self, conditions: &[&str]) {
        let expected = conditions.iter().copied().collect();
        let polling = Polling::every_ms(500, TIMEOUT);
        while let Err(why) = reports::check(self, &expected) {
            pause!(polling, "expected {conditions:?}, but {why}");
        }
    }

    /// Waits until nothing is reported, and checks that the cluster has its data and takes writes.
    pub async fn expect_healthy(&self) {
        self.expect(&[]).await;
        assert_eq!(self.run_in_namespace("get first"), "kept\n");
        self.run_in_namespace("put last written");
    }

    /// Waits until the status advises a command that contains `words`, and returns the command.
    pub async fn advice(&self, words: &str) -> String {
        let find = |status: &str| {
            commands_in(status)
                .find(|it| it.contains(words))
                .map(String::from)
        };
        self.find_in_status(words, find).await
    }

    /// Waits until the status contains `words`.
    pub async fn expect_text(&self, words: &str) {
        self.find_in_status(words, |status| status.find(words))
            .await;
    }

    async fn find_in_status<T>(&self, words: &str, find: impl Fn(&str) -> Option<T>) -> T {
        let polling = Polling::every_ms(500, TIMEOUT);
        loop {
            let status = text(&self.try_run("understudy cluster status"));
            if let Some(found) = find(&status) {
                println!("{status}");
                return found;
            }
            pause!(polling, "the status lacks '{words}':\n{status}");
        }
    }

    /// Runs the advised command that contains `words`, and checks that the status no longer advises it.
    pub async fn follow(&self, words: &str) {
        let command = self.advice(words).await;
        self.run_and_confirm(&command);
        let status = self.status();
        assert!(
            reports::advised(&status).all(|it| it != command),
            "{status:#}"
        );
    }

    /// Runs a command. If that only prints a preview, confirms it as the preview says.
    pub fn run_and_confirm(&self, command: &str) -> String {
        let output = self.run(command);
        let confirmation = output.lines().map(str::trim).find_map(|line| {
            match line.strip_prefix("To do it, add: ") {
                Some(flags) => Some(format!("{command} {flags}")),
                None => line.starts_with("understudy ").then(|| line.to_string()),
            }
        });
        confirmation.map_or(output, |command| self.run(&command))
    }

    /// Runs a command that must succeed, and returns its standard output and error.
    pub fn run(&self, command: &str) -> String {
        let output = self.try_run(command);
        println!("$ {command}\n{}", text(&output));
        assert!(output.status.success(), "{command}: {}", output.status);
        text(&output)
    }

    pub fn run_in_namespace(&self, args: &str) -> String {
        self.run(&format!("understudy {args} --namespace=\"$SHOP\""))
    }

    /// Runs a command that must fail, and returns its output.
    pub fn refusal(&self, command: &str) -> String {
        let output = self.try_run(command);
        assert!(!output.status.success(), "{command}: {}", text(&output));
        text(&output)
    }

    fn try_run(&self, command: &str) -> Output {
        let binaries = Path::new(BINARY).parent().unwrap().display();
        let mut bash = Command::new("bash");
        bash.args(["-c", command])
            .current_dir(&self.dir)
            .env(
                "PATH",
                format!("{binaries}:{}", std::env::var("PATH").unwrap()),
            )
            .env("SHOP", NAMESPACE)
            .env("UNDERSTUDY_ENDPOINTS", self.cluster.endpoints().join(","))
            .env("UNDERSTUDY_DEADLINE_MS", "30000");
        bash.output().unwrap()
    }

    pub fn status(&self) -> Value {
        self.json("cluster status")
    }

    fn json(&self, args: &str) -> Value {
        let output = self.try_run(&format!("understudy {args} -o json"));
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Returns the names of all nodes, those with the most primaries first.
    pub fn nodes<const N: usize>(&self) -> [String; N] {
        let mut nodes = self.json("cluster nodes")["nodes"]
            .as_array()
            .unwrap()
            .clone();
        nodes.sort_by_key(|node| std::cmp::Reverse(node["primaries"].as_u64()));
        std::array::from_fn(|index| nodes[index]["name"].as_str().unwrap().to_string())
    }

    pub async fn kill(&mut self, name: &str) {
        self.cluster.kill(name).await.unwrap();
    }

    pub fn restart(&mut self, name: &str) {
        self.cluster.restart(name).unwrap();
    }

    pub fn restart_with_new_disk(&mut self, name: &str) {
        std::fs::remove_dir_all(&self.cluster.member(name).unwrap().dir).unwrap();
        self.restart(name);
    }
}

/// Returns the first command that a message advises.
pub fn first_command(message: &str) -> &str {
    let command = message.lines().flat_map(commands_in).next();
    command.unwrap_or_else(|| panic!("no command is advised in: {message}"))
}

fn text(output: &Output) -> String {
    String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap()
}
