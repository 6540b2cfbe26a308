//! Tests that a real cluster's reports hold: a request that was not found never runs later, an unhealthy process
//! reports it, and a stalled reader blocks no other client.

use crate::cluster;
use crate::polling::{Polling, pause};
use crate::serving;
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use understudy_client::{Client, Error, Event};
use understudy_devcluster::local_cluster::{LocalCluster, MemberRole, http_get};
use understudy_proto::failure::Reason;

const NAMESPACE: &str = "notes";
const TIMEOUT: Duration = Duration::from_secs(30);
/// Much shorter than the time for which the managers are paused.
const DEADLINE: Duration = Duration::from_millis(700);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn request_that_was_not_found_never_runs() {
    let (cluster, _dir, client) = serving::cluster(1, 2, NAMESPACE, 2).await;
    let notes = client.namespace(NAMESPACE);
    notes.put("first", "1").await.unwrap();

    // The attempt arrives after the outcome lookup.
    let late = client.session().next_request_id();
    let peeked = notes.outcome(late).look_only().await.unwrap();
    assert!(peeked.found.is_empty());
    let traces = notes.outcome(late).await.unwrap();
    assert!(
        traces.found.is_empty() && traces.is_complete(),
        "{traces:?}"
    );
    let refused = notes.put("late", "1").request_id(late).send().await;
    match refused {
        Err(Error::Invalid(failure)) => assert_eq!(failure.reason, Reason::RequestIdReused),
        other => panic!("{late} ran after a lookup did not find it: {other:?}"),
    }
    // A second lookup gives the same result, and a request that ran is found.
    assert!(notes.outcome(late).await.unwrap().is_complete());
    let ran = notes.put("ran", "1").await.unwrap();
    assert_eq!(notes.outcome(ran.request_id).await.unwrap().found.len(), 1);

    // A new client waits for the managers longer than its deadline.
    cluster.signal("manager-1", Signal::STOP).unwrap();
    let nodes = cluster.members().iter();
    let nodes = nodes.filter(|member| member.role == MemberRole::Node);
    let impatient = Client::connect(nodes.map(|node| node.endpoint()))
        .await
        .unwrap();
    let theirs = impatient.namespace(NAMESPACE);
    let waited = impatient.session().next_request_id();
    let write = theirs
        .put("waited", "1")
        .request_id(waited)
        .deadline(DEADLINE);
    assert!(
        write.send().await.is_err(),
        "nobody could register the client"
    );
    cluster.signal("manager-1", Signal::CONT).unwrap();
    // The response that registers this client is the one that the first write waited for.
    theirs
        .put("registered", "1")
        .deadline(TIMEOUT)
        .await
        .unwrap();
    assert!(notes.get("waited").await.unwrap().is_none());
    assert!(theirs.outcome(waited).await.unwrap().found.is_empty());
    assert!(notes.get("late").await.unwrap().is_none());
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_new_local_cluster_is_ready_only_with_all_features() {
    let (mut cluster, _dir) = cluster::cluster(3, 1, &[]).await;
    // The level could not rise without this manager.
    cluster.kill("manager-3").await.unwrap();
    let client = serving::client(&cluster, TIMEOUT).await;
    let status = client.cluster().status().await.unwrap();
    let known = understudy_protocol::features::FeatureLevel::KNOWN;
    assert_eq!(status.feature_level.unwrap().level, known.0);
}

const MANY_SHARDS: u32 = understudy_proto::limits::OUTCOME_SHARDS_MAX as u32 + 44;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn outcome_lookup_covers_more_shards_than_a_node_searches_at_once() {
    let (cluster, _dir, client) = serving::cluster(1, 2, NAMESPACE, MANY_SHARDS).await;
    let notes = client.namespace(NAMESPACE);
    let ran = notes.put("ran", "1").await.unwrap();
    let traces = notes.outcome(ran.request_id).await.unwrap();
    assert_eq!(traces.found.len(), 1, "{traces:?}");
    let nowhere = client.session().next_request_id();
    // On a busy machine the last of the new shards have no primary yet.
    let began = Instant::now();
    let traces = loop {
        let traces = notes.outcome(nowhere).await.unwrap();
        if traces.is_complete() || began.elapsed() > TIMEOUT {
            break traces;
        }
    };
    assert!(
        traces.found.is_empty() && traces.is_complete(),
        "{} shards without an answer",
        traces.unserved_shards.len()
    );
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn unhealthy_process_reports_its_condition() {
    let (mut cluster, _dir) = cluster::cluster(3, 1, &[]).await;
    // The third manager is left without a majority. The node has no primary, so it needs no lease.
    cluster.kill("manager-1").await.unwrap();
    cluster.kill("manager-2").await.unwrap();
    wait_for_readyz(&cluster, "manager-3", 503, "leads a majority|no majority").await;
    let port = cluster.member("node-1").unwrap().ports.admin;
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let (_, text) = http_get(port, "/status").await.unwrap();
        let status: serde_json::Value = serde_json::from_str(&text).unwrap();
        if status["conditions"]["managers"]["hinders"] == false {
            assert_eq!(status["ready"], true, "{text}");
            break;
        }
        pause!(polling, "{text}");
    }
    cluster.restart("manager-1").unwrap();
    wait_for_readyz(&cluster, "manager-3", 200, "ready").await;
    let (why, help) = (
        "no answer from manager 2",
        "`understudy cluster managers remove 2`",
    );
    wait_until_reported(&cluster, "managers", why, help).await;
    cluster.kill("node-1").await.unwrap();
    let (why, help) = (
        "no heartbeat from node 1 (node-1)",
        "`understudy cluster declare-lost 1 ",
    );
    wait_until_reported(&cluster, "nodes", why, help).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

/// Waits until a problem appears in the cluster status, with the command that fixes it, and in the leader's log and
/// metrics.
async fn wait_until_reported(cluster: &LocalCluster, condition: &str, why: &str, help: &str) {
    let client = serving::client(cluster, TIMEOUT).await;
    let metric = format!("understudy_condition{{name=\"{condition}\"}} 1");
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let status = client.cluster().status().await.unwrap();
        let leader = cluster.member(&format!("manager-{}", status.leader));
        let leader = leader.expect("a manager of the cluster leads");
        let (_, metrics) = http_get(leader.ports.admin, "/metrics").await.unwrap();
        let log = std::fs::read_to_string(&leader.log).unwrap();
        let is_this = |missing: &String| missing.starts_with(why) && missing.contains(help);
        if status.missing.iter().any(is_this)
            && metrics.contains(&metric)
            && log.contains(&format!("condition=\"{condition}\""))
        {
            return;
        }
        pause!(polling, "{status:?}\n{metrics}\n{log}");
    }
}

/// Waits until `/readyz` returns `expected` and one of the `|`-separated `texts`.
async fn wait_for_readyz(cluster: &LocalCluster, member: &str, expected: u16, texts: &str) {
    let port = cluster.member(member).unwrap().ports.admin;
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let (status, text) = http_get(port, "/readyz").await.unwrap();
        if status == expected && texts.split('|').any(|word| text.contains(word)) {
            return;
        }
        pause!(polling, "{member}: {status} {text}");
    }
}

/// Together, this many stalled watches can fill the flow-control window of one connection.
const STALLED: usize = 6;
const VALUE: usize = 256 * 1024;
const WRITES: usize = 40;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn stalled_watch_blocks_no_other_and_watches_end_with_their_namespace() {
    let (cluster, _dir, _) = serving::cluster(1, 2, NAMESPACE, 2).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    let notes = client.namespace(NAMESPACE);
    let mut stalled = Vec::new();
    for _ in 0..STALLED {
        let mut watch = notes.watch("");
        // The watch has started, and is never read again.
        watch.next().await.unwrap();
        stalled.push(watch);
    }
    let mut reading = notes.watch("");
    while reading.positions().len() < 2 {
        reading.next().await.unwrap();
    }
    for number in 0..WRITES {
        let value = vec![number as u8; VALUE];
        notes.put(format!("key {number}"), value).await.unwrap();
    }
    let mut seen = 0;
    while seen < WRITES {
        if let Event::Change(change) = reading.next().await.unwrap() {
            seen += change.changes.len();
        }
    }
    drop(stalled);

    client.cluster().delete_namespace(NAMESPACE).await.unwrap();
    let ended = timeout(TIMEOUT, async {
        loop {
            if let Err(error) = reading.next().await {
                return error;
            }
        }
    });
    let ended = ended.await.unwrap();
    assert!(matches!(ended, Error::NotFound(_)), "{ended:?}");
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
