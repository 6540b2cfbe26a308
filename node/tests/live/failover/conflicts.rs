//! Tests conflicts on real processes. A secondary misses a write while it is down, the primary is killed, and another
//! client writes the object at the new primary. The resubmitted write becomes a conflict, which is listed, shown and
//! resolved by command, once; a retried resolution returns the first result.
//!
//! A namespace can also hold resubmitted writes for the operator, or discard them, even if the object is unchanged. A
//! resolution that is itself undone by a failover never applies a write twice.

use crate::polling::{Polling, pause};
use crate::{cluster, run_cli, serving};
use serde_json::{Value, json};
use std::time::Duration;
use understudy_client::Client;
use understudy_devcluster::local_cluster::{LocalCluster, MemberRole, http_get};
use understudy_proto::v1::namespace_policy::CutOff;
use understudy_proto::v1::request_log_client::RequestLogClient;
use understudy_proto::v1::{ListOrphansRequest, NamespacePolicy};

const NODES: u16 = 2;
const TIMEOUT: Duration = Duration::from_secs(60);

struct CliResult {
    status: i32,
    document: Value,
    stderr: String,
}

fn run(cluster: &LocalCluster, args: &[&str]) -> CliResult {
    run_in(cluster, "orders", args)
}

/// Runs `understudy conflicts ...` on the namespace.
fn run_in(cluster: &LocalCluster, namespace: &str, args: &[&str]) -> CliResult {
    let args = [&["conflicts"], args, &["-n", namespace, "-o", "json"]].concat();
    let ended = run_cli::ask(&cluster.endpoints().join(","), &args, b"");
    CliResult {
        status: ended.status,
        document: serde_json::from_str(&ended.stdout).unwrap_or(Value::Null),
        stderr: ended.stderr,
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_conflict_is_listed_shown_and_decided_once() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Unspecified)]).await;
    assert_eq!(
        run(&cluster, &["list"]).document,
        json!({ "conflicts": [], "more": false, "unserved_shards": [] })
    );
    let orders = client.namespace("orders");
    let before = orders.put("x", "before").copies(1).await.unwrap();
    assert_eq!(before.copies_durable, 1);

    // The primary takes a write that no other replica has, and dies.
    let primary = name_of(&cluster, &client, before.primary.0).await;
    let other = other_node(&cluster, &primary);
    cluster.kill(&other).await.unwrap();
    let cut_off = orders.put("x", "cut off").await.unwrap();
    cluster.kill(&primary).await.unwrap();
    serving::restart(&mut cluster, &other, TIMEOUT).await;
    let second = client.new_session();
    let here = second.namespace("orders").put("x", "here").await.unwrap();
    assert!(here.pair.epoch > cut_off.pair.epoch);
    serving::restart(&mut cluster, &primary, TIMEOUT).await;

    let id = format!("0/{}@{}", cut_off.request_id, cut_off.pair);
    let listed = until_listed(&cluster).await;
    assert_eq!(
        (&listed["id"], &listed["reason"], &listed["keys"]),
        (&json!(id), &json!("object-changed"), &json!(["x"]))
    );
    let shown = run(&cluster, &["show", &id]);
    assert_eq!(shown.status, 0, "{}", shown.stderr);
    let cut = &shown.document["cut_off"]["changes"][0]["components"][0];
    assert_eq!(
        (&cut["old"], &cut["new"]),
        (&json!("before"), &json!("cut off"))
    );
    assert_eq!(shown.document["here"][0]["object"]["value"], json!("here"));
    let state = shown.document["state"].as_str().unwrap().to_string();

    // The object is written after it was shown, so the resolution is refused.
    let later = second.namespace("orders").put("x", "later").await.unwrap();
    let resolve = |cluster: &LocalCluster, shown: &str, with: &[&str]| {
        let args: Vec<&str> = ["resolve", &id, "--shown", shown]
            .into_iter()
            .chain(with.iter().copied())
            .collect();
        run(cluster, &args)
    };
    let refused = resolve(&cluster, &state, &["--take"]);
    assert_eq!(refused.status, 4, "{}", refused.stderr);
    assert_eq!(value(&orders).await, "later");
    let retried = orders.put("x", "cut off").request_id(cut_off.request_id);
    let retried = retried.await.unwrap();
    assert!(retried.duplicate && retried.conflict);

    // Resolve in favour of the undone write, under the resolution's own request id.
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
    assert_eq!(run(&cluster, &["show", &id]).status, 3);
    assert_eq!(run(&cluster, &["list"]).document["conflicts"], json!([]));
    let retried = orders.put("x", "cut off").request_id(cut_off.request_id);
    let retried = retried.await.unwrap();
    assert!(retried.duplicate && !retried.conflict);

    // The next primary also knows the resolution.
    serving::until_healthy(&client, NODES, TIMEOUT).await;
    cluster.kill(&other).await.unwrap();
    let again = resolve(&cluster, &state, &["--take", "--request-id", &decision]);
    assert_eq!(again.document["duplicate"], json!(true), "{}", again.stderr);
    assert_eq!(value(&orders).await, "cut off");
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn orphans_are_held_or_discarded_by_namespace_policy() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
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
        // The first namespace already has its primary there.
        let _ = cluster.transfer(name, 0, Some(first.primary.0)).await;
    }
    for space in &spaces {
        let before = space.put("x", "before").copies(1).await.unwrap();
        assert_eq!((before.primary, before.copies_durable), (first.primary, 1));
    }

    // The common primary takes one unreplicated write per namespace, and dies. No other client writes x.
    cluster.kill(&other).await.unwrap();
    let mut cut_off = Vec::new();
    for space in &spaces {
        cut_off.push(space.put("x", "cut off").await.unwrap());
    }
    cluster.kill(&primary).await.unwrap();
    serving::restart(&mut cluster, &other, TIMEOUT).await;
    for space in &spaces {
        space.put("y", "here").await.unwrap();
    }
    serving::restart(&mut cluster, &primary, TIMEOUT).await;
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
    let reports = [
        (0, 200, "applied"),
        (6, 409, "conflict"),
        (1, 422, "discarded"),
    ];
    for (((name, _), write), (status, http_status, outcome)) in
        policies.iter().zip(&cut_off).zip(reports)
    {
        let id = write.request_id.to_string();
        let ask = |args: &[&str]| {
            run_cli::ask(
                &cluster.endpoints().join(","),
                &[args, &["-n", name, "-o", "json"]].concat(),
                b"",
            )
        };
        let retried = ask(&["put", "x", "cut off", "--request-id", &id]);
        assert_eq!(retried.status, status, "{}", retried.stderr);
        let import = ["import", "--request-id", &id, "-n", name];
        let imported = run_cli::ask(
            &cluster.endpoints().join(","),
            &import,
            br#"{"key": "x", "value": "cut off"}"#,
        );
        assert_eq!(imported.status, status, "{}", imported.stderr);
        let url = format!(
            "{}/v1/{name}/objects/x?request_id={id}",
            cluster.member(&other).unwrap().endpoint()
        );
        let mut curl = std::process::Command::new("curl");
        curl.args([
            "-si",
            "--noproxy",
            "*",
            "-XPUT",
            "--json",
            r#"{"value": "cut off"}"#,
            &url,
        ]);
        let response = run_cli::run(&mut curl, b"").stdout;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {http_status}")),
            "{response}"
        );
        for report in [retried.stdout, ask(&["request", &id]).stdout, response] {
            assert!(
                report
                    .replace(' ', "")
                    .contains(&format!(r#""outcome":"{outcome}""#)),
                "{report}"
            );
        }
    }
    let held = run_in(&cluster, "held", &["list"]).document;
    let id = format!("0/{}@{}", cut_off[1].request_id, cut_off[1].pair);
    assert_eq!(held["conflicts"][0]["id"], json!(id), "{held}");
    assert_eq!(held["conflicts"].as_array().unwrap().len(), 1);
    for name in ["applied", "discarded"] {
        let none = run_in(&cluster, name, &["list"]).document;
        assert_eq!(none["conflicts"], json!([]));
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_deletion_in_batches_counts_against_a_cut_off_write() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Unspecified)]).await;
    let orders = client.namespace("orders");
    let (primary, other) = kill_secondary(&mut cluster, &client).await;
    orders.put("cart/1", "cut off").await.unwrap();
    cluster.kill(&primary).await.unwrap();
    serving::restart(&mut cluster, &other, TIMEOUT).await;
    orders.put("cart/3", "scanned").await.unwrap();
    let mut batches = orders.delete_prefix_in_batches("cart/");
    assert_eq!(batches.next_batch().await, Ok(Some(1)));
    orders.put("cart/2", "behind the scan").await.unwrap();
    assert_eq!(batches.all().await, Ok(1));
    serving::restart(&mut cluster, &primary, TIMEOUT).await;
    until_conflicts(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_replaced_primary_lists_its_writes_before_it_hears_from_the_new_one() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Unspecified)]).await;
    let orders = client.namespace("orders");
    let (primary, other) = kill_secondary(&mut cluster, &client).await;
    let id = orders.put("x", "cut off").await.unwrap().request_id;
    cluster.kill(&primary).await.unwrap();
    serving::restart(&mut cluster, &other, TIMEOUT).await;
    orders.put("y", "here").await.unwrap();

    // The old primary can neither reconcile the write with the new one, nor be promoted again.
    cluster.kill(&other).await.unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let flag = format!("--advertise-internal={}", silent.local_addr().unwrap());
    cluster.add_flag(&primary, flag).unwrap();
    cluster.restart(&primary).unwrap();
    let endpoint = cluster.member(&primary).unwrap().endpoint();
    let request = ListOrphansRequest {
        namespace: "orders".into(),
        local_only: true,
        ..Default::default()
    };
    let polling = Polling::every_ms(100, TIMEOUT);
    let orphan = loop {
        let listed = match RequestLogClient::connect(endpoint.clone()).await {
            Ok(mut log) => log.list_orphans(request.clone()).await.ok(),
            Err(_) => None,
        };
        match listed.and_then(|listed| listed.into_inner().orphans.pop()) {
            Some(orphan) => break orphan.record.unwrap(),
            None => pause!(polling, "no orphan is listed"),
        }
    };
    assert_eq!(orphan.request_id, Some(understudy_wire::request_id(id)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn undone_resolution_cannot_be_applied_beside_its_conflict() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Unspecified)]).await;
    let orders = client.namespace("orders");

    let (primary, other) = kill_secondary(&mut cluster, &client).await;
    let added = orders.add("n", "", 100).await.unwrap();
    fail_over(&mut cluster, &client, &primary, &other).await;
    let write = format!("0/{}@{}", added.request_id, added.pair);
    until_conflicts(&cluster, 1).await;

    let (primary, other) = kill_secondary(&mut cluster, &client).await;
    let taken = run(&cluster, &["resolve", &write, "--take"]);
    assert_eq!(taken.status, 0, "{}", taken.stderr);
    fail_over(&mut cluster, &client, &primary, &other).await;

    // Both conflicts contain the addition of 100.
    let both = until_conflicts(&cluster, 2).await;
    let decision = both.iter().find(|id| **id != write).unwrap();
    let refused = run(&cluster, &["resolve", decision, "--take"]);
    assert_eq!(refused.status, 2, "{}", refused.stderr);
    assert!(refused.stderr.contains(&write), "{}", refused.stderr);
    assert_eq!(run(&cluster, &["resolve", &write, "--take"]).status, 0);
    assert_eq!(run(&cluster, &["resolve", decision, "--keep"]).status, 0);
    let counter = orders.get("n").await.unwrap().unwrap().counter("");
    assert_eq!(counter, Some(102));
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn all_conflicts_with_a_prefix_are_taken_in_log_order() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Hold)]).await;
    let orders = client.namespace("orders");

    let (primary, other) = kill_secondary(&mut cluster, &client).await;
    // The list is sorted by request id, so it has the second write first.
    let session = client.new_session();
    let (low, high) = (session.next_request_id(), session.next_request_id());
    for (id, value) in [(high, "first"), (low, "second")] {
        orders.put("cart/a", value).request_id(id).await.unwrap();
    }
    orders.put("stock", "cut off").await.unwrap();
    fail_over(&mut cluster, &client, &primary, &other).await;
    until_conflicts(&cluster, 3).await;

    let resolve = |flags: &[&str]| {
        let ended = run(&cluster, &[&["resolve", "--all"], flags].concat());
        assert_eq!(ended.status, 0, "{}", ended.stderr);
        ended.document["resolved"].clone()
    };
    assert_eq!(resolve(&["--take", "--prefix", "cart/"]), json!(2));
    let cart = orders.get("cart/a").await.unwrap().unwrap();
    assert_eq!(cart.value().unwrap(), "second");
    assert_eq!(resolve(&["--keep"]), json!(1));
    assert_eq!(resolve(&["--keep"]), json!(0));
    assert!(orders.get("stock").await.unwrap().is_none());
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn after_a_growth_a_conflict_keeps_its_old_id_and_shows_all_its_keys() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Hold)]).await;
    let orders = client.namespace("orders");
    let (primary, other) = kill_secondary(&mut cluster, &client).await;
    for key in ["a", "b", "c", "d"] {
        let write = orders
            .put(key, "cut off")
            .put(format!("{key}/second"), "cut off");
        write.put(format!("{key}/third"), "cut off").await.unwrap();
    }
    fail_over(&mut cluster, &client, &primary, &other).await;
    let old_ids = until_conflicts(&cluster, 4).await;
    let ask = |command: &str| {
        let args = Vec::from_iter(command.split(' '));
        let ended = run_cli::ask(&cluster.endpoints().join(","), &args, b"");
        assert_eq!(ended.status, 0, "{command}: {}", ended.stderr);
        ended.stdout
    };
    ask("namespace alter orders --shards 4 --separate-keys");
    assert_ne!(until_conflicts(&cluster, 4).await, old_ids);
    let show = |id| ask(&format!("conflicts show {id} -n orders"));
    let shown = String::from_iter(old_ids.iter().map(show));
    assert!(shown.contains("(in another shard)"), "{shown}");
    for key in ["/second:", "/third:"] {
        assert_eq!(shown.matches(key).count(), 4, "{shown}");
    }
    for id in old_ids {
        ask(&format!("conflicts resolve {id} --keep -n orders"));
    }
    until_conflicts(&cluster, 0).await;
    let log = std::fs::read_to_string(&cluster.member("manager-1").unwrap().log).unwrap();
    assert!(
        log.contains("growth: begun") && log.contains("growth: switched"),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn taking_all_conflicts_leaves_out_a_write_whose_retry_ran() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = with_namespaces(&cluster, &[("orders", CutOff::Unspecified)]).await;
    let orders = client.namespace("orders");
    let pay = || orders.add("n", "", 10).idempotency_key("order-17");

    let (primary, other) = kill_secondary(&mut cluster, &client).await;
    pay().await.unwrap();
    cluster.kill(&primary).await.unwrap();
    serving::restart(&mut cluster, &other, TIMEOUT).await;
    orders.add("n", "", 1).await.unwrap();
    assert!(!pay().await.unwrap().duplicate);
    serving::restart(&mut cluster, &primary, TIMEOUT).await;
    until_conflicts(&cluster, 1).await;

    let ended = run(&cluster, &["resolve", "--all", "--take"]);
    assert_eq!(ended.status, 1, "{}", ended.stderr);
    assert_eq!(ended.document["failed"], json!(1));
    assert_eq!(
        orders.get("n").await.unwrap().unwrap().counter(""),
        Some(11)
    );
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

/// Kills the secondary once it has caught up. Returns the names of the primary and the secondary.
async fn kill_secondary(cluster: &mut LocalCluster, client: &Client) -> (String, String) {
    serving::until_healthy(client, NODES, TIMEOUT).await;
    let orders = client.namespace("orders");
    let last = orders.put("x", "everywhere").copies(1).await.unwrap();
    assert_eq!(last.copies_durable, 1);
    let primary = name_of(cluster, client, last.primary.0).await;
    let other = other_node(cluster, &primary);
    cluster.kill(&other).await.unwrap();
    (primary, other)
}

/// Lets the other node take over, and adds 1 to n before the old primary returns.
async fn fail_over(cluster: &mut LocalCluster, client: &Client, primary: &str, other: &str) {
    cluster.kill(primary).await.unwrap();
    serving::restart(cluster, other, TIMEOUT).await;
    client.namespace("orders").add("n", "", 1).await.unwrap();
    serving::restart(cluster, primary, TIMEOUT).await;
}

/// Waits until there are `count` conflicts, and returns their ids.
async fn until_conflicts(cluster: &LocalCluster, count: usize) -> Vec<String> {
    let polling = Polling::every_ms(100, TIMEOUT);
    loop {
        let listed = run(cluster, &["list"]).document;
        let all = listed["conflicts"].as_array().into_iter().flatten();
        let ids: Vec<String> = all.map(|it| it["id"].as_str().unwrap().into()).collect();
        if ids.len() == count {
            return ids;
        }
        pause!(polling, "{listed}");
    }
}

/// Creates namespaces of one shard each, and waits for all replicas.
async fn with_namespaces(cluster: &LocalCluster, names: &[(&str, CutOff)]) -> Client {
    let client = serving::client(cluster, TIMEOUT).await;
    for (name, cut_off) in names {
        let policy = NamespacePolicy {
            cut_off: (*cut_off).into(),
            ..serving::policy(1, u32::from(NODES))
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

/// Waits until the node's metrics count one orphan with each of these results.
async fn until_judged(cluster: &LocalCluster, node: &str, each: &[&str]) {
    let polling = Polling::every_ms(100, TIMEOUT);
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
        pause!(polling, "{found:?}");
    }
}

async fn value(orders: &understudy_client::Namespace) -> String {
    let object = orders.get("x").await.unwrap().unwrap();
    String::from_utf8(object.value().unwrap().to_vec()).unwrap()
}

/// Returns the process name of a node id.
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
    let polling = Polling::every_ms(100, TIMEOUT);
    loop {
        let listed = run(cluster, &["list"]);
        if let Some(first) = listed.document["conflicts"].get(0) {
            return first.clone();
        }
        pause!(polling, "{}", listed.stderr);
    }
}
