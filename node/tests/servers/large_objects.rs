//! The largest objects and records that requests can create can be read back.

use crate::nodes::run;
use std::time::Duration;
use understudy_client::v1::NamespacePolicy;
use understudy_client::{Client, Event, Settings};

#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_is_larger_than_any_request_can_be_scanned_deleted_and_watched() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        let settings = Settings {
            deadline: Duration::from_secs(60),
            ..Settings::default()
        };
        let servers = addresses.iter().map(|address| format!("http://{address}"));
        let client = Client::connect_with(servers.collect::<Vec<_>>(), settings).await;
        let client = client.unwrap();
        let policy = NamespacePolicy {
            shards: 1,
            copies: 1,
            ..NamespacePolicy::default()
        };
        let cluster = client.cluster();
        cluster
            .create_namespace("shop", policy, false)
            .await
            .unwrap();
        let shop = client.namespace("shop");
        let set = |names: &[&'static str]| {
            let set = |write: understudy_client::Write, name: &&'static str| {
                write.set_component("album", *name, vec![7; 1_000_000])
            };
            names.iter().fold(shop.transaction(), set)
        };
        assert!(set(&["a", "b"]).await.unwrap().applied());
        let grown = set(&["c", "d", "e", "f"]).await.unwrap();
        assert!(grown.applied());

        let page = shop.scan().next_page().await.unwrap().unwrap();
        assert_eq!(page.objects[0].components.len(), 6);
        assert_eq!(shop.delete_prefix_in_batches("").all().await.unwrap(), 1);
        let mut watch = shop.watch("").after(0, grown.pair);
        let deletion = loop {
            if let Event::Change(change) = watch.next().await.unwrap() {
                break change;
            }
        };
        assert_eq!(deletion.changes[0].components.len(), 6);
    })
    .await;
}
