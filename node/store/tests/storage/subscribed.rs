//! Tests a subscriber's catch-up from a store: a delta if the log reaches back, otherwise the full state with only the
//! keys of unchanged objects.

use crate::world::{Disk, SHARD, Store, batch, puts, trim_log};
use bytes::Bytes;
use understudy_proto::scope::Scope;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, SubscriberId};
use understudy_protocol::consent::{Consent, OpenUpdate, Subscriber, open_key, subscriber_key};
use understudy_protocol::object::{LastWrite, Object};
use understudy_protocol::store::StoreChange;
use understudy_protocol::time::Duration;
use understudy_store::storage::{CatchUp, HeldState, OpenEntry};

const OBJECTS: u64 = 20;

fn scope(prefixes: &[&'static str]) -> Scope {
    Scope::new(prefixes.iter().map(|prefix| Bytes::from(*prefix))).unwrap()
}

/// Returns whether the full state was sent, whether the subscriber had diverged, the keys with values, and those
/// without.
fn catch_up(
    disk: &Disk,
    scope: &Scope,
    has: Option<HeldState>,
) -> (bool, bool, Vec<String>, Vec<String>) {
    let (mut result, mut ended) = ((false, false, Vec::new(), Vec::new()), false);
    let text = |key: Bytes| String::from_utf8(key.to_vec()).unwrap();
    let mut take = |piece| {
        assert!(!ended, "something follows the end");
        match piece {
            CatchUp::Begins {
                through,
                is_full,
                cut_off,
            } => {
                assert_eq!(through, LogPosition::new(1, OBJECTS + 1));
                (result.0, result.1) = (is_full, cut_off);
            }
            CatchUp::Objects(objects) => result
                .2
                .extend(objects.into_iter().map(|(key, _)| text(key))),
            CatchUp::Deleted(keys) | CatchUp::Unchanged(keys) => {
                result.3.extend(keys.into_iter().map(text))
            }
            CatchUp::End(open) => ended = open.is_empty(),
            CatchUp::Behind => panic!("the copy has all"),
        }
        true
    };
    let read = disk
        .database
        .catch_up(SHARD, scope, has.as_ref(), 60, &mut take);
    read.unwrap();
    assert!(ended);
    result
}

#[test]
fn a_subscriber_gets_what_it_lacks_and_no_more() {
    let mut disk = Disk::new();
    // The record of version n + 1 puts `kn`.
    for each in puts(SHARD, OBJECTS).1 {
        disk.write(each);
    }
    let has = |version, prefixes| {
        let at = LogPosition::new(1, version);
        Some(HeldState {
            at,
            scope: scope(prefixes),
        })
    };
    let all = scope(&["k"]);
    let (is_full, cut_off, values, names) = catch_up(&disk, &all, None);
    assert_eq!(
        (is_full, cut_off, values.len(), names.len()),
        (true, false, 20, 0)
    );
    let (is_full, _, values, names) = catch_up(&disk, &all, has(19, &["k"]));
    assert_eq!(
        (is_full, values, names.len()),
        (false, vec!["k19".to_string(), "k20".to_string()], 0)
    );
    assert_eq!(
        catch_up(&disk, &all, has(21, &["k"])),
        (false, false, vec![], vec![])
    );
    // With a wider scope, the subscriber gets all keys, and the values that it never had.
    let (is_full, _, values, names) = catch_up(&disk, &all, has(21, &["k1"]));
    assert_eq!((is_full, values.len(), names.len()), (true, 9, 11));
    // The subscriber's state may be from another branch of the log.
    let other = HeldState {
        at: LogPosition::new(0, 5),
        scope: all.clone(),
    };
    let (is_full, cut_off, values, names) = catch_up(&disk, &all, Some(other));
    assert_eq!(
        (is_full, cut_off, values.len(), names.len()),
        (true, true, 20, 0)
    );

    // After a trim, the subscriber still gets the missing values, and the keys of the rest.
    let mut meta = disk.database.open_shard(SHARD).unwrap().meta;
    meta.live.base = LogPosition::new(1, 20);
    let changes = vec![trim_log(20.into()), StoreChange::PutMeta(Box::new(meta))];
    disk.write(batch(SHARD, OBJECTS + 2, changes));
    let (is_full, cut_off, values, names) = catch_up(&disk, &all, has(19, &["k"]));
    assert_eq!(
        (is_full, cut_off, values.len(), names.len()),
        (true, false, 2, 18)
    );
    let mut ahead = false;
    let mut take = |piece| {
        ahead = matches!(piece, CatchUp::Behind);
        true
    };
    let newer = has(22, &["k"]);
    disk.database
        .catch_up(SHARD, &all, newer.as_ref(), 60, &mut take)
        .unwrap();
    assert!(ahead, "a subscriber never goes back");
}

#[test]
fn open_updates_and_subscribers_are_read_once() {
    let mut disk = Disk::new();
    for each in puts(SHARD, OBJECTS).1 {
        disk.write(each);
    }
    let request = |sequence| RequestId {
        client: ClientId(1),
        sequence: Sequence(sequence),
    };
    let last = |sequence| LastWrite {
        pair: LogPosition::new(1, sequence),
        request: request(sequence),
    };
    let open = |prefix: &'static str| OpenUpdate {
        fingerprint: 7,
        ops: Vec::new(),
        preconditions: Vec::new(),
        consent: Consent {
            time: Duration::from_millis(9_000),
            willing: false,
        },
        objects: vec![(Bytes::from(prefix), None)],
    };
    let known = Subscriber {
        name: "web".to_string(),
        scope: scope(&["k1"]),
        keep: Duration::from_millis(60_000),
    };
    let put = |key, object| StoreChange::PutObject {
        generation: 0,
        key,
        object: Some(object),
    };
    let changes = vec![
        put(open_key(request(3)), open("a").to_object(last(3))),
        put(open_key(request(4)), open("b").to_object(last(4))),
        put(
            subscriber_key(SubscriberId(5)),
            Object::plain(known.encode(), last(2)),
        ),
    ];
    disk.write(batch(SHARD, OBJECTS + 2, changes));

    let read = disk.database.open_updates(SHARD, &[last(3).pair]).unwrap();
    let expected = [(3, None), (4, Some(open("b")))];
    let expected = expected.map(|(number, contents)| OpenEntry {
        update: request(number),
        opened: last(number).pair,
        contents,
    });
    assert_eq!(read.updates, expected);
    let ids = [SubscriberId(4), SubscriberId(5)];
    let read = disk.database.subscribers(SHARD, &ids).unwrap();
    assert_eq!(read, [(SubscriberId(5), known)]);
}
