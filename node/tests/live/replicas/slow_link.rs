//! Replication to a node behind a link with limited bandwidth.
//!
//! To measure other rates:
//! `SLOW_LINK_MBIT=8,40,100 cargo test --profile ci -p understudy-node --test live -- --ignored slow_link --nocapture`.

use crate::polling::{Polling, pause};
use crate::{cluster, serving};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::sleep;
use understudy_client::Client;
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_devcluster::local_cluster::throttle::Throttle;
use understudy_proto::v1::NamespacePolicy;
use understudy_proto::v1::namespace_policy::Mode;

const FAR: &str = "node-2";
const LIVE: &str = "bookings";
const MBIT: u64 = 125_000;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Node 1 has all primaries. The in_sync namespace [`LIVE`] needs node 2, too.
struct FarNode {
    cluster: LocalCluster,
    link: Throttle,
    client: Client,
    _dir: TempDir,
}

impl FarNode {
    async fn start(mbit: u64) -> FarNode {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = LocalCluster::prepare(&cluster::shape(1, 2, dir.path())).unwrap();
        let port = cluster.member(FAR).unwrap().ports.internal;
        let link = Throttle::start(port, mbit * MBIT).await.unwrap();
        let advertise = format!("--advertise-internal={}", link.address);
        cluster.add_flag(FAR, advertise).unwrap();
        let threads = "--shard-threads=2".to_string();
        cluster.add_flag("node-1", threads).unwrap();
        for name in ["manager-1", "node-1", FAR] {
            cluster.restart(name).unwrap();
        }
        cluster.wait_ready(TIMEOUT).await.unwrap();
        let client = serving::client(&cluster, TIMEOUT).await;
        let policy = serving::with_mode(Mode::InSync, 2, serving::policy(1, 2));
        serving::create(&client, 2, LIVE, policy).await;
        let far = FarNode {
            cluster,
            link,
            client,
            _dir: dir,
        };
        far.drain(false).await;
        far.wait_for_secondaries(LIVE, 1).await;
        far
    }

    async fn id(&self) -> u64 {
        let nodes = self.client.cluster().nodes().await.unwrap().nodes;
        nodes.iter().find(|node| node.name == FAR).unwrap().node
    }

    async fn drain(&self, undo: bool) {
        let (managers, far) = (self.client.cluster(), self.id().await);
        managers.drain_node(far, undo).await.unwrap();
    }

    /// Returns whether node 1 is the primary of all shards, and each shard has `count` secondaries.
    async fn has_secondaries(&self, namespace: &str, count: usize) -> bool {
        let (managers, far) = (self.client.cluster(), self.id().await);
        let shards = managers.shards(Some(namespace)).await.unwrap().shards;
        let mut shards = shards.iter();
        shards.all(|it| ![0, far].contains(&it.primary) && it.secondaries.len() == count)
    }

    async fn wait_for_secondaries(&self, namespace: &str, count: usize) {
        let polling = Polling::every_ms(20, TIMEOUT);
        while !self.has_secondaries(namespace, count).await {
            pause!(polling, "{namespace} is not placed");
        }
    }
}

/// The record's transfer takes longer than the keep-alive timeout, and the record fits into the socket buffers in front
/// of the link.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_large_record_crosses_a_slow_link_once() {
    const BYTES: u64 = 700_000;
    let far = FarNode::start(1).await;
    let (before, value) = (far.link.passed(), vec![b'v'; BYTES as usize]);
    far.client
        .namespace(LIVE)
        .put("large", value)
        .await
        .unwrap();
    let sent = far.link.passed() - before;
    assert!((BYTES..BYTES * 12 / 10).contains(&sent), "{sent} bytes");
    assert_eq!(far.cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn snapshots_cross_a_slow_link_once_beside_live_writes() {
    const VALUES: u64 = 160;
    const VALUE_BYTES: u64 = 100_000;
    let rates = std::env::var("SLOW_LINK_MBIT").unwrap_or_else(|_| "40".to_string());
    for mbit in rates.split(',').map(|rate| rate.parse().unwrap()) {
        let far = FarNode::start(mbit).await;
        let managers = far.client.cluster();
        let policy = |shards, replicas| NamespacePolicy {
            log_bytes: 256 * 1024,
            ..serving::policy(shards, replicas)
        };
        let created = managers.create_namespace("files", policy(16, 1), false);
        created.await.unwrap();
        far.wait_for_secondaries("files", 0).await;
        let (files, live) = (far.client.namespace("files"), far.client.namespace(LIVE));
        for key in 0..VALUES {
            let value = vec![b'v'; VALUE_BYTES as usize];
            files.put(key.to_string(), value).await.unwrap();
        }
        // Logs are trimmed once a second. A shard whose log is still complete sends records instead.
        sleep(Duration::from_millis(1_200)).await;
        let (before, began) = (far.link.passed(), Instant::now());
        managers
            .alter_namespace("files", policy(0, 2))
            .await
            .unwrap();
        far.drain(true).await;
        let (mut slowest, mut writes) = (Duration::ZERO, 0);
        while !far.has_secondaries("files", 1).await {
            assert!(began.elapsed() < TIMEOUT, "the copies are not complete");
            let written = Instant::now();
            live.put("seat", "taken").await.unwrap();
            (slowest, writes) = (slowest.max(written.elapsed()), writes + 1);
        }
        let percent = (far.link.passed() - before) * 100 / (VALUES * VALUE_BYTES);
        println!(
            "{mbit} Mbit/s: {percent} % of the data sent in {:.1?}; the slowest of {writes} live writes took {slowest:.0?}",
            began.elapsed()
        );
        assert!((100..=120).contains(&percent), "{percent} %");
        assert_eq!(far.cluster.stop().await, Vec::<String>::new());
    }
}
