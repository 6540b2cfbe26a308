//! Tests the permanent loss of the managers' majority, on real processes. `cluster managers recover` creates one
//! manager from the last directory or an old one, and all acknowledged writes are read back. The commands are those of
//! docs/operate/repair/README.md.

use crate::polling::{Polling, pause};
use crate::running::Running;
use crate::{cluster, run_cli, serving};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use understudy_client::{Client, Error};
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, control_client};
use understudy_devcluster::local_cluster::{LocalCluster, MemberRole, Ports};
use understudy_proto::failure::Reason;
use understudy_proto::v1::namespace_policy::Mode;
use understudy_server::data_node::inventory::load_tables;

const BINARY: &str = env!("CARGO_BIN_EXE_understudy");
const NODES: u16 = 3;
const KEYS: usize = 60;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_last_dir_brings_everything_back() {
    let mut lost = Lost::start().await;
    lost.kill_all().await;
    let dir = lost.dir("manager-3");
    for gone in ["manager-1", "manager-2"] {
        std::fs::remove_dir_all(lost.dir(gone)).unwrap();
    }
    lost.come_back(&dir).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn old_directory_is_completed_from_the_tables_of_the_nodes() {
    let mut lost = Lost::start().await;
    let old = lost.root.path().join("restored");
    lost.cluster.stop_member("manager-3").await.unwrap();
    copy(&lost.dir("manager-3"), &old);
    serving::restart(&mut lost.cluster, "manager-3", START_TIMEOUT).await;
    lost.make("later", Mode::Lazy).await;
    for node in ["node-1", "node-2"] {
        lost.cluster.kill(node).await.unwrap();
        lost.write("lazy", node).await;
        lost.cluster.restart(node).unwrap();
        serving::until_healthy(&lost.client, NODES, START_TIMEOUT).await;
    }
    lost.write("strict", "since").await;
    lost.wait_until_remembered("later").await;
    lost.kill_all().await;
    for gone in ["manager-1", "manager-2", "manager-3"] {
        std::fs::remove_dir_all(lost.dir(gone)).unwrap();
    }
    lost.come_back(&old).await;
}

/// The directory stands for survivors that have missed the switch.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn nodes_refuse_a_recovery_that_undoes_a_growth_and_their_advice_keeps_the_writes() {
    let mut lost = Lost::start().await;
    let old = lost.root.path().join("before-growth");
    lost.cluster.stop_member("manager-3").await.unwrap();
    copy(&lost.dir("manager-3"), &old);
    serving::restart(&mut lost.cluster, "manager-3", START_TIMEOUT).await;
    let endpoints = lost.cluster.endpoints().join(",");
    let grow = format!("namespace alter lazy --shards 8 --separate-keys -o json -e {endpoints}");
    run_json(&Vec::from_iter(grow.split(' '))).unwrap();
    lost.write("lazy", "since").await;
    lost.make("later", Mode::Lazy).await;
    lost.wait_until_remembered("later").await;
    lost.kill_all().await;

    let manager = lost.recover_from(&old, "directory").await;
    let (polling, mut ended) = (Polling::every_ms(50, START_TIMEOUT), Vec::new());
    while ended.len() < usize::from(NODES) {
        ended.extend(lost.cluster.take_exited());
        pause!(polling, "only {ended:?} ended");
    }
    for (node, status) in ended {
        assert_eq!(status.code(), Some(3), "{node}");
        let log = std::fs::read_to_string(&lost.cluster.member(&node).unwrap().log).unwrap();
        assert!(log.contains("the namespace 'lazy' has grown"), "{log}");
    }
    drop(manager);

    let _manager = lost.recover_from(&old, "node-1").await;
    for node in lost.nodes() {
        let ready = lost.cluster.wait_member_ready(&node, START_TIMEOUT);
        ready.await.unwrap();
    }
    lost.client = control_client(lost.cluster.endpoints()).await.unwrap();
    lost.promote_all().await;
    lost.read_back().await;
}

/// The old managers' machines get power again, and start them as usual.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_old_managers_end_when_they_come_back() {
    let mut lost = Lost::start().await;
    lost.kill_all().await;
    let dir = lost.dir("manager-3");
    let _new = lost.recover(&dir).await;
    for old in ["manager-1", "manager-2"] {
        lost.cluster.restart(old).unwrap();
    }
    // In either order.
    let (began, mut ended) = (Instant::now(), Vec::new());
    while ended.len() < 2 {
        ended.extend(lost.cluster.take_exited());
        assert!(began.elapsed() < START_TIMEOUT, "only {ended:?} ended");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for (old, status) in ended {
        assert_eq!(status.code(), Some(4), "{old}");
        let log = std::fs::read_to_string(&lost.cluster.member(&old).unwrap().log).unwrap();
        assert!(log.contains("were recovered without manager"), "{log}");
    }
    lost.write("strict", "after").await;
    lost.read_back().await;
}

/// The nodes restart in between, so only their disks know of the recovery.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn old_managers_end_even_if_they_return_before_the_new_one() {
    let mut lost = Lost::start().await;
    for manager in ["manager-1", "manager-2", "manager-3"] {
        lost.cluster.kill(manager).await.unwrap();
    }
    let dir = lost.dir("manager-3");
    let data_dir = format!("--data-dir={}", dir.display());
    run_json(&[
        "cluster", "managers", "recover", &data_dir, "--yes", "-o", "json",
    ])
    .unwrap();
    for node in lost.nodes() {
        lost.cluster.kill(&node).await.unwrap();
        lost.cluster.restart(&node).unwrap();
    }
    for old in ["manager-1", "manager-2"] {
        lost.cluster.restart(old).unwrap();
    }
    let (polling, mut ended) = (Polling::every_ms(50, START_TIMEOUT), Vec::new());
    while ended.len() < 2 {
        ended.extend(
            lost.cluster
                .take_exited()
                .iter()
                .map(|(_, status)| status.code()),
        );
        pause!(polling, "only {ended:?} ended");
    }
    assert_eq!(ended, [Some(4); 2]);
    let _new = start_manager(4, &dir, lost.cluster.member("manager-3").unwrap().ports);
    lost.client = control_client(lost.cluster.endpoints()).await.unwrap();
    serving::until_healthy(&lost.client, NODES, START_TIMEOUT).await;
    lost.read_back().await;
}

/// Nodes that keep running have seen leaders that the directory does not know, and terms that a recovered manager would
/// reuse.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn nodes_that_run_follow_managers_that_were_recovered_twice_from_one_dir() {
    let mut lost = Lost::start().await;
    lost.make_with_replicas("alone", Mode::Lazy, 1).await;
    let old = lost.dir("manager-3");
    for manager in ["manager-1", "manager-2", "manager-3"] {
        lost.cluster.kill(manager).await.unwrap();
    }
    let ports = lost.cluster.member("manager-3").unwrap().ports;
    for id in [4, 5] {
        let dir = lost.root.path().join(format!("recovered-{id}"));
        copy(&old, &dir);
        let path = dir.to_str().unwrap();
        let recover = ["cluster", "managers", "recover", "--data-dir", path];
        let done = run_json(&[&recover[..], &["-o", "json", "--yes"]].concat()).unwrap();
        assert_eq!(done["manager"]["id"], id, "{done:#}");
        // The first time there are more elections than the second time.
        for round in [1, 2, 3].into_iter().skip(2 * (id as usize - 4)) {
            let _manager = start_manager(id, &dir, ports);
            lost.client = control_client(lost.cluster.endpoints()).await.unwrap();
            // Without other replicas, a primary depends on the managers' lease alone.
            lost.write("alone", &format!("{id}/{round}")).await;
            // The next recovery learns the used ids from the nodes, which may serve before they know this one.
            let polling = Polling::every_ms(50, START_TIMEOUT);
            let knows_id = |node: &String| {
                let tables = load_tables(&lost.dir(node)).unwrap_or_default();
                tables.managers.contains(&id)
            };
            while !lost.nodes().iter().any(knows_id) {
                pause!(polling, "a node learns of manager {id}");
            }
        }
    }
}

/// Most machines were off during the recovery, so the state of their replicas is unknown. The status names the command
/// with which the operator continues.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn one_command_promotes_all_shards_that_wait_for_the_operator() {
    let mut lost = Lost::start().await;
    let listed = lost.client.cluster().nodes().await.unwrap().nodes;
    let off = listed.iter().filter(|node| node.name != "node-3");
    let off: Vec<String> = off.map(|node| node.node.to_string()).collect();
    lost.kill_all().await;
    lost.cluster.restart("node-3").unwrap();
    let _manager = lost.recover_without(&off.join(",")).await;
    for node in ["node-1", "node-2"] {
        lost.cluster.restart(node).unwrap();
    }
    lost.client = control_client(lost.cluster.endpoints()).await.unwrap();
    lost.promote_all().await;
    serving::until_healthy(&lost.client, NODES, START_TIMEOUT).await;
    lost.read_back().await;
    lost.write("strict", "new").await;
}

/// Only the missing nodes know the namespace, so their tables are the last record of it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_advice_of_a_returning_node_brings_back_a_namespace_that_the_recovery_missed() {
    let mut lost = Lost::start().await;
    lost.cluster.stop_member("manager-3").await.unwrap();
    lost.make("later", Mode::Lazy).await;
    lost.wait_until_remembered("later").await;
    lost.kill_all().await;
    let dir = lost.dir("node-1");
    let manager = lost.recover_without("node-1,node-2,node-3").await;
    lost.cluster.restart("node-1").unwrap();
    let log = lost.cluster.member("node-1").unwrap().log.clone();
    let polling = Polling::every_ms(50, START_TIMEOUT);
    while !std::fs::read_to_string(&log)
        .unwrap()
        .contains("copy this file over TABLES")
    {
        pause!(polling, "node-1 keeps its old tables");
    }

    drop(manager);
    lost.cluster.kill("node-1").await.unwrap();
    let mut files = std::fs::read_dir(&dir).unwrap().flatten();
    let kept = files.find(|it| {
        it.file_name()
            .to_string_lossy()
            .starts_with("TABLES.before-")
    });
    std::fs::copy(kept.unwrap().path(), dir.join("TABLES")).unwrap();
    let _manager = lost.recover_from(&lost.dir("manager-3"), "node-1").await;
    for node in lost.nodes() {
        let ready = lost.cluster.wait_member_ready(&node, START_TIMEOUT);
        ready.await.unwrap();
    }
    lost.client = control_client(lost.cluster.endpoints()).await.unwrap();
    lost.promote_all().await;
    lost.read_back().await;
}

/// A cluster whose managers will be lost, and the writes that it acknowledged.
struct Lost {
    cluster: LocalCluster,
    root: tempfile::TempDir,
    client: Client,
    acknowledged: Vec<(String, String)>,
}

impl Lost {
    async fn start() -> Lost {
        let (cluster, root) = cluster::cluster(3, NODES, &[]).await;
        let client = control_client(cluster.endpoints()).await.unwrap();
        let mut lost = Lost {
            cluster,
            root,
            client,
            acknowledged: Vec::new(),
        };
        lost.make("lazy", Mode::Lazy).await;
        lost.make("strict", Mode::InSync).await;
        lost
    }

    async fn make(&mut self, namespace: &str, mode: Mode) {
        self.make_with_replicas(namespace, mode, u32::from(NODES))
            .await;
    }

    async fn make_with_replicas(&mut self, namespace: &str, mode: Mode, copies: u32) {
        let policy = serving::with_mode(mode, 2, serving::policy(4, copies));
        serving::create(&self.client, NODES, namespace, policy).await;
        self.write(namespace, "first").await;
    }

    async fn write(&mut self, namespace: &str, prefix: &str) {
        let objects = self.client.namespace(namespace);
        let polling = Polling::every_ms(100, START_TIMEOUT);
        for number in 0..KEYS {
            let key = format!("{prefix}/{number}");
            // A node refuses new clients at once until it has found the new manager.
            while let Err(error) = objects.put(key.clone(), key.clone()).send().await {
                assert!(
                    matches!(&error, Error::Unavailable(it) if it.reason() == Some(Reason::NoManager)),
                    "{error}"
                );
                pause!(polling, "{error}");
            }
            self.acknowledged.push((namespace.to_string(), key));
        }
    }

    fn dir(&self, member: &str) -> PathBuf {
        self.cluster.member(member).unwrap().dir.clone()
    }

    fn nodes(&self) -> Vec<String> {
        serving::names(&self.cluster, MemberRole::Node)
    }

    /// Waits until every node has persisted tables with this name, which happens shortly after it receives them.
    async fn wait_until_remembered(&self, name: &str) {
        let polling = Polling::every_ms(50, START_TIMEOUT);
        for node in self.nodes() {
            let knows = || {
                let tables = load_tables(&self.dir(&node)).unwrap_or_default();
                tables.namespaces.iter().any(|it| it.name == name)
            };
            while !knows() {
                pause!(polling, "{node} keeps its tables");
            }
        }
    }

    async fn kill_all(&mut self) {
        let members = self.cluster.members().iter();
        let names: Vec<String> = members.map(|member| member.name.clone()).collect();
        for name in names {
            self.cluster.kill(&name).await.unwrap();
        }
    }

    /// Recovers, checks that all data is there, and adds a second manager.
    async fn come_back(mut self, dir: &Path) {
        let _first = self.recover(dir).await;
        self.read_back().await;
        for namespace in ["lazy", "strict"] {
            self.write(namespace, "new").await;
        }

        let ports = self.cluster.member("manager-1").unwrap().ports;
        let empty = self.root.path().join("manager-5");
        let _second = start_manager(5, &empty, ports);
        let address = |port: u16| format!("127.0.0.1:{port}");
        let (internal, public) = (address(ports.internal), address(ports.public));
        let managers = self.client.cluster();
        let managers = managers.add_manager(5, &internal, &public).await.unwrap();
        assert!(
            managers
                .managers
                .iter()
                .any(|manager| manager.id == 5 && manager.voter)
        );
        self.read_back().await;
    }

    /// Starts the nodes, which wait for managers, and recovers a new manager from the directory.
    async fn recover(&mut self, dir: &Path) -> Running {
        for node in self.nodes() {
            self.cluster.restart(&node).unwrap();
        }
        let dir = dir.to_str().unwrap();
        let recover = [
            "cluster",
            "managers",
            "recover",
            "--data-dir",
            dir,
            "-o",
            "json",
        ];
        let shown = self.until_all_respond(&recover).await;
        assert_eq!(shown["manager"]["id"], 4, "{shown:#}");
        assert_eq!(shown["unknown_shards"], serde_json::json!([]), "{shown:#}");
        let done = run_json(&[&recover[..], &["--yes"]].concat()).unwrap();
        assert!(
            Path::new(done["kept"].as_str().unwrap())
                .join("raft")
                .exists()
        );

        let ports = self.cluster.member("manager-3").unwrap().ports;
        let first = start_manager(4, Path::new(dir), ports);
        let nodes = self.nodes();
        for node in &nodes {
            self.cluster
                .wait_member_ready(node, START_TIMEOUT)
                .await
                .unwrap();
        }
        let client = control_client(self.cluster.endpoints()).await.unwrap();
        serving::until_healthy(&client, NODES, START_TIMEOUT).await;
        self.client = client;
        first
    }

    /// Starts the nodes, and recovers one manager with the tables that `source` names.
    async fn recover_from(&mut self, dir: &Path, source: &str) -> Running {
        for node in self.nodes() {
            self.cluster.restart(&node).unwrap();
        }
        let data_dir = format!("--data-dir={}", dir.display());
        let recover = ["cluster", "managers", "recover", &data_dir, "-o", "json"];
        self.until_all_respond(&recover).await;
        let done = run_json(&[&recover[..], &["--tables-from", source, "--yes"]].concat()).unwrap();
        let id = done["manager"]["id"].as_u64().unwrap();
        start_manager(id, dir, self.cluster.member("manager-3").unwrap().ports)
    }

    /// Recovers one manager from the third manager's directory, while the nodes in `off` are down.
    async fn recover_without(&self, off: &str) -> Running {
        let dir = self.dir("manager-3");
        let data_dir = format!("--data-dir={}", dir.display());
        let without = format!("--without={off}");
        let recover = ["cluster", "managers", "recover", "--yes", "-o", "json"];
        let recover = [&recover[..], &[&data_dir, &without]].concat();
        let polling = Polling::every_ms(100, START_TIMEOUT);
        while let Err(error) = run_json(&recover) {
            // The last node is starting.
            pause!(polling, "{error}");
        }
        start_manager(4, &dir, self.cluster.member("manager-3").unwrap().ports)
    }

    /// Previews the promotions once all replicas respond, and runs the printed command in a shell.
    async fn promote_all(&self) {
        let endpoints = self.cluster.endpoints().join(",");
        let all = [
            "cluster", "promote", "--all", "-o", "json", "-e", &endpoints,
        ];
        let with = |more: &[&str]| run_json(&[&all[..], more].concat());
        let polling = Polling::every_ms(100, START_TIMEOUT);
        let preview = loop {
            let preview = with(&[]).unwrap_or_default();
            let shards = preview["shards"].as_array().cloned().unwrap_or_default();
            let is_ready = |it: &Value| it["namespace"] == "strict" && it["unknown"][0].is_null();
            if shards.len() == 4 && shards.iter().all(is_ready) {
                break preview;
            }
            pause!(polling, "{preview:#}");
        };
        let missing = self.client.cluster().status().await.unwrap().missing;
        assert!(
            missing.concat().contains("`understudy cluster promote"),
            "{missing:?}"
        );
        assert_eq!(with(&["-n", "lazy"]).unwrap()["command"], Value::Null);
        let stale = with(&["--force", "--lose-from", "4-0"]).unwrap_err();
        assert!(stale.contains("no shard was promoted"), "{stale}");

        let command = preview["command"].as_str().unwrap();
        let command = command.replacen("understudy", "\"$0\"", 1);
        let ended = run_cli::run(Command::new("sh").args(["-c", &command, BINARY]), b"");
        assert_eq!(ended.status, 0, "{}{}", ended.stdout, ended.stderr);
        assert_eq!(with(&[]).unwrap()["command"], Value::Null);
    }

    async fn until_all_respond(&self, recover: &[&str]) -> Value {
        let polling = Polling::every_ms(100, START_TIMEOUT);
        loop {
            let shown = run_json(recover).unwrap();
            let nodes = shown["nodes"].as_array().unwrap();
            if nodes.iter().all(|node| node["answered"] == true) {
                return shown;
            }
            pause!(polling, "{shown:#}");
        }
    }

    /// Reads back all acknowledged writes. Writes that a lazy failover undid return shortly afterwards.
    async fn read_back(&self) {
        let polling = Polling::every_ms(50, START_TIMEOUT);
        for (namespace, key) in &self.acknowledged {
            let objects = self.client.namespace(namespace);
            loop {
                let found = objects.get(key.clone()).await.unwrap();
                let value = found.as_ref().and_then(|object| object.value());
                if value.is_some_and(|value| value[..] == *key.as_bytes()) {
                    break;
                }
                pause!(polling, "{namespace}: {key} is missing");
            }
        }
    }
}

/// Starts a manager that was not part of the initial cluster.
pub fn start_manager(id: u64, dir: &Path, ports: Ports) -> Running {
    let child = Command::new(BINARY)
        .args(["manager", "--exit-with-parent"])
        .args([
            format!("--id={id}"),
            format!("--port-base={}", ports.public),
        ])
        .arg("--data-dir")
        .arg(dir)
        .stdin(Stdio::piped())
        .spawn();
    Running(child.unwrap())
}

/// Runs a command and returns its JSON document, or its standard error if it fails.
pub fn run_json(args: &[&str]) -> Result<Value, String> {
    let ended = Command::new(BINARY).args(args).output().unwrap();
    let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
    match ended.status.success() {
        true => serde_json::from_slice(&ended.stdout).map_err(|error| format!("{error}: {stderr}")),
        false => Err(stderr),
    }
}

pub fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for item in std::fs::read_dir(from).unwrap() {
        let item = item.unwrap();
        let target = to.join(item.file_name());
        match item.file_type().unwrap().is_dir() {
            true => copy(&item.path(), &target),
            false => drop(std::fs::copy(item.path(), target).unwrap()),
        }
    }
}
