//! Tests `backup next`, and that an incremental backup has only the changes, however large the tables are.

use super::one_namespace::{export, succeed};
use super::since::next_second;
use crate::{cluster, serving};
use bytes::Bytes;
use serde_json::Value;
use std::path::Path;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use understudy_client::{Client, Error};
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, control_client, wait_healthy};
use understudy_proto::{ClientId, v1};
use understudy_protocol::control::message;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::SavedTables;

pub(super) async fn json(endpoints: &[String], line: &str) -> Value {
    serde_json::from_str(&succeed(endpoints, &format!("{line} -o json")).await).unwrap()
}

pub(super) async fn status(client: &Client) -> v1::StatusResponse {
    client.cluster().status().await.unwrap()
}

pub(super) fn now() -> String {
    OffsetDateTime::now_utc().format(&Rfc3339).unwrap()
}

pub(super) async fn until_newest_level(client: &Client) {
    let polling = crate::polling::Polling::every_ms(50, START_TIMEOUT);
    while status(client).await.feature_level.unwrap().level < FeatureLevel::KNOWN.0 {
        crate::polling::pause!(polling, "the feature level rises");
    }
}

fn entries(dir: impl AsRef<Path>) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut names =
        Vec::from_iter(entries.map(|it| it.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

async fn sessions(client: &Client) -> u64 {
    client.cluster().sessions(1).await.unwrap().total
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_incremental_backup_of_large_tables_has_only_the_changes() {
    /// More than one page of a backup, and one call of a restore.
    const CLIENTS: u64 = 110_000;
    let (cluster, dir) = cluster::cluster(1, 1, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    until_newest_level(&client).await;
    let now_ms = OffsetDateTime::now_utc().unix_timestamp() as u64 * 1_000;
    let ids = (0..CLIENTS).map(|number| (ClientId::from_parts(now_ms, number.into()), true));
    let tables = SavedTables {
        sessions: ids.collect(),
        ..SavedTables::default()
    };
    let parts = Vec::from_iter(
        message::encode(&tables)
            .chunks(1 << 20)
            .map(Bytes::copy_from_slice),
    );
    let admin = client.cluster();
    admin
        .restore_tables(0, parts, Vec::new(), Vec::new(), false)
        .await
        .unwrap();
    serving::create(&client, 1, "shop", serving::policy(8, 1)).await;
    let (shop, session) = (client.namespace("shop"), client.new_session());
    let id = session.next_request_id();
    shop.add("count", "", 1).request_id(id).await.unwrap();

    let next = format!("backup next {}", dir.path().join("chains").display());
    let full = json(&endpoints, &next).await;
    assert!(full["bytes"].as_u64() > Some(20 * CLIENTS), "{full}");
    shop.put("k", "v").await.unwrap();
    succeed(&endpoints, &format!("session close {}", id.client)).await;
    serving::create(&client, 1, "later", serving::policy(1, 1)).await;
    json(&endpoints, &next).await;
    client.namespace("later").put("k", "w").await.unwrap();
    let newest = json(&endpoints, &next).await;
    assert!(newest["bytes"].as_u64() < Some(10_000), "{newest}");
    let newest = newest["folder"].as_str().unwrap();
    // The shard with the ended session may have logged that.
    assert!(entries(newest).len() <= 4, "{:?}", entries(newest));
    let before = (
        sessions(&client).await,
        export(&endpoints, "shop").await,
        export(&endpoints, "later").await,
    );
    drop((shop, session, admin, client, cluster));

    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    let endpoints = cluster.endpoints();
    succeed(&endpoints, &format!("restore {newest}")).await;
    let client = control_client(endpoints.clone()).await.unwrap();
    wait_healthy(&client, 1, START_TIMEOUT).await.unwrap();
    let after = (
        sessions(&client).await,
        export(&endpoints, "shop").await,
        export(&endpoints, "later").await,
    );
    assert!(before.0 > CLIENTS && after == before, "{after:?}");
    let again = client
        .namespace("shop")
        .add("count", "", 1)
        .request_id(id)
        .await;
    assert!(matches!(again, Err(Error::Expired { .. })), "{again:?}");

    // The restored cluster begins its own chains, and never deletes that of the lost cluster.
    let chains = dir.path().join("chains");
    for (keep, kept) in [(1, 2), (2, 3), (2, 3), (1, 2)] {
        let flags = format!(" --new-chain-after-ms 0 --keep-chains {keep}");
        next_second().await;
        let report = json(&endpoints, &format!("{next}{flags}")).await;
        assert_eq!(report["since"], Value::Null);
        assert!(Path::new(newest).exists());
        assert_eq!(entries(&chains)[kept..], ["latest.json", "lock"]);
        succeed(
            &[],
            &format!("backup verify {}", report["folder"].as_str().unwrap()),
        )
        .await;
    }

    // A run that died before it had deleted the oldest chain leaves that to the next run.
    let oldest = chains.join(&entries(&chains)[1]);
    next_second().await;
    let flags = "--new-chain-after-ms 0 --keep-chains 1";
    json(&endpoints, &format!("{next} {flags}")).await;
    std::fs::create_dir(&oldest).unwrap();
    json(&endpoints, &format!("{next} --keep-chains 1")).await;
    assert_eq!(entries(&chains)[2..], ["latest.json", "lock"]);
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
