//! Compares the copy that a mirror of the Rust client yields with a scan.

use super::fixture::{TIMEOUT, cluster};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;
use understudy_client::{
    Class, Mirror, MirrorCursor, MirrorEventKind, Namespace, ObjectWithExpiry, v1,
};

const HOUR: Duration = Duration::from_secs(3_600);

type Objects = BTreeMap<Bytes, ObjectWithExpiry>;

async fn write_randomly(shop: &Namespace, rng: &mut StdRng) {
    let mut write = shop.transaction();
    for _ in 0..rng.random_range(1..4) {
        let key = format!(
            "{}/{}",
            ["a", "a", "a", "b"][rng.random_range(0..4)],
            rng.random_range(0..30)
        );
        let (name, value) = (
            ["", "x"][rng.random_range(0..2)],
            rng.random::<u8>().to_string(),
        );
        write = match rng.random_range(0..12) {
            0 => write.put(key, value),
            1 => write.delete(key),
            2 => write.remove_component(key, name),
            3 => write.expire(key, HOUR),
            4 => write.persist(key),
            5 => write.read(key),
            6 | 7 => write.add(key, "count", rng.random_range(-5..5)),
            8 | 9 => write.append(key, name, value),
            _ => write.set_component(key, name, value),
        };
    }
    write.await.unwrap();
}

async fn scan(shop: &Namespace, prefix: &'static str) -> Objects {
    let page = shop.scan().prefix(prefix).next_page_with_expiry().await;
    let mut objects = page.unwrap().unwrap().objects;
    for expiry in objects.iter_mut().filter_map(|it| it.expiry.as_mut()) {
        expiry.ttl = None;
    }
    objects
        .into_iter()
        .map(|it| (it.object.key.clone(), it))
        .collect()
}

/// Applies at least one event, until the copy equals a scan. Returns the last cursor, and the number of resets.
async fn converge(
    mirror: &mut Mirror,
    copy: &mut Objects,
    expected: Objects,
) -> (MirrorCursor, usize) {
    let mut resets = 0;
    loop {
        let event = timeout(TIMEOUT, mirror.next()).await;
        let event = event
            .unwrap_or_else(|_| panic!("{copy:?} is not {expected:?}"))
            .unwrap();
        resets += usize::from(matches!(event.kind, MirrorEventKind::Reset { .. }));
        event.apply_to(copy);
        if *copy == expected {
            return (event.cursor, resets);
        }
    }
}

#[tokio::test]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_copy_is_exact_with_writes_and_restarts_between_pages_and_through_a_failover() {
    let shop = cluster().await.namespace().await.unwrap();
    let rng = &mut StdRng::seed_from_u64(1);
    for _ in 0..100 {
        write_randomly(&shop, rng).await;
    }
    let new_mirror = || shop.mirror("a/").page_size(2);
    let (mut mirror, mut copy, mut changes) = (new_mirror(), Objects::new(), 0);
    loop {
        let event = mirror.next().await.unwrap();
        event.apply_to(&mut copy);
        match event.kind {
            MirrorEventKind::Page { .. } => {
                for _ in 0..15 {
                    write_randomly(&shop, rng).await;
                }
            }
            MirrorEventKind::Change(_) => changes += 1,
            MirrorEventKind::Loaded => break,
            _ => {}
        }
        if rng.random_bool(0.5) {
            mirror = new_mirror().after(event.cursor.to_string().parse().unwrap());
        }
    }
    assert!(changes > 0);
    shop.put("a/loaded", "").await.unwrap();
    // Without a time to live, this changes only the object's position.
    shop.persist("a/loaded").await.unwrap();
    converge(&mut mirror, &mut copy, scan(&shop, "a/").await).await;

    shop.kill_primary("a/1").await.unwrap();
    for _ in 0..50 {
        write_randomly(&shop, rng).await;
    }
    shop.put("a/1", "short")
        .ttl(Duration::from_millis(1))
        .await
        .unwrap();
    while scan(&shop, "a/").await.contains_key(&b"a/1"[..]) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let (_, resets) = converge(&mut mirror, &mut copy, scan(&shop, "a/").await).await;
    assert_eq!(resets, 0);
}

#[tokio::test]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_cursor_advances_while_its_prefix_is_quiet_and_is_checked_when_it_is_used() {
    let cluster = cluster().await;
    let shop = cluster.namespace().await.unwrap();
    shop.put("{7}a/1", "1").await.unwrap();
    let (mut mirror, mut copy) = (shop.mirror("{7}a/"), Objects::new());
    let (loaded, _) = converge(&mut mirror, &mut copy, scan(&shop, "{7}a/").await).await;
    assert!(
        !loaded.to_string().contains(';'),
        "{loaded} has other shards"
    );
    assert_eq!(mirror.next().await.unwrap().kind, MirrorEventKind::Loaded);
    shop.put("{7}other", "1").await.unwrap();
    let progress = timeout(TIMEOUT, mirror.next()).await.unwrap().unwrap();
    assert_eq!(progress.kind, MirrorEventKind::Progress);
    assert_ne!(progress.cursor, loaded);

    // The log does not have this position, as after a failover that has cut it off.
    let text = loaded.to_string();
    let forked = format!("{}.999", text.rsplit_once('.').unwrap().0);
    shop.delete("{7}a/1").put("{7}a/2", "2").await.unwrap();
    let mut resumed = shop.mirror("{7}a/").after(forked.parse().unwrap());
    let (_, resets) = converge(&mut resumed, &mut copy, scan(&shop, "{7}a/").await).await;
    assert_eq!(resets, 1);

    let error = async |prefix| {
        shop.mirror(prefix)
            .after(loaded.clone())
            .next()
            .await
            .unwrap_err()
    };
    assert_eq!(error("{7}b/").await.class(), Class::Invalid);
    let client = cluster.client();
    client.delete_namespace(shop.name(), false).await.unwrap();
    let created = client.create_namespace(shop.name(), v1::NamespacePolicy::default(), false);
    created.await.unwrap();
    assert_eq!(error("{7}a/").await.class(), Class::NotFound);
}
