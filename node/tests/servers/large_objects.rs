//! The largest objects and records that requests can create can be read back.

use crate::nodes::{client, create, policy, run};
use understudy_client::Event;

#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_is_larger_than_any_request_can_be_scanned_deleted_and_watched() {
    run(async |addresses, _| {
        let client = client(addresses).await;
        let policy = policy(1, 1);
        let shop = create(&client, "shop", policy, false).await;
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
