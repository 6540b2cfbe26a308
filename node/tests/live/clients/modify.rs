//! Tests `modify` and `transact` of the Rust client.

use super::fixture::cluster;
use bytes::Bytes;
use std::time::Duration;
use understudy_client::{Class, Error, Modification, Object};

#[tokio::test]
#[ignore = "starts real processes; `make live` runs it"]
async fn modify_changes_only_the_chosen_part_and_loses_no_concurrent_change() {
    let shop = cluster().await.namespace().await.unwrap();
    let read = async || shop.get("k").with_expiry().await.unwrap().unwrap();
    let hour = Duration::from_secs(3_600);
    shop.set_component("k", "name", "ada")
        .ttl(hour)
        .await
        .unwrap();
    let expires_at = read().await.expiry.unwrap().at_ms;

    let append = |object: Option<&Object>| {
        let old = object.and_then(Object::value).cloned().unwrap_or_default();
        Modification::Set([&old[..], b"x"].concat().into())
    };
    let all = (0..5).map(|_| shop.modify("k", append).send());
    let before = shop.session().next_sequence();
    futures::future::try_join_all(all).await.unwrap();
    assert_eq!(
        shop.session().next_sequence(),
        before + 5,
        "they take turns"
    );
    let found = read().await;
    assert_eq!(found.object.value().unwrap(), "xxxxx");
    assert_eq!(found.object.data("name").unwrap(), "ada");
    assert_eq!(found.expiry.unwrap().at_ms, expires_at);

    let rename = shop.modify("k", |_| Modification::Set("bob".into()));
    rename.component("name").ttl(2 * hour).await.unwrap();
    let found = read().await;
    assert_eq!(found.object.value().unwrap(), "xxxxx");
    assert_eq!(found.object.data("name").unwrap(), "bob");
    assert!(found.expiry.unwrap().at_ms > expires_at);

    assert_eq!(shop.modify("k", |_| Modification::Keep).await, Ok(None));
    assert_eq!(read().await.object, found.object);
    let delete = shop.modify("k", |_| Modification::Delete);
    delete.component("name").await.unwrap();
    assert_eq!(shop.get("k").await, Ok(None));

    for counter in [i64::MIN, i64::MAX, i64::MIN, 0] {
        let set = shop.modify("n", |_| Modification::SetCounter(counter));
        set.await.unwrap();
        let found = shop.get("n").await.unwrap().unwrap();
        assert_eq!(found.counter(""), Some(counter));
    }
    let replaced = shop.update("n", |_| Some("text".into())).await;
    assert_eq!(replaced.unwrap_err().class(), Class::Invalid);

    // An object has at most 1,024 components.
    for names in [0..512, 512..1_024] {
        let write = names.fold(shop.transaction(), |it, name| {
            it.add("k", name.to_string(), 1)
        });
        assert!(write.await.unwrap().applied());
    }
    assert_eq!(
        shop.modify("k", append).await.unwrap_err().class(),
        Class::Invalid
    );
}

#[tokio::test]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_function_that_loops_on_inconsistent_reads_runs_again() {
    let shop = &cluster().await.namespace().await.unwrap();
    shop.put("{list}a", "{list}b").await.unwrap();
    let mut runs = 0;
    let walk = shop.transact(|transaction| {
        runs += 1;
        let mut is_reversed = runs > 1;
        async move {
            let (mut key, mut links) = (Bytes::from("{list}a"), 0);
            while let Some(next) = transaction.get(key).await? {
                (key, links) = (next.value().unwrap().clone(), links + 1);
                if !std::mem::replace(&mut is_reversed, true) {
                    shop.delete("{list}a").put("{list}b", "{list}a").await?;
                }
            }
            Ok::<_, Error>(links)
        }
    });
    assert_eq!(walk.await.unwrap().value(), Some(0));
    assert_eq!(runs, 2);
}
