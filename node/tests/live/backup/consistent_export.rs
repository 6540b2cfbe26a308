//! Tests `export --consistent` under transfers and failovers, and against a plain export.

use super::one_namespace::{fail, succeed};
use super::run;
use super::transactions::create_bank;
use crate::{cluster, run_cli, serving};
use bytes::Bytes;
use serde_json::Value;
use std::io::Read;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;
use understudy_client::Namespace;
use understudy_devcluster::local_cluster::bulk_load;
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, control_client};
use understudy_proto::v1::NamespacePolicy;

const WRITERS: i64 = 8;
const ACCOUNTS: i64 = 50;
const FEES: &str = "money/fees";

#[derive(Default)]
struct Load {
    acknowledged: AtomicI64,
    stop: AtomicBool,
}

async fn transfer(bank: Namespace, mut amount: i64, load: Arc<Load>) {
    let account = |number| format!("money/{}", number % ACCOUNTS);
    while !load.stop.load(SeqCst) {
        amount += WRITERS;
        let write = bank.add(account(amount), "", -amount - 1);
        let write = write.add(account(amount / 3), "", amount);
        let write = write.add_no_result(FEES, 1).deadline(START_TIMEOUT);
        assert!(write.send().await.unwrap().applied());
        load.acknowledged.fetch_add(1, SeqCst);
    }
}

/// Asserts that an export has the exact total, and the fees of all transfers that were acknowledged before it.
async fn audit(endpoints: &[String], prefix: &str, load: &Load) {
    let acknowledged = load.acknowledged.load(SeqCst);
    let exported = succeed(endpoints, &format!("export --consistent -n bank {prefix}")).await;
    let (mut total, mut fees) = (0, 0);
    for line in exported.lines().filter(|line| line.contains("money/")) {
        let line: Value = serde_json::from_str(line).unwrap();
        let balance = line["value"]["counter"].as_i64().unwrap();
        total += balance;
        fees += if line["key"] == FEES { balance } else { 0 };
    }
    assert_eq!(total, 0);
    assert!(fees >= acknowledged, "{fees} of {acknowledged} fees");
}

async fn fill(namespace: &Namespace, count: usize) {
    let value = Bytes::from(vec![b'v'; 10_000]);
    let rows = (0..count).map(|number| (Bytes::from(format!("filler/{number}")), value.clone()));
    bulk_load::load(namespace, rows).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn exports_during_transfers_and_a_failover_have_the_exact_total() {
    let (mut cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    let policy = NamespacePolicy {
        log_bytes: 256 * 1024,
        ..serving::policy(4, 3)
    };
    create_bank(&client, 3, policy).await;
    let (bank, load) = (client.namespace("bank"), Arc::<Load>::default());
    fill(&bank, 1_000).await;
    serving::until_healthy(&client, 3, START_TIMEOUT).await;
    let start = |writer| tokio::spawn(transfer(bank.clone(), writer, load.clone()));
    let writers: Vec<_> = (0..WRITERS).map(start).collect();
    for _ in 0..15 {
        audit(&endpoints, "money/", &load).await;
    }
    tokio::join!(audit(&endpoints, "", &load), async {
        audit(&endpoints, "money/", &load).await;
        cluster.kill("node-1").await.unwrap();
        audit(&endpoints, "", &load).await;
    });
    load.stop.store(true, SeqCst);
    for writer in writers {
        writer.await.unwrap();
    }
    let plain = succeed(&endpoints, "export -n bank").await;
    assert!(plain == succeed(&endpoints, "export -n bank --consistent").await);

    // A node sends neither other objects, nor dedup entries, nor its log.
    let mut parts = bank.read_shard_prefix(0, "money/".into()).await.unwrap();
    while let Some(part) = parts.next().await.unwrap() {
        assert!(part.requests.is_empty() && part.records.is_empty());
        assert!(part.objects.iter().all(|it| !it.key.starts_with(b"filler")));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_lazy_namespace_is_exported_as_by_a_scan_and_its_gaps_are_reported() {
    let (mut cluster, dir) = cluster::cluster(1, 2, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    for (name, shards) in [("one", 1), ("default", 4)] {
        serving::create(&client, 2, name, serving::policy(shards, 2)).await;
        let objects = client.namespace(name);
        fill(&objects, 50).await;
        let expiring = objects.put("a", "1").ttl(Duration::from_secs(3_600));
        expiring.await.unwrap();
        objects.add(&b"\xff\x00"[..], "count", 1).await.unwrap();
        for prefix in ["", "61", "62", "ff", "ffff"] {
            let plain = run(
                &endpoints,
                &["export", "-n", name, "--encoding=hex", prefix],
            )
            .await;
            assert!(
                plain.stderr.contains("not a snapshot") && plain.stderr.contains("--consistent")
            );
            let file = dir.path().join(format!("{name}{prefix}.jsonl"));
            let flags = format!("-n {name} -f {} --encoding=hex {prefix}", file.display());
            succeed(&endpoints, &format!("export --consistent {flags}")).await;
            assert!(
                std::fs::read_to_string(file).unwrap() == plain.stdout,
                "{flags}"
            );
        }
    }
    fail(&endpoints, "export --consistent -n absent", "absent").await;

    let temporary = dir.path().join("temporary");
    let mut command = run_cli::command(&endpoints.join(","), &["export", "--consistent"]);
    let refused = run_cli::run(command.env("TMPDIR", &temporary), b"");
    assert!(refused.status == 1 && refused.stderr.contains("TMPDIR"));

    // An export that waits for its reader has no visible file, and no longer needs the cluster.
    std::fs::create_dir(&temporary).unwrap();
    let plain = succeed(&endpoints, "export").await;
    let mut slow = command.stdout(Stdio::piped()).spawn().unwrap();
    slow.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    assert_eq!(temporary.read_dir().unwrap().count(), 0);
    cluster.kill("node-1").await.unwrap();
    fail(
        &endpoints,
        "export --consistent",
        "may lack acknowledged writes",
    )
    .await;
    cluster.stop().await;
    let rest = slow.wait_with_output().unwrap();
    assert!(rest.status.success() && rest.stdout == plain.as_bytes()[1..]);
}
