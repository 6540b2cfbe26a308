//! Tests that an import runs each line once, and that following its advice gives the intended objects.

use super::*;
use crate::cluster;
use crate::running::Running;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write, read_to_string};
use std::process::Stdio;
use tempfile::TempDir;

const IMPORT: &str = "import -o json";

async fn start(nodes: u16, flags: &str) -> (LocalCluster, TempDir) {
    let (cluster, dir) = cluster::cluster(1, nodes, &[]).await;
    create(&cluster, flags);
    (cluster, dir)
}

fn create(cluster: &LocalCluster, flags: &str) {
    let create = format!("namespace create default --copies 1 {flags}");
    run(cluster, &create, 0);
    run(cluster, "cluster wait --timeout 90", 0);
}

fn credit(key: &str, delta: i64) -> String {
    format!("{}\n", json!({ "op": "add", "key": key, "delta": delta }))
}

/// Returns lines that credit 1 to each of `count` accounts.
fn credits(prefix: &str, count: usize) -> String {
    (0..count)
        .map(|n| credit(&format!("{prefix}{n}"), 1))
        .collect()
}

/// Returns the exported objects as `key=value` or `key.name=value`. A counter is `#n`.
fn objects(cluster: &LocalCluster, prefix: &str) -> Vec<String> {
    let text = |value: &Value| match value.as_str() {
        Some(text) => text.to_string(),
        None => format!("#{}", value["counter"]),
    };
    let mut all = Vec::new();
    for line in run(cluster, &format!("export {prefix}"), 0).stdout.lines() {
        let object: Value = serde_json::from_str(line).unwrap();
        let key = text(&object["key"]);
        match object["components"].as_array() {
            None => all.push(format!("{key}={}", text(&object["value"]))),
            Some(components) => all.extend(
                components
                    .iter()
                    .map(|it| format!("{key}.{}={}", text(&it["name"]), text(&it["value"]))),
            ),
        }
    }
    all
}

fn assert_credited_once(cluster: &LocalCluster, prefix: &str, count: usize) {
    let mut counts = BTreeMap::<String, usize>::new();
    for object in objects(cluster, prefix) {
        let (_, value) = object.split_once('=').unwrap();
        *counts.entry(value.into()).or_default() += 1;
    }
    assert_eq!(counts, BTreeMap::from([("#1".into(), count)]), "{prefix}");
}

fn summary(ended: &Ended) -> Value {
    serde_json::from_str(&ended.stdout).unwrap()
}

/// Returns the command with the `--request-id` that the last line of the messages advises.
fn as_advised(messages: &str) -> String {
    let last = messages.lines().last().unwrap();
    let (_, id) = last.split_once("--request-id ").expect(last);
    format!("{IMPORT} --request-id {id}")
}

fn with_session(cluster: &LocalCluster) -> String {
    let client = run(cluster, "session new", 0).stdout;
    format!("{IMPORT} --request-id {}:1", client.trim())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_stopped_import_is_completed_as_advised() {
    let (mut cluster, _dir) = start(2, "--shards 8 --mode in_sync --min-in-sync 1").await;
    run(&cluster, "count", 0);
    cluster.kill("node-2").await.unwrap();
    let stop = |command: &str, input: &str| {
        // Only with a given id can an earlier import have run the line.
        let status = if command == IMPORT { 5 } else { 6 };
        feed(
            &cluster,
            &format!("{command} --deadline-ms 3000"),
            input,
            status,
        )
    };
    let additions = [(IMPORT.into(), "a/"), (with_session(&cluster), "b/")];
    let stopped = additions.map(|(command, prefix)| (stop(&command, &credits(prefix, 60)), prefix));
    let line = |n| {
        format!(
            "{}\n",
            json!({ "key": format!("c/{n}"), "value": { "counter": 1 } })
        )
    };
    let lines: Vec<String> = (0..60).map(line).collect();
    let from = summary(&stop(IMPORT, &lines.concat()))["go_on_at_line"].as_u64();

    cluster.restart("node-2").unwrap();
    run(&cluster, "cluster wait --nodes 2 --timeout 90", 0);
    for (first, prefix) in stopped {
        assert_eq!(summary(&first)["go_on_at_line"], Value::Null);
        feed(
            &cluster,
            &as_advised(&first.stderr),
            &credits(prefix, 60),
            0,
        );
        assert_credited_once(&cluster, prefix, 60);
    }
    feed(
        &cluster,
        IMPORT,
        &lines[from.unwrap() as usize - 1..].concat(),
        0,
    );
    assert_credited_once(&cluster, "c/", 60);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_killed_import_of_a_pipe_has_printed_its_id() {
    let (cluster, _dir) = start(1, "--shards 2").await;
    let mut import = crate::run_cli::command(&cluster.endpoints().join(","), &["import"]);
    let import = import.stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = import.spawn().unwrap();
    let mut pipe = child.stdin.take().unwrap();
    pipe.write_all(credits("a/", 30).as_bytes()).unwrap();
    until_success(&cluster, "get a/20").await;
    child.kill().unwrap();
    child.wait().unwrap();
    let mut notes = BufReader::new(child.stderr.take().unwrap()).lines();
    let repeat = as_advised(&notes.next().unwrap().unwrap());
    feed(&cluster, &repeat, &credits("a/", 60), 0);
    assert_credited_once(&cluster, "a/", 60);
}

/// Starts an import of a pipe, and returns when it has loaded the keys `a/0` to `a/4`.
async fn begin_import(cluster: &LocalCluster, command: &str) -> Running {
    let args: Vec<&str> = command.split(' ').chain(["--parallel", "1"]).collect();
    let mut import = crate::run_cli::command(&cluster.endpoints().join(","), &args);
    let import = import.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = Running(import.stderr(Stdio::piped()).spawn().unwrap());
    let pipe = child.0.stdin.as_mut().unwrap();
    pipe.write_all(credits("a/", 5).as_bytes()).unwrap();
    until_success(cluster, "get a/4").await;
    child
}

/// Sends the rest of the input, and checks the exit status. Returns the summary and the messages.
fn end_import(mut child: Running, rest: &str, status: i32) -> (Value, String) {
    let mut pipe = child.0.stdin.take().unwrap();
    pipe.write_all(rest.as_bytes()).unwrap();
    drop(pipe);
    let messages = read_to_string(child.0.stderr.take().unwrap()).unwrap();
    let output = read_to_string(child.0.stdout.take().unwrap()).unwrap();
    assert_eq!(child.0.wait().unwrap().code(), Some(status), "{messages}");
    (serde_json::from_str(&output).unwrap(), messages)
}

fn assert_reports_deletion(child: Running, rest: &str) -> Value {
    let (summary, messages) = end_import(child, rest, 3);
    let last = messages.lines().last().unwrap();
    assert!(last.contains("its namespace was deleted"), "{messages}");
    assert_eq!(summary["go_on_at_line"], Value::Null);
    summary
}

async fn delete_namespace(cluster: &LocalCluster) {
    run(cluster, "namespace delete default", 0);
    // The node may learn of the deletion later than the command.
    let node = cluster.member("node-1").unwrap().endpoint();
    let polling = Polling::every_ms(100, TIMEOUT);
    while ask(&node, &["get", "a/4"], b"").status != 3 {
        pause!(polling, "the node to drop the namespace");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_import_stops_when_its_namespace_is_deleted() {
    let (cluster, _dir) = start(1, "--shards 2").await;
    let child = begin_import(&cluster, IMPORT).await;
    delete_namespace(&cluster).await;
    let summary = assert_reports_deletion(child, &credits("b/", 50));
    assert_eq!(summary["failed"], 1);

    let node = cluster.member("node-1").unwrap().endpoint();
    let refused = ask(&node, &["import"], b"").stderr;
    assert_eq!(refused.matches("create it").count(), 1, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_deletion_of_the_namespace_outweighs_an_unknown_outcome() {
    let (cluster, _dir) = start(1, "--shards 2").await;
    let child = begin_import(&cluster, &with_session(&cluster)).await;
    delete_namespace(&cluster).await;
    assert_reports_deletion(child, &credits("b/", 50));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_import_fails_if_its_namespace_is_recreated() {
    let (cluster, _dir) = start(1, "--shards 2").await;
    // Without further lines, only the check at the end can notice.
    for (shards, further_lines) in [(2, 50), (3, 50), (3, 0)] {
        let child = begin_import(&cluster, IMPORT).await;
        delete_namespace(&cluster).await;
        create(&cluster, &format!("--shards {shards}"));
        assert_reports_deletion(child, &credits("b/", further_lines));
    }
}

/// A manager without a majority may not know an existing namespace, so its word alone must not fail the import.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_namespace_that_is_missing_only_after_the_last_line_does_not_fail_the_import() {
    let (cluster, _dir) = start(1, "--shards 2").await;
    let child = begin_import(&cluster, IMPORT).await;
    delete_namespace(&cluster).await;
    assert_eq!(end_import(child, "", 0).0["loaded"], 5);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_import_continues_when_its_namespace_grows() {
    let (cluster, _dir) = start(1, "--shards 1").await;
    let child = begin_import(&cluster, IMPORT).await;
    for shards in [2, 4] {
        let grow = format!("namespace alter default --shards {shards} --separate-keys");
        run(&cluster, &grow, 0);
    }
    end_import(child, &credits("b/", 50), 0);
    assert_credited_once(&cluster, "", 55);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_new_import_does_not_wait_for_the_managers_until_its_deadline() {
    let (mut cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    // Without managers, a primary needs a secondary to renew its lease.
    run(
        &cluster,
        "namespace create default --copies 2 --shards 1",
        0,
    );
    run(&cluster, "cluster wait --nodes 2 --timeout 90", 0);
    cluster.kill("manager-1").await.unwrap();
    let child = begin_import(&cluster, "import -o json --deadline-ms 600000").await;
    let (_, messages) = end_import(child, "", 0);
    assert!(messages.contains("assumes the default"), "{messages}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_import_is_repeated_beyond_the_outcomes_that_a_shard_keeps_of_a_session() {
    let (cluster, _dir) = start(1, "--shards 1 --dedup-entries 50").await;
    for (command, prefix) in [(IMPORT.into(), "a/"), (with_session(&cluster), "b/")] {
        let first = summary(&feed(&cluster, &command, &credits(prefix, 600), 0));
        let id = first["request_id"].as_str().unwrap();
        let polling = Polling::every_ms(200, TIMEOUT);
        let first_line = format!("add b/0 1 --request-id {id}");
        while prefix == "b/" && try_run(&cluster, &first_line, "").status != 6 {
            pause!(polling, "the shard still has the first line's outcome");
        }
        let repeat = format!("{IMPORT} --request-id {id}");
        let again = feed(&cluster, &repeat, &credits(prefix, 700), 0);
        assert_eq!(summary(&again)["duplicates"], 600);
        assert_credited_once(&cluster, prefix, 700);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn no_line_of_an_edited_file_runs_twice() {
    let (cluster, _dir) = start(1, "--shards 8").await;
    for (command, prefix) in [(IMPORT.into(), "a/"), (with_session(&cluster), "b/")] {
        let hot = format!("hot-{prefix}");
        let original = credit(&hot, 1) + &credit(&hot, 10) + &credits(prefix, 40);
        let first = summary(&feed(&cluster, &command, &original, 0));
        let repeat = format!(
            "{IMPORT} --request-id {}",
            first["request_id"].as_str().unwrap()
        );
        let reversed: String = original.lines().rev().map(|it| format!("{it}\n")).collect();
        for edited in [
            credit(&hot, 100) + &original,
            original.split_once('\n').unwrap().1.to_string(),
            original.replace(r#""delta":1,"#, r#""delta":2,"#),
            reversed,
        ] {
            let refused = feed(&cluster, &repeat, &edited, 1);
            assert!(refused.stderr.contains("with its original input"));
        }
        feed(&cluster, &repeat, &original, 0);
        feed(&cluster, IMPORT, &credit(&hot, 100), 0);
        assert_credited_once(&cluster, prefix, 40);
        assert_eq!(objects(&cluster, &hot), [format!("{hot}=#111")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_line_that_a_session_can_no_longer_run_is_reported_by_every_repetition() {
    let (cluster, _dir) = start(1, "--shards 1 --dedup-entries 10").await;
    let command = with_session(&cluster);
    let (_, id) = command.rsplit_once(' ').unwrap();
    let input = |second: &str| credit("b", 1) + second + &credits("a/", 100);
    feed(&cluster, &command, &input("{invalid}\n"), 1);
    let (third_line, polling) = (
        format!("add a/0 1 --request-id {}3", &id[..id.len() - 1]),
        Polling::every_ms(200, TIMEOUT),
    );
    while try_run(&cluster, &third_line, "").status != 6 {
        pause!(polling, "the shard still has the third line's outcome");
    }
    for _ in 0..2 {
        let repeated = feed(&cluster, &command, &input(&credit("late", 1)), 6);
        assert_eq!(summary(&repeated)["duplicates"], 101);
    }
    assert!(objects(&cluster, "late").is_empty());
}

/// Earlier releases sent each line under its sequence number, and nothing else.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_lines_of_a_session_keep_their_sequence_numbers() {
    let (cluster, _dir) = start(1, "--shards 4").await;
    let command = with_session(&cluster);
    let (_, id) = command.rsplit_once(' ').unwrap();
    let client = id.strip_suffix(":1").unwrap();
    run(&cluster, &format!("add a/1 1 --request-id {client}:2"), 0);
    let first = feed(&cluster, &command, &credits("a/", 4), 0);
    assert_eq!(summary(&first)["duplicates"], 1);
    let from_third = credit("a/2", 1) + &credit("a/3", 1) + &credit("a/4", 1);
    feed(
        &cluster,
        &format!("import --request-id {client}:3"),
        &from_third,
        0,
    );
    assert_credited_once(&cluster, "a/", 5);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_import_whose_keys_may_be_forgotten_is_not_repeated() {
    let (cluster, _dir) = start(1, "--shards 1 --dedup-age-ms 1000").await;
    let first = feed(&cluster, IMPORT, &credits("a/", 3), 0);
    run(
        &cluster,
        "namespace alter default --dedup-age-ms 86400000",
        0,
    );
    let (repeat, polling) = (as_advised(&first.stderr), Polling::every_ms(200, TIMEOUT));
    while try_run(&cluster, &repeat, &credits("a/", 3)).status == 0 {
        pause!(polling, "the id is still accepted");
    }
    let refused = feed(&cluster, &repeat, &credits("a/", 4), 6);
    assert!(refused.stderr.contains("missing without --request-id"));
    feed(&cluster, IMPORT, &credit("a/3", 1), 0);
    assert_credited_once(&cluster, "a/", 4);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn operations_never_run_without_their_condition() {
    let (cluster, dir) = start(1, "--shards 1").await;
    feed(&cluster, "import --counter value", "key,value\na,50\n", 0);
    let condition = "{\"if\": \"at_least\", \"key\": \"a\", \"bound\": 30}\n";
    let file = dir.path().join("debit");
    let debit = credit("a", -30);
    for (text, status) in [
        (condition.to_string() + &debit, 0),
        (debit.clone() + condition, 4),
    ] {
        let before = objects(&cluster, "a");
        std::fs::write(&file, &text).unwrap();
        let refused = run(&cluster, &format!("import {}", file.display()), 1);
        assert!(refused.stderr.contains("`understudy txn`"));
        feed(&cluster, "import", &text, 1);
        assert_eq!(objects(&cluster, "a"), before);
        feed(&cluster, "txn", &text, status);
    }
    assert_eq!(objects(&cluster, "a"), ["a=#20"]);
}

/// Flags and input of an import, its status and advice, the flags and input that follow the advice, and the result.
type Advice = (Attempt, i32, &'static str, Attempt, &'static str);
type Attempt = (&'static str, &'static str);

const ORDERS: &str = "c,o,n\nk,1,5\nk,2,6";
const ITEMS: &str = r#"{"Item": {"c": {"S": "k"}, "o": {"N": "1"}, "n": {"N": "5"}}}
{"Item": {"c": {"S": "k"}, "o": {"N": "2"}, "n": {"N": "6"}}}"#;
const MONGO: &str = r#"{"_id": {"$oid": "k"}, "n": {"$numberLong": "5"}}"#;
const NUMBER: &str = r#"{"key": "k", "value": 5}"#;
const TABS: &str = "key\tvalue\nk\t\"x\"";

#[rustfmt::skip]
const ADVICE: &[Advice] = &[
    ((" --key c", ORDERS), 0, "--key FIELD,FIELD", (" --key c,o", ORDERS), "k.n=6 k.o=2 k/1.n=5 k/2.n=6"),
    ((" --key c", ITEMS), 0, "line 2 replaces", (" --key c,o --counter n", ITEMS), "k.n=6 k.o=2 k/1.n=#5 k/2.n=#6"),
    (("", MONGO), 1, "--key _id", (" --key _id --counter n", MONGO), "k.n=#5"),
    (("", NUMBER), 1, "--key key", (" --key key", NUMBER), "k=5"),
    (("", "id,value\nk,1"), 1, "(there are id, value)", (" --key id", "id,value\nk,1"), "k=1"),
    (("", TABS), 1, "--quotes text", (" --quotes text", TABS), "k=\"x\""),
    (("", TABS), 1, "--quotes around", (" --quotes around", TABS), "k=x"),
    (("", "key,value\nk,a,b"), 1, "belongs in quotes", ("", "key,value\nk,\"a,b\""), "k=a,b"),
    (("", "key,value\nk,\"a\"b\""), 1, "written twice", ("", "key,value\nk,\"a\"\"b\""), "k=a\"b"),
    (("", "key,value\nk,\"a\"b\nk2,c"), 1, "import the file again", ("", "key,value\nk,ab\nk2,c"), "k=ab k2=c"),
    (("", "key;value\nk;1.250\nk2;2,5"), 1, "without the point", ("", "key;value\nk;1250"), "k=1250 k2=2.5"),
    (("", "key;value\nk2;2,5\nk;1.250"), 1, "in quotes as it is", ("", "key;value\nk2;2,5\nk;\"1.250\""), "k=1.250 k2=2.5"),
    (("", "key;value\nk;1,250\nk2;2.5"), 1, "without the comma", ("", "key;value\nk;1250"), "k=1250 k2=2.5"),
    (("", "key\tvalue\nk\t1,250"), 1, "add a 0", ("", "key\tvalue\nk\t1,2500"), "k=1.2500"),
    (("", "key;value\nk2;2,5\nk;1.250"), 1, "add a 0", ("", "key;value\nk2;2,5\nk;1.2500"), "k=1.2500 k2=2.5"),
    ((" --key key", r#"{"op": "add", "key": "k", "delta": 2}"#), 1, "without --key", ("", r#"{"op": "add", "key": "k", "delta": 2}"#), "k=#2"),
    (
        ("", "{\"key\": \"k\", \"value\": \"x\"}\n{\"op\": \"add\", \"key\": \"k\", \"delta\": 2}"),
        1, "line 2: the operation cannot run on the object as it is (", ("", r#"{"key": "k", "value": {"counter": 2}}"#), "k=#2",
    ),
    ((" --counter n", "key,N\nk,2.50"), 1, "in cents", (" --counter n", "key,N\nk,250"), "k.N=#250"),
    ((" --counter m", "key,n\nk,2"), 0, "no valid line has", (" --counter n", "key,n\nk,2"), "k.n=#2"),
    (("", "key,value,ttl\nk,1,60"), 0, "`ttl_ms`", ("", "key,value,ttl_ms\nk,1,6000000"), "k=1"),
    (("", "note\n[{\"key\": \"k\", \"value\": \"1\"}]"), 1, "remove that text", ("", "[{\"key\": \"k\", \"value\": \"1\"}]"), "k=1"),
    (("", r#"{"my list": [{"id": "k", "n": 1}]}"#), 1, r#"jq -c '."my list"[]'"#, (" --key id", r#"{"id":"k","n":1}"#), "k.n=1"),
    (
        ("", "{\"op\": \"add\", \"key\": \"k\", \"delta\": 1}\n{\"op\": \"ad\", \"key\": \"k\", \"delta\": 2}"),
        1, "corrected lines by themselves", ("", r#"{"op": "add", "key": "k", "delta": 2}"#), "k=#3",
    ),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn following_the_advice_for_an_input_loads_it() {
    let (cluster, _dir) = start(1, "--shards 2").await;
    for ((flags, input), status, advice, (new_flags, new_input), expected) in ADVICE {
        let first = feed(&cluster, &format!("import{flags}"), input, *status);
        assert!(first.stderr.contains(advice), "{input}: {}", first.stderr);
        let second = feed(&cluster, &format!("{IMPORT}{new_flags}"), new_input, 0);
        assert!(!second.stderr.contains("warning"), "{}", second.stderr);
        assert_eq!(objects(&cluster, "k").join(" "), *expected, "{input}");
        run(&cluster, "delete --prefix k", 0);
    }
    let replaced = feed(&cluster, &format!("{IMPORT} --key c"), ORDERS, 0);
    assert_eq!(summary(&replaced)["replaced"], 1);
    let refused = feed(&cluster, "import --key absent --counter n", ORDERS, 1);
    assert!(!refused.stderr.contains("--counter"), "{}", refused.stderr);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_refused_line_of_a_new_import_certainly_did_not_run() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    run(&cluster, "etcd enable --copies 1", 0);
    let lines = r#"{"op": "append", "key": "a", "value": "1"}
{"key": "a", "value": "2"}"#;
    let ended = feed(&cluster, &format!("{IMPORT} -n etcd"), lines, 1);
    assert_eq!(summary(&ended)["loaded"], 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_object_that_needs_two_requests_is_announced() {
    let (cluster, _dir) = start(1, "--shards 1").await;
    let component = |name| json!({ "name": name, "value": "x".repeat(1_000_000) });
    let album = json!({ "key": "album", "components": (["a", "b", "c", "d", "e"].map(component)) });
    let messages = feed(&cluster, IMPORT, &format!("{album}\n"), 0).stderr;
    assert!(messages.contains("line 1 needs two requests"), "{messages}");
    assert_eq!(objects(&cluster, "album").len(), 5);
}
