//! The deletion of all that begins in the same way, with a manager and three nodes in this process.

use crate::nodes::run;
use std::time::Duration;
use understudy_client::v1::NamespacePolicy;
use understudy_client::{Client, Settings};

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_goes_from_all_shards_and_nothing_else_does() {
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
            shards: 4,
            ..NamespacePolicy::default()
        };
        let cluster = client.cluster();
        cluster
            .create_namespace("shop", policy, false)
            .await
            .unwrap();
        let shop = client.namespace("shop");
        for number in 0..20 {
            shop.put(format!("cart/{number}"), "full").await.unwrap();
            shop.put(format!("user{{7}}/{number}"), "there")
                .await
                .unwrap();
        }
        assert_eq!(shop.delete_prefix("cart/1").await.unwrap(), 11);
        assert_eq!(shop.delete_prefix("cart/").await.unwrap(), 9);
        assert_eq!(shop.delete_prefix("cart/").await.unwrap(), 0);
        // One shard has all of them, so they go at one moment, and whoever repeats that changes nothing.
        let shards = shop.shards_of_prefix(b"user{7}").await.unwrap();
        assert_eq!(shards.len(), 1);
        let id = client.new_session().next_request_id();
        let delete = || shop.delete_prefix_in(shards[0], "user{7}/1").request_id(id);
        assert_eq!(delete().await.unwrap().deleted(), Some(11));
        shop.put("user{7}/1", "again").await.unwrap();
        let repeated = delete().await.unwrap();
        assert!(repeated.duplicate && repeated.deleted() == Some(11));
        assert!(shop.get("user{7}/1").await.unwrap().is_some());
        // More than the primary looks at for one request: all stay.
        let picture = vec![7; 1_000_000];
        for number in 0..9 {
            let key = format!("pictures{{1}}/{number}");
            shop.put(key, picture.clone()).await.unwrap();
        }
        let refused = shop.delete_prefix("pictures{1}/").await.unwrap_err();
        assert!(
            refused.to_string().contains("would look at more than"),
            "{refused}"
        );
        assert!(shop.get("pictures{1}/0").await.unwrap().is_some());
        // Batches have no such limit, and reach all shards.
        for number in 0..20 {
            shop.put(format!("pictures/{number}"), "small")
                .await
                .unwrap();
        }
        let batches = shop.delete_prefix_in_batches("pictures");
        assert_eq!(batches.all().await.unwrap(), 29);
        assert_eq!(shop.delete_prefix("pictures").await.unwrap(), 0);
        assert!(shop.get("user{7}/1").await.unwrap().is_some());
    })
    .await;
}
