//! Tests the expiry of outcomes on real processes. An outcome that a client no longer needs is forgotten, and its
//! request never runs again, not even at a later primary. A request whose outcome is kept gets its first response.

use crate::polling::{Polling, pause};
use crate::{cluster, serving};
use std::time::{Duration, Instant};

use understudy_client::{Error, Namespace, RequestId};
use understudy_devcluster::local_cluster::MemberRole;
use understudy_proto::v1::NamespacePolicy;
use understudy_proto::v1::get_outcome_response::found::Where;

const NODES: u16 = 2;
const WRITES: u64 = 400;
const KEPT: u32 = 64;
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn expired_request_never_runs_again() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    let policy = NamespacePolicy {
        dedup_entries: KEPT,
        ..serving::policy(1, u32::from(NODES))
    };
    serving::create(&client, NODES, "orders", policy).await;
    let orders = client.namespace("orders");
    let mut ids = Vec::new();
    for _ in 0..WRITES {
        let id = orders.session().next_request_id();
        add(&orders, id).await.unwrap();
        ids.push(id);
    }
    let (first, last) = (ids[0], ids[ids.len() - 1]);
    wait_until_forgotten(&orders, first).await;
    check(&orders, first, last).await;
    // A lazy primary acknowledges writes before its secondary has them. The secondary gets them in order.
    orders.put("barrier", "").copies(1).await.unwrap();
    let nodes = serving::names(&cluster, MemberRole::Node);
    for node in &nodes {
        cluster.kill(node).await.unwrap();
        check(&orders, first, last).await;
        serving::restart(&mut cluster, node, TIMEOUT).await;
        serving::until_healthy(&client, NODES, TIMEOUT).await;
    }
    check(&orders, first, last).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

async fn add(orders: &Namespace, id: RequestId) -> Result<bool, Error> {
    let written = orders.add("count", "", 1).request_id(id).send().await?;
    Ok(written.duplicate)
}

async fn wait_until_forgotten(orders: &Namespace, id: RequestId) {
    let polling = Polling::every_ms(100, TIMEOUT);
    while found(orders, id).await != [Where::Expired] {
        pause!(polling, "the primary forgets {id}");
    }
}

async fn found(orders: &Namespace, id: RequestId) -> Vec<Where> {
    let began = Instant::now();
    loop {
        let traces = orders.outcome(id).send().await.unwrap();
        // On a busy machine the primary may briefly not respond.
        if traces.unserved_shards.is_empty() {
            return traces.found.iter().map(|trace| trace.place).collect();
        }
        assert!(began.elapsed() < TIMEOUT, "{traces:?}");
    }
}

/// Asserts that neither request runs: the first is refused as expired, and the last is a duplicate.
async fn check(orders: &Namespace, first: RequestId, last: RequestId) {
    let refused = add(orders, first).await;
    assert!(
        matches!(&refused, Err(Error::Expired { .. })),
        "{first}: {refused:?}"
    );
    assert!(add(orders, last).await.unwrap(), "{last} is a duplicate");
    assert_eq!(found(orders, first).await, [Where::Expired]);
    assert_eq!(found(orders, last).await, [Where::Log]);
    let count = orders.get("count").await.unwrap().unwrap();
    assert_eq!(count.counter(""), Some(WRITES as i64));
}
