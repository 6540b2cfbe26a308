//! Conflicts on real processes: a secondary that is down misses a write, its primary is killed, and on the new branch somebody else
//! writes the object. What comes back is a conflict; it is listed, shown and decided by command, once, and a retry of the decision is told
//! what was decided. Where a namespace wants it, what comes back is held for a person, or discarded, though nobody touched the object.
//! A decision that is cut off itself makes nobody apply a write twice.

use crate::{asked, real, serving};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_client::Client;
use understudy_proto::v1::NamespacePolicy;
use understudy_proto::v1::namespace_policy::CutOff;
use understudy_tools::local_cluster::ready::wait_whole;
use understudy_tools::local_cluster::{LocalCluster, MemberRole, http_get};

const NODES: u16 = 2;
const PATIENCE: Duration = Duration::from_secs(60);

struct Asked {
    status: i32,
    document: Value,
    stderr: String,
}

fn ask(cluster: &LocalCluster, args: &[&str]) -> Asked {
    ask_in(cluster, "orders", args)
}

/// Runs `understudy conflicts ...` on the namespace.
fn ask_in(cluster: &LocalCluster, namespace: &str, args: &[&str]) -> Asked {
    let args = [&["conflicts"], args, &["-n", namespace, "-o", "json"]].concat();
    let ended = asked::ask(&cluster.endpoints().join(","), &args, b"");
    Asked {
        status: ended.status,
        document: serde_json::from_str(&ended.stdout).unwrap_or(Value::Null),
        stderr: ended.stderr,
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_conflict_is_listed_shown_and_decided_once() {
    let (mut cluster, _folder) = real::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Unspecified)]).await;
    assert_eq!(
        ask(&cluster, &["list"]).document,
        json!({ "conflicts": [], "more": false, "unserved_shards": [] })
    );
    let orders = client.namespace("orders");
    let before = orders.put("x", "before").copies(1).await.unwrap();
    assert_eq!(before.copies_durable, 1);

    // The primary is alone with a write, and dies.
    let primary = name_of(&cluster, &client, before.primary.0).await;
    let other = other_node(&cluster, &primary);
    cluster.kill(&other).await.unwrap();
    let cut_off = orders.put("x", "cut off").await.unwrap();
    cluster.kill(&primary).await.unwrap();
    cluster.restart(&other).unwrap();
    cluster.wait_member_ready(&other, PATIENCE).await.unwrap();
    let second = client.new_session();
    let here = second.namespace("orders").put("x", "here").await.unwrap();
    assert!(here.pair.epoch > cut_off.pair.epoch);
    cluster.restart(&primary).unwrap();
    cluster.wait_member_ready(&primary, PATIENCE).await.unwrap();

    let id = format!("0/{}@{}", cut_off.request_id, cut_off.pair);
    let listed = until_listed(&cluster).await;
    assert_eq!(
        (&listed["id"], &listed["reason"], &listed["keys"]),
        (&json!(id), &json!("object-changed"), &json!(["x"]))
    );
    let shown = ask(&cluster, &["show", &id]);
    assert_eq!(shown.status, 0, "{}", shown.stderr);
    let cut = &shown.document["cut_off"]["changes"][0]["components"][0];
    assert_eq!(
        (&cut["old"], &cut["new"]),
        (&json!("before"), &json!("cut off"))
    );
    assert_eq!(shown.document["here"][0]["object"]["value"], json!("here"));
    let state = shown.document["state"].as_str().unwrap().to_string();

    // Somebody writes the object after it was shown: nothing is decided.
    let later = second.namespace("orders").put("x", "later").await.unwrap();
    let resolve = |cluster: &LocalCluster, shown: &str, with: &[&str]| {
        let args: Vec<&str> = ["resolve", &id, "--shown", shown]
            .into_iter()
            .chain(with.iter().copied())
            .collect();
        ask(cluster, &args)
    };
    let refused = resolve(&cluster, &state, &["--take"]);
    assert_eq!(refused.status, 4, "{}", refused.stderr);
    assert_eq!(value(&orders).await, "later");
    let retried = orders.put("x", "cut off").request_id(cut_off.request_id);
    let retried = retried.await.unwrap();
    assert!(retried.duplicate && retried.conflict);

    // Decided for what was cut off, under an id of the decision's own.
    let decision = client.new_session().next_request_id().to_string();
    let state = format!("{},{}", state.split_once(',').unwrap().0, later.pair);
    let taken = resolve(&cluster, &state, &["--take", "--request-id", &decision]);
    assert_eq!(taken.status, 0, "{}", taken.stderr);
    assert_eq!(taken.document["duplicate"], json!(false));
    assert_eq!(value(&orders).await, "cut off");
    let again = resolve(&cluster, &state, &["--take", "--request-id", &decision]);
    assert_eq!(again.status, 0, "{}", again.stderr);
    assert_eq!(
        (&again.document["duplicate"], &again.document["pair"]),
        (&json!(true), &taken.document["pair"])
    );
    assert_eq!(resolve(&cluster, &state, &["--keep"]).status, 3);
    let other_id = later.request_id.to_string();
    let other_request = resolve(&cluster, &state, &["--keep", "--request-id", &other_id]);
    assert_eq!(other_request.status, 3, "{}", other_request.stderr);
    assert!(
        other_request.stderr.contains("did something else"),
        "{}",
        other_request.stderr
    );
    assert_eq!(ask(&cluster, &["show", &id]).status, 3);
    assert_eq!(ask(&cluster, &["list"]).document["conflicts"], json!([]));
    let retried = orders.put("x", "cut off").request_id(cut_off.request_id);
    let retried = retried.await.unwrap();
    assert!(retried.duplicate && !retried.conflict);

    // The next primary knows the same.
    wait_whole(&client, u32::from(NODES), PATIENCE)
        .await
        .unwrap();
    cluster.kill(&other).await.unwrap();
    let again = resolve(&cluster, &state, &["--take", "--request-id", &decision]);
    assert_eq!(again.document["duplicate"], json!(true), "{}", again.stderr);
    assert_eq!(value(&orders).await, "cut off");
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn what_was_cut_off_is_held_or_discarded_where_the_namespace_wants_that() {
    let (mut cluster, _folder) = real::cluster(1, NODES, &[]).await;
    let policies = [
        ("applied", CutOff::ReapplyIfUnchanged),
        ("held", CutOff::Hold),
        ("discarded", CutOff::Discard),
    ];
    let client = with_namespaces(&cluster, &policies).await;
    let spaces = policies.map(|(name, _)| client.namespace(name));
    let first = spaces[0].put("x", "before").copies(1).await.unwrap();
    let primary = name_of(&cluster, &client, first.primary.0).await;
    let other = other_node(&cluster, &primary);
    for (name, _) in policies {
        let cluster = client.cluster();
        // The first one is there already.
        let _ = cluster.transfer(name, 0, Some(first.primary.0)).await;
    }
    for space in &spaces {
        let before = space.put("x", "before").copies(1).await.unwrap();
        assert_eq!((before.primary, before.copies_durable), (first.primary, 1));
    }

    // The primary of all is alone with one write to each, and dies; nobody else writes x.
    cluster.kill(&other).await.unwrap();
    let mut cut_off = Vec::new();
    for space in &spaces {
        cut_off.push(space.put("x", "cut off").await.unwrap());
    }
    cluster.kill(&primary).await.unwrap();
    cluster.restart(&other).unwrap();
    cluster.wait_member_ready(&other, PATIENCE).await.unwrap();
    for space in &spaces {
        space.put("y", "here").await.unwrap();
    }
    cluster.restart(&primary).unwrap();
    cluster.wait_member_ready(&primary, PATIENCE).await.unwrap();
    let judged = ["applied", "conflicts", "discarded"];
    until_judged(&cluster, &other, &judged).await;

    let mut values = Vec::new();
    for (space, cut_off) in spaces.iter().zip(&cut_off) {
        let retried = space.put("x", "cut off").request_id(cut_off.request_id);
        let retried = retried.await.unwrap();
        assert!(retried.duplicate, "nothing runs again: {retried:?}");
        values.push(value(space).await);
    }
    assert_eq!(values, ["cut off", "before", "before"]);
    let held = ask_in(&cluster, "held", &["list"]).document;
    let id = format!("0/{}@{}", cut_off[1].request_id, cut_off[1].pair);
    assert_eq!(held["conflicts"][0]["id"], json!(id), "{held}");
    assert_eq!(held["conflicts"].as_array().unwrap().len(), 1);
    for name in ["applied", "discarded"] {
        let none = ask_in(&cluster, name, &["list"]).document;
        assert_eq!(none["conflicts"], json!([]));
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_decision_that_was_cut_off_is_not_taken_beside_its_conflict() {
    let (mut cluster, _folder) = real::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Unspecified)]).await;
    let orders = client.namespace("orders");

    let (primary, other) = leave_alone(&mut cluster, &client).await;
    let added = orders.add("n", "", 100).await.unwrap();
    fail_over(&mut cluster, &client, &primary, &other).await;
    let write = format!("0/{}@{}", added.request_id, added.pair);
    until_conflicts(&cluster, 1).await;

    let (primary, other) = leave_alone(&mut cluster, &client).await;
    let taken = ask(&cluster, &["resolve", &write, "--take"]);
    assert_eq!(taken.status, 0, "{}", taken.stderr);
    fail_over(&mut cluster, &client, &primary, &other).await;

    // Both hold the addition of 100.
    let both = until_conflicts(&cluster, 2).await;
    let decision = both.iter().find(|id| **id != write).unwrap();
    let refused = ask(&cluster, &["resolve", decision, "--take"]);
    assert_eq!(refused.status, 2, "{}", refused.stderr);
    assert!(refused.stderr.contains(&write), "{}", refused.stderr);
    assert_eq!(ask(&cluster, &["resolve", &write, "--take"]).status, 0);
    assert_eq!(ask(&cluster, &["resolve", decision, "--keep"]).status, 0);
    let counter = orders.get("n").await.unwrap().unwrap().counter("");
    assert_eq!(counter, Some(102));
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

/// Kills the secondary when it has everything. The primary's name, and the secondary's.
async fn leave_alone(cluster: &mut LocalCluster, client: &Client) -> (String, String) {
    wait_whole(client, u32::from(NODES), PATIENCE)
        .await
        .unwrap();
    let orders = client.namespace("orders");
    let last = orders.put("x", "everywhere").copies(1).await.unwrap();
    assert_eq!(last.copies_durable, 1);
    let primary = name_of(cluster, client, last.primary.0).await;
    let other = other_node(cluster, &primary);
    cluster.kill(&other).await.unwrap();
    (primary, other)
}

/// The other one takes over, and adds 1 to n before the old primary comes back.
async fn fail_over(cluster: &mut LocalCluster, client: &Client, primary: &str, other: &str) {
    cluster.kill(primary).await.unwrap();
    cluster.restart(other).unwrap();
    cluster.wait_member_ready(other, PATIENCE).await.unwrap();
    client.namespace("orders").add("n", "", 1).await.unwrap();
    cluster.restart(primary).unwrap();
    cluster.wait_member_ready(primary, PATIENCE).await.unwrap();
}

/// Their ids.
async fn until_conflicts(cluster: &LocalCluster, count: usize) -> Vec<String> {
    let began = Instant::now();
    loop {
        let listed = ask(cluster, &["list"]).document;
        let all = listed["conflicts"].as_array().into_iter().flatten();
        let ids: Vec<String> = all.map(|it| it["id"].as_str().unwrap().into()).collect();
        if ids.len() == count {
            return ids;
        }
        assert!(began.elapsed() < PATIENCE, "{listed}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Of one shard each, whole.
async fn with_namespaces(cluster: &LocalCluster, names: &[(&str, CutOff)]) -> Client {
    let client = serving::client(cluster, PATIENCE).await;
    for (name, cut_off) in names {
        let policy = NamespacePolicy {
            shards: 1,
            copies: u32::from(NODES),
            cut_off: (*cut_off).into(),
            ..NamespacePolicy::default()
        };
        serving::create(&client, NODES, name, policy).await;
    }
    client
}

pub fn other_node(cluster: &LocalCluster, than: &str) -> String {
    let mut members = cluster.members().iter();
    let other = members.find(|m| m.role == MemberRole::Node && m.name != than);
    other.unwrap().name.clone()
}

/// Until the node counted one of each.
async fn until_judged(cluster: &LocalCluster, node: &str, each: &[&str]) {
    let began = Instant::now();
    loop {
        let admin = cluster.member(node).unwrap().ports.admin;
        let (_, text) = http_get(admin, "/metrics").await.unwrap();
        let one = |what: &&str| {
            let line = format!("understudy_orphans_{what}_total 1");
            text.lines().any(|found| found == line)
        };
        if each.iter().all(one) {
            return;
        }
        let found: Vec<&str> = text.lines().filter(|l| l.contains("orphans_")).collect();
        assert!(began.elapsed() < PATIENCE, "{found:?}");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn value(orders: &understudy_client::Namespace) -> String {
    let object = orders.get("x").await.unwrap().unwrap();
    String::from_utf8(object.value().unwrap().to_vec()).unwrap()
}

/// The process of a node.
pub async fn name_of(cluster: &LocalCluster, client: &Client, node: u64) -> String {
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let info = nodes.into_iter().find(|info| info.node == node).unwrap();
    let port = info
        .internal_address
        .rsplit_once(':')
        .unwrap()
        .1
        .to_string();
    let mut members = cluster.members().iter();
    let member = members.find(|member| member.ports.internal.to_string() == port);
    member.unwrap().name.clone()
}

async fn until_listed(cluster: &LocalCluster) -> Value {
    let began = Instant::now();
    loop {
        let asked = ask(cluster, &["list"]);
        if let Some(first) = asked.document["conflicts"].get(0) {
            return first.clone();
        }
        assert!(began.elapsed() < PATIENCE, "{}", asked.stderr);
        sleep(Duration::from_millis(100)).await;
    }
}
