//! Tests the lock of the Rust client.

use super::fixture::{TIMEOUT, cluster};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::timeout;
use understudy_client::{Class, v1};

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_waiter_sends_nothing_until_the_lock_is_released_dropped_or_expired() {
    let cluster = cluster().await;
    let shop = cluster.namespace().await.unwrap();
    let session = cluster.client().new_session();
    let waiter = session.namespace(shop.name());
    let invalid = shop.lock("k").ttl(Duration::from_millis(99)).await;
    assert_eq!(invalid.unwrap_err().class(), Class::Invalid);

    let first = shop.lock("k").ttl(Duration::from_secs(3)).await.unwrap();
    assert!(
        shop.lock("k")
            .timeout(Duration::ZERO)
            .await
            .unwrap()
            .is_none()
    );
    // The wait outlasts the time to live. Neither the renewals nor the deletion of a longer key wake the waiter.
    let (second, ()) = tokio::join!(waiter.lock("k").timeout(Duration::from_secs(4)), async {
        shop.lock("k2").await.unwrap().release().await.unwrap();
    });
    assert!(second.unwrap().is_none() && first.is_held());
    assert_eq!(session.next_sequence(), 4, "it tries, joins and leaves");

    let (second, was_held) =
        tokio::join!(waiter.lock("k").ttl(HOUR).timeout(TIMEOUT), first.release());
    let second = second.unwrap().unwrap();
    assert_eq!((was_held, first.release().await), (Ok(true), Ok(false)));
    assert!(second.token() > first.token() && !first.is_held());
    let fenced = shop.put("report", "1").if_value(first.key(), first.owner());
    assert!(!fenced.await.unwrap().applied());

    drop(second);
    let third = shop.lock("k").ttl(Duration::from_secs(3)).timeout(TIMEOUT);
    let third = third.await.unwrap().unwrap();
    // Another holder takes over, and fails at once.
    shop.put("k", "other")
        .ttl(Duration::from_secs(2))
        .await
        .unwrap();
    timeout(TIMEOUT, third.lost()).await.unwrap();
    assert_eq!(third.release().await, Ok(false));
    assert!(waiter.lock("k").timeout(TIMEOUT).await.unwrap().is_some());
}

#[tokio::test]
#[ignore = "starts real processes; `make live` runs it"]
async fn holders_exclude_each_other_and_tokens_rise_through_a_failover() {
    let shop = cluster().await.namespace().await.unwrap();
    let tokens = Mutex::new(Vec::new());
    let work = async |worker: usize| {
        for round in 0..5 {
            let lock = shop.lock("k").ttl(HOUR).await.unwrap();
            tokens.lock().unwrap().push(lock.token());
            assert_eq!(shop.add("inside", "", 1).await.unwrap().counter(), Some(1));
            if (worker, round) == (0, 2) {
                shop.kill_primary("k").await.unwrap();
            }
            shop.add("inside", "", -1).await.unwrap();
            assert_eq!(lock.release().await, Ok(true));
        }
    };
    let workers = futures::future::join_all((0..3).map(work));
    timeout(TIMEOUT, workers).await.unwrap();
    assert!(tokens.lock().unwrap().is_sorted_by(|a, b| a < b));
}

#[tokio::test]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_waiter_leaves_an_object_that_is_no_lock_as_it_was() {
    let shop = cluster().await.namespace().await.unwrap();
    shop.set_component("k", "zip", "1").await.unwrap();
    let lock = shop.lock("k").timeout(Duration::from_secs(1)).await;
    assert!(lock.unwrap().is_none());
    let found = shop.get("k").with_expiry().await.unwrap().unwrap();
    assert_eq!((found.object.components.len(), found.expiry), (1, None));
}

#[tokio::test]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_lazy_namespace_is_refused_and_a_single_replica_in_sync_is_not() {
    let cluster = cluster().await;
    let create = async |name, mode: v1::namespace_policy::Mode| {
        let policy = v1::NamespacePolicy {
            shards: 1,
            copies: 1,
            min_in_sync: 1,
            mode: mode.into(),
            ..Default::default()
        };
        cluster
            .client()
            .create_namespace(name, policy, false)
            .await
            .unwrap()
    };
    let lazy = create("lazy", v1::namespace_policy::Mode::Lazy).await;
    assert_eq!(lazy.lock("k").await.unwrap_err().class(), Class::Refused);
    assert!(lazy.get("k").await.unwrap().is_none());
    lazy.put("k", "another owner").await.unwrap();
    assert_eq!(lazy.lock("k").await.unwrap_err().class(), Class::Refused);
    let single = create("single", v1::namespace_policy::Mode::InSync).await;
    assert_eq!(single.lock("k").await.unwrap().release().await, Ok(true));
}
