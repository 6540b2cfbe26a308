//! Tests deletion by prefix, with a manager and three nodes in this process.

use crate::nodes::{client, create, run};
use understudy_client::v1::NamespacePolicy;

#[tokio::test(flavor = "multi_thread")]
async fn prefix_is_deleted_from_all_shards_and_nothing_else_is() {
    run(async |addresses, _| {
        let client = client(addresses).await;
        let policy = NamespacePolicy {
            shards: 4,
            ..NamespacePolicy::default()
        };
        let shop = create(&client, "shop", policy, false).await;
        for number in 0..20 {
            shop.put(format!("cart/{number}"), "full").await.unwrap();
            shop.put(format!("user{{7}}/{number}"), "there")
                .await
                .unwrap();
        }
        assert_eq!(shop.delete_prefix("cart/1").await.unwrap(), 11);
        assert_eq!(shop.delete_prefix("cart/").await.unwrap(), 9);
        assert_eq!(shop.delete_prefix("cart/").await.unwrap(), 0);
        // One shard has all these keys, so they are deleted atomically, and a retry changes nothing.
        let shards = shop.shards_of_prefix(b"user{7}").await.unwrap();
        assert_eq!(shards.len(), 1);
        let id = client.new_session().next_request_id();
        let delete = || shop.delete_prefix_in(shards[0], "user{7}/1").request_id(id);
        assert_eq!(delete().await.unwrap().deleted(), Some(11));
        shop.put("user{7}/1", "again").await.unwrap();
        let repeated = delete().await.unwrap();
        assert!(repeated.duplicate && repeated.deleted() == Some(11));
        assert!(shop.get("user{7}/1").await.unwrap().is_some());
        // These objects exceed what the primary reads for one request, so none is deleted.
        let picture = vec![7; 1_000_000];
        for number in 0..9 {
            let key = format!("pictures{{1}}/{number}");
            shop.put(key, picture.clone()).await.unwrap();
        }
        let refused = shop.delete_prefix("pictures{1}/").await.unwrap_err();
        assert!(
            refused.to_string().contains("would read more than"),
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
        // The objects that arrive behind the scan are too large for the last request, so the shard is scanned again.
        let mut batches = shop.delete_prefix_in_batches("user{7}/");
        assert_eq!(batches.next_batch().await, Ok(Some(10)));
        for number in 0..9 {
            let key = format!("user{{7}}/0/{number}");
            shop.put(key, picture.clone()).await.unwrap();
        }
        assert_eq!(batches.all().await, Ok(9));
        // A client that replaces every deleted object does not keep the deletion from ending.
        let mut batches = shop.delete_prefix_in_batches("user{7}/");
        let mut deleted = 0;
        loop {
            for key in (0..9).map(|number| format!("user{{7}}/0/{number}")) {
                if shop.get(key.clone()).await.unwrap().is_none() {
                    shop.put(key, picture.clone()).await.unwrap();
                }
            }
            match batches.next_batch().await.unwrap() {
                Some(more) => deleted += more,
                None => break,
            }
            assert!(deleted <= 3 * 9, "the deletion does not end");
        }
        assert_eq!(deleted, 3 * 9);
        assert_eq!(batches.unfinished_shards().len(), 1);
        let mut batches = shop.delete_prefix_in_batches("user{7}/");
        while batches.next_batch().await.unwrap().is_some() {}
        assert!(batches.unfinished_shards().is_empty());
    })
    .await;
}
