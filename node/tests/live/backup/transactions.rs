//! Tests that backups taken during transfers across shards restore to the exact total.

use super::one_namespace::{fail, succeed};
use super::since::{create, next_second};
use crate::polling::{Polling, pause};
use crate::{cluster, serving};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use understudy_client::{Class, Client, Namespace};
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, control_client, wait_healthy};
use understudy_proto::v1::namespace_policy::Mode;
use understudy_proto::v1::{NamespacePolicy, RaiseClocksRequest};

const ACCOUNTS: usize = 24;
const BALANCE: i64 = 1_000;
const WRITERS: usize = 8;

fn account(number: usize) -> String {
    format!("account-{}", number % ACCOUNTS)
}

/// Creates an `in_sync` namespace with transactions across shards, as soon as the feature level allows.
pub(super) async fn create_bank(client: &Client, nodes: u16, base: NamespacePolicy) {
    let policy = NamespacePolicy {
        transactions: Some(true),
        ..serving::with_mode(Mode::InSync, 1, base)
    };
    let (cluster, polling) = (client.cluster(), Polling::every_ms(50, START_TIMEOUT));
    while let Err(error) = cluster.create_namespace("bank", policy.clone(), true).await {
        pause!(polling, "the feature level rises: {error}");
    }
    serving::until_healthy(client, nodes, START_TIMEOUT).await;
}

/// Moves money until `stop` is set. Each amount differs from the last, so that two halves rarely cancel out.
async fn transfer(bank: Namespace, writer: usize, stop: Arc<AtomicBool>) {
    let mut round = 0;
    while !stop.load(Relaxed) {
        round += 1;
        let from = 3 * writer + round;
        let (to, amount) = (from + 1 + round % 7, (round * WRITERS + writer) as i64);
        let write = bank.add(account(from), "", -amount);
        let write = write.add(account(to), "", amount - 1);
        write.add(account(to + 1), "", 1).send().await.unwrap();
    }
}

/// Asserts the total, and returns the balances. Each read waits until its key's intent is settled.
async fn balances(client: &Client, name: &str) -> Vec<i64> {
    let (bank, mut balances) = (client.namespace(name), Vec::new());
    for number in 0..ACCOUNTS {
        let found = bank.get(account(number)).await.unwrap().unwrap();
        balances.push(found.counter("").unwrap());
    }
    let total: i64 = balances.iter().sum();
    assert_eq!(total, BALANCE * ACCOUNTS as i64, "{name}: {balances:?}");
    balances
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn backups_during_transfers_restore_to_the_exact_total() {
    let (cluster, dir) = cluster::cluster(1, 2, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    create_bank(&client, 2, serving::policy(4, 2)).await;
    let policy = serving::with_mode(Mode::InSync, 1, serving::policy(2, 1));
    serving::create(&client, 2, "late", policy).await;
    check_bad_raises(&client).await;
    let bank = client.namespace("bank");
    for number in 0..ACCOUNTS {
        bank.add(account(number), "", BALANCE).await.unwrap();
    }
    let stop = Arc::new(AtomicBool::new(false));
    let start = |writer| tokio::spawn(transfer(client.namespace("bank"), writer, stop.clone()));
    let writers: Vec<_> = (0..WRITERS).map(start).collect();

    let [full, second, third, quiet] =
        ["full", "second", "third", "quiet"].map(|it| dir.path().join(it));
    create(&endpoints, &full, None).await;
    next_second().await;
    let time = OffsetDateTime::now_utc().format(&Rfc3339).unwrap();
    next_second().await;
    succeed(&endpoints, "namespace alter late --transactions").await;
    for (backup, since) in [(&second, &full), (&third, &second)] {
        let report = create(&endpoints, backup, Some(since)).await;
        assert_eq!(report["whole_shards"], 0, "{report}");
    }

    // Nearly every backup has an intent, and the keys of some intents go to several shards.
    for number in 0..4 {
        let (backup, name) = (dir.path().join(number.to_string()), format!("s{number}"));
        let saved = create(&endpoints, &backup, None).await;
        let line = format!(
            "restore {} --only bank --shards 12 --copies 1 --as {name} -o json",
            backup.display()
        );
        let restored = serde_json::from_str(&succeed(&endpoints, &line).await).unwrap();
        for report in [saved, restored] {
            assert_eq!(report["objects"], ACCOUNTS, "intents do not count");
        }
        balances(&client, &name).await;
        succeed(&endpoints, &format!("namespace delete {name}")).await;
    }
    stop.store(true, Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    let last = balances(&client, "bank").await;
    create(&endpoints, &quiet, Some(&third)).await;

    let mut restored = Vec::new();
    for (name, backup, flags) in [
        ("full", &full, String::new()),
        ("until", &third, format!(" --until {time}")),
        ("second", &second, String::new()),
        ("split", &quiet, " --shards 8".to_string()),
    ] {
        let backup = backup.display();
        let line = format!("restore {backup} --only bank --as {name} --copies 1{flags}");
        succeed(&endpoints, &line).await;
        restored.push(balances(&client, name).await);
        succeed(&endpoints, &format!("namespace delete {name}")).await;
    }
    assert!(restored[0] != restored[1] && restored[1] != restored[2]);
    assert_eq!(restored[3], last);
    let line = format!("restore {} --only late --until {time}", third.display());
    fail(&endpoints, &line, "transactions were turned on").await;

    for name in ["bank", "late"] {
        succeed(&endpoints, &format!("namespace delete {name}")).await;
    }
    succeed(&endpoints, &format!("restore {}", third.display())).await;
    let client = control_client(endpoints.clone()).await.unwrap();
    wait_healthy(&client, 2, START_TIMEOUT).await.unwrap();
    balances(&client, "bank").await;
    // The setting is restored, and no account stays locked.
    let all = client.namespace("bank").transaction();
    let all = (0..ACCOUNTS).fold(all, |all, it| all.add(account(it), "", 0));
    all.send().await.unwrap();
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

async fn check_bad_raises(client: &Client) {
    let cluster = client.cluster();
    let node = cluster.nodes().await.unwrap().nodes.remove(0);
    for (namespace, shards, class) in [
        ("late", vec![0], Class::Refused),
        ("bank", vec![4], Class::Invalid),
        ("bank", vec![0; 5], Class::Invalid),
    ] {
        let request = RaiseClocksRequest {
            namespace: namespace.to_string(),
            shards,
            at_least_ms: 1,
        };
        let refused = cluster.raise_clocks(&node.inside_address, request).await;
        assert_eq!(refused.unwrap_err().class(), class, "{namespace}");
    }
}
