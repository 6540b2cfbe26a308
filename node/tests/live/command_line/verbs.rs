//! Runs every command against a real cluster of processes, and checks its JSON output and exit status.
//!
//! The JSON shapes are a contract (docs/reference/cli/README.md). A failure here means that users' scripts would break.

use crate::cluster;
use crate::run_cli::{self, Ended};
use crate::serving;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::Duration;
use understudy_devcluster::local_cluster::LocalCluster;

/// A cluster of one manager and some nodes, with helpers that run commands against it.
struct World {
    cluster: LocalCluster,
    endpoints: String,
    _dir: tempfile::TempDir,
}

impl World {
    async fn start(nodes: u16) -> World {
        let (cluster, dir) = cluster::cluster(1, nodes, &[]).await;
        let world = World {
            endpoints: cluster.endpoints().join(","),
            cluster,
            _dir: dir,
        };
        let made = world.ask(&[
            "namespace",
            "create",
            "default",
            "--shards",
            "4",
            "--if-not-exists",
            "-o",
            "json",
        ]);
        assert_eq!(made.status, 0, "{}", made.stderr);
        world
    }

    fn ask(&self, args: &[&str]) -> Ended {
        self.ask_with(args, b"")
    }

    fn ask_with(&self, args: &[&str], input: &[u8]) -> Ended {
        run_cli::ask(&self.endpoints, args, input)
    }

    /// Runs a command, asserts its exit status, and returns its JSON document.
    fn json(&self, status: i32, args: &[&str]) -> Value {
        let args: Vec<&str> = args.iter().copied().chain(["-o", "json"]).collect();
        let ended = self.ask(&args);
        assert_eq!(
            ended.status, status,
            "{args:?}: {} {}",
            ended.stdout, ended.stderr
        );
        serde_json::from_str(&ended.stdout)
            .unwrap_or_else(|error| panic!("{args:?}: {error}: {}", ended.stdout))
    }
}

impl Ended {
    fn lines(&self) -> Vec<Value> {
        let lines = self.stdout.lines();
        lines
            .map(|line| serde_json::from_str(line).expect("a line is a document"))
            .collect()
    }
}

fn keys(document: &Value) -> BTreeSet<&str> {
    document
        .as_object()
        .expect("an object")
        .keys()
        .map(String::as_str)
        .collect()
}

fn names<const N: usize>(names: [&'static str; N]) -> BTreeSet<&'static str> {
    names.into_iter().collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_bounded_addition_runs_once_under_its_idempotency_key() {
    let world = World::start(1).await;
    world.json(0, &["add", "stock", "3", "--if-at-least", "-1"]);
    let sell = |status, key| {
        let flags = ["--if-at-least", "2", "--idempotency-key", key];
        world.json(status, &[&["add", "stock", "-2"][..], &flags].concat())
    };
    for is_duplicate in [false, true] {
        let sold = sell(0, "order 1");
        assert_eq!(sold["results"], json!([{ "counter": 1 }]));
        assert_eq!(sold["duplicate"], json!(is_duplicate));
    }
    assert_eq!(sell(4, "order 2")["outcome"], json!("condition_failed"));
    world.json(4, &["add", "stock", "1", "--if-at-most", "0"]);
    world.json(0, &["request", "--idempotency-key", "order 1"]);
    let reused = world.ask(&["put", "stock", "x", "--idempotency-key", "order 1"]);
    assert_eq!(reused.status, 2, "{}", reused.stderr);
    let log = world.ask(&["log", "--key", "stock", "-o", "json"]).lines();
    let bound = json!([{ "if": "at_least", "key": "stock", "name": "", "bound": -1 }]);
    assert!(log.iter().any(|it| it["conditions"] == bound), "{log:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn objects_are_written_read_and_followed() {
    let world = World::start(3).await;

    let written = world.json(0, &["put", "apple", "3 baskets"]);
    assert_eq!(
        keys(&written),
        names([
            "outcome",
            "results",
            "request_id",
            "pair",
            "shard_id",
            "duplicate",
            "conflict",
            "level",
            "copies_durable",
            "primary"
        ])
    );
    assert_eq!(
        (&written["outcome"], &written["results"]),
        (&json!("applied"), &json!([{ "existed": false }]))
    );
    assert_eq!(world.ask(&["get", "apple"]).stdout, "3 baskets\n");
    assert_eq!(world.ask(&["get", "apple", "--raw"]).stdout, "3 baskets");
    let mut found = world.json(0, &["get", "apple"]);
    let read = found["objects"][0]["read"].take();
    assert_eq!(read["token"], written["pair"], "nothing was written since");
    assert_eq!(read["age_ms"], 0, "at the primary");
    assert_eq!(
        found,
        json!({ "objects": [
            { "key": "apple", "pair": written["pair"], "value": "3 baskets", "read": null }
        ] })
    );
    let absent = &world.json(3, &["get", "pear"])["objects"][0];
    assert_eq!(
        (&absent["key"], &absent["absent"]),
        (&json!("pear"), &json!(true))
    );

    // Conditions.
    let refused = world.json(4, &["put", "apple", "x", "--if-absent"]);
    assert_eq!(
        (&refused["outcome"], &refused["failed_index"]),
        (&json!("condition_failed"), &json!(0))
    );
    let position = format!(
        "{}.{}",
        written["pair"]["epoch"], written["pair"]["version"]
    );
    world.json(0, &["put", "apple", "4 baskets", "--if-pair", &position]);
    world.json(4, &["put", "apple", "5 baskets", "--if-value", "3 baskets"]);

    // A request id makes a shell's retry safe, and other content under it is refused.
    let client = world.json(0, &["session", "new"]);
    let id = format!("{}:1", client["client_id"].as_str().unwrap());
    assert_eq!(
        world.json(0, &["put", "k", "v", "--request-id", &id])["duplicate"],
        false
    );
    assert_eq!(
        world.json(0, &["put", "k", "v", "--request-id", &id])["duplicate"],
        true
    );
    assert_eq!(world.ask(&["put", "k", "w", "--request-id", &id]).status, 2);
    let traces = world.json(0, &["request", &id]);
    assert_eq!(traces["found"][0]["where"], "log");
    assert_eq!(traces["found"][0]["outcome"], "applied");
    assert_eq!(world.ask(&["request", &id.replace(":1", ":2")]).status, 3);

    // Binary values.
    assert_eq!(world.ask_with(&["put", "bin"], b"\xff\x00").status, 0);
    assert_eq!(
        world.json(0, &["get", "bin"])["objects"][0]["value"],
        json!({ "base64": "/wA=" })
    );

    // The log has each request once.
    let log = world.ask(&["log", "--key", "k", "-o", "json"]).lines();
    let ours: Vec<&Value> = log
        .iter()
        .filter(|record| record["request_id"] == json!(id))
        .collect();
    assert_eq!(ours.len(), 1);
    assert_eq!(
        keys(ours[0]),
        names([
            "shard_id",
            "pair",
            "previous_epoch_start",
            "kind",
            "request_id",
            "primary_time_ms",
            "ops",
            "conditions",
            "outcome",
            "changes",
            "checksum",
            "resolves"
        ])
    );
    assert_eq!(
        ours[0]["ops"],
        json!([{ "op": "put", "key": "k", "value": "v" }])
    );
    let change = json!({ "key": "k", "before": null, "components": [{ "name": "", "old": null, "new": "v" }] });
    assert_eq!(ours[0]["changes"], json!([change]));
    assert_eq!(world.ask(&["log", "99"]).status, 2);
    assert_eq!(
        world.json(0, &["orphans"]),
        json!({ "orphans": [], "more": false, "unreachable_nodes": [] })
    );
    assert_eq!(
        world.json(0, &["conflicts", "list"]),
        json!({ "conflicts": [], "more": false, "unserved_shards": [] })
    );
    let unknown = "0/01a20480-5567-7b5f-89b8-fa73fbb9dc77:1@1.2";
    assert_eq!(world.ask(&["conflicts", "show", unknown]).status, 3);
    assert_eq!(
        world
            .ask(&["conflicts", "resolve", unknown, "--keep"])
            .status,
        3
    );
    assert_eq!(world.ask(&["conflicts", "resolve", unknown]).status, 2);
    assert_eq!(world.ask(&["conflicts", "show", "0/1@2"]).status, 2);

    world.json(
        0,
        &["session", "close", client["client_id"].as_str().unwrap()],
    );
    assert_eq!(
        world
            .ask(&["put", "k", "v", "--request-id", &id.replace(":1", ":2")])
            .status,
        6
    );
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn transactions_imports_and_exports_read_and_write_lines() {
    let world = World::start(1).await;
    let lines = br#"{"if": "absent", "key": "{7}a"}
{"op": "put", "key": "{7}a", "value": "1"}
{"op": "add", "key": "{7}n", "delta": 5}
{"op": "append", "key": "{7}t", "value": "xy"}
{"op": "get", "key": "{7}a"}
"#;
    let done = world.ask_with(&["txn", "-o", "json"], lines);
    assert_eq!(done.status, 0, "{}", done.stderr);
    let done: Value = serde_json::from_str(&done.stdout).unwrap();
    assert_eq!(done["results"][1], json!({ "counter": 5 }));
    assert_eq!(done["results"][2], json!({ "length": 2 }));
    assert_eq!(done["results"][3]["object"]["value"], "1");
    assert_eq!(world.ask_with(&["txn"], lines).status, 4);
    let across = b"{\"op\": \"delete\", \"key\": \"a\"}\n{\"op\": \"delete\", \"key\": \"b\"}\n{\"op\": \"delete\", \"key\": \"c\"}\n{\"op\": \"delete\", \"key\": \"d\"}\n{\"op\": \"delete\", \"key\": \"e\"}\n";
    let refused = world.ask_with(&["txn"], across);
    assert_eq!(refused.status, 2);
    assert!(refused.stderr.contains("CROSS_SHARD"), "{}", refused.stderr);
    let wrong_kind = world.ask_with(
        &["txn", "-o", "json"],
        b"{\"op\": \"append\", \"key\": \"{7}n\", \"value\": \"x\"}",
    );
    assert_eq!(wrong_kind.status, 1);
    assert!(wrong_kind.stdout.contains("wrong_kind"));

    // An invalid line fails alone.
    let lines = br#"{"key": "i1", "value": "1"}
nonsense
{"key": "i2", "components": [{"name": "a", "value": {"hex": "ff"}}, {"name": "n", "value": {"counter": -4}}]}

{"key": "", "value": "x"}
{"op": "put", "key": "i1", "value": "2"}
"#;
    let client = world.json(0, &["session", "new"]);
    let id = format!("{}:1", client["client_id"].as_str().unwrap());
    let loaded = world.ask_with(&["import", "--request-id", &id, "-o", "json"], lines);
    assert_eq!(loaded.status, 1);
    let summary = json!({
        "request_id": id, "lines": 6, "loaded": 3, "duplicates": 0, "expired": 0, "failed": 2, "replaced": 0, "ambiguous": 0,
        "go_on_at_line": null,
    });
    assert_eq!(
        serde_json::from_str::<Value>(&loaded.stdout).unwrap(),
        summary
    );
    let reported: Vec<&str> = loaded
        .stderr
        .lines()
        .filter_map(|line| line.split(": ").nth(1))
        .collect();
    assert_eq!(reported, ["line 2", "line 5"], "{}", loaded.stderr);
    assert_eq!(
        world.ask(&["get", "i1"]).stdout,
        "2\n",
        "lines of one key keep their order"
    );
    let again = world.ask_with(&["import", "--request-id", &id, "-o", "json"], lines);
    assert_eq!(
        serde_json::from_str::<Value>(&again.stdout).unwrap()["duplicates"],
        3
    );

    // A table as a spreadsheet saves it.
    let table = "\u{feff}Stock;;\r\n\r\nID;name;price\r\nt1;Apple;1,5\r\nt2;;2\r\n";
    let loaded = world.ask_with(&["import", "--key", "id"], table.as_bytes());
    assert_eq!(loaded.status, 0, "{}", loaded.stderr);
    let price = world.ask(&["get", "t1", "--component", "price"]);
    assert_eq!(price.stdout, "1.5\n");
    assert_eq!(world.ask(&["delete", "t1"]).status, 0);
    assert_eq!(world.ask(&["delete", "t2"]).status, 0);

    // If the output cannot be written, a read fails, but a write still succeeds.
    let full = |args: &[&str]| {
        let mut command = run_cli::command(&world.endpoints, args);
        let full = std::fs::File::options().write(true).open("/dev/full");
        command.stdout(full.unwrap()).output().unwrap()
    };
    assert_eq!(full(&["get", "i1"]).status.code(), Some(1));
    let written = full(&["put", "i1", "2"]);
    assert_eq!(written.status.code(), Some(0));
    let warned = String::from_utf8_lossy(&written.stderr).into_owned();
    assert!(warned.contains("it was done"), "{warned}");
    assert_eq!(
        full(&["put", "i1", "3", "--if-absent"]).status.code(),
        Some(4)
    );
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut scan = run_cli::command(&world.endpoints, &["scan", "-o", "json"]);
    let scanned = scan.stdout(writer).output().unwrap();
    assert_eq!(
        (scanned.status.code(), scanned.stderr),
        (Some(0), Vec::new())
    );

    // `import` reads the output of `export`.
    let exported = world.ask(&["export"]);
    assert_eq!(exported.lines().len(), 5);
    world.json(
        0,
        &[
            "namespace",
            "create",
            "copy",
            "--shards",
            "2",
            "--copies",
            "1",
        ],
    );
    let loaded = world.ask_with(&["import", "-n", "copy"], exported.stdout.as_bytes());
    assert_eq!(loaded.status, 0, "{}", loaded.stderr);
    let values = |namespace: &str| -> Vec<Value> {
        let scanned = world.ask(&["scan", "-n", namespace, "-o", "json"]).lines();
        let without_pairs = scanned.iter().map(|object| {
            let components = object["components"].as_array().cloned().unwrap_or_default();
            let components: Vec<Value> = components
                .iter()
                .map(|c| json!([c["name"], c["value"]]))
                .collect();
            json!([object["key"], object["value"], components])
        });
        without_pairs.collect()
    };
    assert_eq!(values("default"), values("copy"));
    let keys = world.ask(&["scan", "i", "--keys-only"]).stdout;
    assert_eq!(keys, "KEY\ni1\ni2\n");
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn the_cluster_is_shown_and_run() {
    let mut world = World::start(2).await;
    let status = world.json(0, &["cluster", "status"]);
    assert_eq!(
        keys(&status),
        names([
            "certificates_ending",
            "growth",
            "cluster_id",
            "revision",
            "leader",
            "managers",
            "nodes_up",
            "nodes_draining",
            "problems",
            "shards_below_min_in_sync",
            "transactions_in_doubt",
            "log_holds",
            "last_backup_age_ms",
            "nodes_total",
            "namespaces",
            "shards_total",
            "shards_without_primary",
            "shards_short_of_copies",
            "shards_degraded",
            "degraded_links",
            "open_cuts",
            "orphans",
            "missing",
            "feature_level",
            "grants",
            "confirmed"
        ])
    );
    assert_eq!(
        keys(&status["feature_level"]),
        names(["level", "newest", "max", "managers", "nodes", "waits_for"])
    );
    assert_eq!(
        (&status["leader"], &status["nodes_total"]),
        (&json!(1), &json!(2))
    );
    let nodes = world.json(0, &["cluster", "nodes"]);
    assert_eq!(
        keys(&nodes["nodes"][0]),
        names([
            "id",
            "name",
            "state",
            "site",
            "store_declared_lost",
            "store_id",
            "incarnation",
            "inside_address",
            "outside_address",
            "internal_address",
            "primaries",
            "secondaries",
            "joining",
            "orphans",
            "labels"
        ])
    );
    let shards = world.json(0, &["cluster", "shards"]);
    assert_eq!(shards["shards"].as_array().unwrap().len(), 4);
    assert_eq!(
        keys(&shards["shards"][0]),
        names([
            "namespace",
            "shard",
            "shard_id",
            "revision",
            "epoch",
            "primary",
            "secondaries",
            "joining",
            "open_cuts",
            "without_primary",
            "short_of_copies",
            "below_min_in_sync",
            "degraded",
            "behind",
            "writers"
        ])
    );
    let managers = world.json(0, &["cluster", "managers", "list"]);
    assert_eq!(managers["managers"][0]["leader"], true);

    // A client that knows only a node finds the managers.
    let node = world.cluster.member("node-1").unwrap().endpoint();
    world.json(0, &["cluster", "status", "-e", &node]);

    // Namespaces.
    let made = world.json(
        0,
        &[
            "namespace",
            "create",
            "shop",
            "--shards",
            "2",
            "--copies",
            "2",
        ],
    );
    assert_eq!(
        keys(&made),
        names([
            "name",
            "id",
            "revision",
            "mode",
            "copies",
            "shards",
            "shards_changing_mode",
            "growth",
            "sites",
            "min_in_sync",
            "dedup_entries",
            "dedup_age_ms",
            "log_bytes",
            "log_age_ms",
            "cut_off",
            "primary_near_writers",
            "forward",
            "expiry_paused",
            "transactions"
        ])
    );
    assert_eq!(
        world
            .ask(&["namespace", "create", "shop", "--shards", "3"])
            .status,
        1
    );
    assert_eq!(
        world.json(0, &["namespace", "alter", "shop", "--copies", "1"])["copies"],
        1
    );
    let kept = ["namespace", "alter", "shop", "--log-bytes", "1048576"];
    assert_eq!(world.json(0, &kept)["log_bytes"], 1_048_576);
    let other = ["namespace", "alter", "shop", "--copies", "1"];
    assert_eq!(world.json(0, &other)["log_bytes"], 1_048_576, "it stays");
    let refused = world.ask(&["namespace", "alter", "shop", "--log-age-ms", "1"]);
    assert_eq!(refused.status, 2);
    assert!(refused.stderr.contains("a second"), "{}", refused.stderr);
    assert_eq!(
        world.json(0, &["namespace", "list"])["namespaces"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    world.json(0, &["namespace", "delete", "shop"]);
    let gone = world.ask(&["get", "a", "-n", "shop"]);
    assert_eq!(gone.status, 3);
    assert_eq!(gone.stderr.lines().count(), 1, "{}", gone.stderr);

    // Names.
    world.json(
        0,
        &["naming", "bind", "svc/a", "10.0.0.1:80", "10.0.0.2:80"],
    );
    let found = world.json(0, &["naming", "lookup", "svc/a"]);
    assert_eq!(
        keys(&found),
        names(["name", "endpoints", "lease_ms", "revision"])
    );
    assert_eq!(found["endpoints"], json!(["10.0.0.1:80", "10.0.0.2:80"]));
    assert_ne!(
        world
            .ask(&["naming", "bind", "svc/a", "x:1", "--if-absent"])
            .status,
        0
    );
    assert_eq!(
        world.json(0, &["naming", "list", "svc/"])["bindings"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    world.json(0, &["naming", "unbind", "svc/a"]);
    assert_eq!(world.ask(&["naming", "lookup", "svc/a"]).status, 3);
    let sessions = world.json(0, &["session", "list"]);
    assert_eq!(
        keys(&sessions),
        names([
            "sessions",
            "total",
            "table_time_ms",
            "registration_floor_ms"
        ])
    );

    // Timing settings.
    let settings = world.json(0, &["cluster", "settings", "--lease-ms", "1500"]);
    assert_eq!(settings["lease_ms"], 1500);
    assert_eq!(settings["manager"]["raft_election_timeout_max_ms"], 300);
    let refused = world.ask(&["cluster", "settings", "--lease-ms", "100"]);
    assert_eq!(refused.status, 2);
    assert!(
        refused.stderr.contains("at least 800 ms"),
        "{}",
        refused.stderr
    );
    let settings = world.json(0, &["cluster", "settings", "--lease-ms", "0"]);
    assert_eq!(settings["lease_derived"], true);
    let known = understudy_protocol::features::FeatureLevel::KNOWN.to_string();
    for max in [known.as_str(), "0"] {
        let settings = world.json(0, &["cluster", "settings", "--feature-level-max", max]);
        assert_eq!(settings["feature_level_max"].to_string(), max);
    }

    // Writes continue after a node is killed.
    world.json(0, &["put", "a", "1"]);
    world.cluster.kill("node-2").await.unwrap();
    world.json(0, &["put", "a", "2"]);
    for key in ["b", "c", "d", "e", "f"] {
        world.json(0, &["put", key, "2"]);
    }
    serving::restart(&mut world.cluster, "node-2", Duration::from_secs(60)).await;
    assert_eq!(world.ask(&["get", "a"]).stdout, "2\n");
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
}

#[test]
#[ignore = "starts real processes; `make live` runs it"]
fn dev_runs_control_commands_and_leaves_nothing_when_its_input_ends() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command.args(["dev", "--port-base", "0", "--control"]);
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut dev = piped.spawn().unwrap();
    let commands = [
        "heal",
        r#"{"command": "kill_primary", "namespace": "absent", "key": "YQ=="}"#,
        r#"{"command": "kill_primary", "namespace": "default", "key": "YQ=="}"#,
        r#"{"command": "heal"}"#,
    ];
    let input = commands.join("\n");
    std::io::Write::write_all(&mut dev.stdin.take().unwrap(), input.as_bytes()).unwrap();
    let output = dev.wait_with_output().unwrap();
    assert!(output.status.success());
    let text = String::from_utf8(output.stdout).unwrap();
    let parse = |line| serde_json::from_str::<Value>(line).unwrap();
    let lines = Vec::from_iter(text.lines().map(parse));
    let responses = Vec::from_iter(lines[1..].iter().map(keys));
    let error = || names(["error"]);
    assert_eq!(responses, [error(), error(), names(["killed"]), names([])]);
    let data_dir = lines[0]["data_dir"].as_str().unwrap();
    assert!(!std::fs::exists(data_dir).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn dev_starts_a_cluster_and_ends_it_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command.args([
        "dev",
        "--port-base",
        "0",
        "--nodes",
        "2",
        "-o",
        "json",
        "--data-dir",
    ]);
    let mut dev = command
        .arg(dir.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let document = Value::deserialize(&mut serde_json::Deserializer::from_reader(
        dev.stdout.take().unwrap(),
    ))
    .unwrap();
    assert_eq!(
        keys(&document),
        names(["endpoints", "data_dir", "namespace", "members"])
    );
    let members = document["members"].as_array().unwrap();
    assert_eq!(members.len(), 3);
    assert_eq!(
        keys(&members[0]),
        names([
            "name", "site", "endpoint", "internal", "admin", "pid", "log"
        ])
    );
    let endpoint = document["endpoints"][0].as_str().unwrap();
    let put = Command::new(env!("CARGO_BIN_EXE_understudy"))
        .args(["put", "a", "1", "-e", endpoint])
        .output()
        .unwrap();
    assert!(
        put.status.success(),
        "{}",
        String::from_utf8_lossy(&put.stderr)
    );

    let pid = rustix::process::Pid::from_raw(dev.id().cast_signed()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(dev.wait().unwrap().code(), Some(0));
    for member in members {
        let pid = member["pid"].as_i64().unwrap();
        assert!(
            !std::path::Path::new(&format!("/proc/{pid}")).exists(),
            "{} is gone",
            member["name"]
        );
    }
    assert!(
        dir.path().join("node-1/CLUSTER").exists(),
        "a directory that was named is kept"
    );
}
