//! Tests large files in a store: access requires an object that names the file, and the parts are never sent as
//! objects.

use crate::world::{Disk, SHARD, Store, batch};
use bytes::Bytes;
use ring::digest::{SHA256, digest};
use understudy_proto::large_file::{COMPONENT, FileHash, LargeFile};
use understudy_proto::scope::Scope;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence};
use understudy_protocol::consent::{Consent, OpenUpdate, open_key};
use understudy_protocol::object::Value;
use understudy_protocol::request::Op;
use understudy_protocol::testing::History;
use understudy_protocol::time::Duration;
use understudy_store::storage::{CatchUp, HeldState};

fn file(byte: u8) -> LargeFile {
    LargeFile::new(FileHash([byte; 32]), 1024 * 1024 + 1).unwrap()
}

/// Returns the keys that a subscriber receives for a prefix.
fn received_keys(disk: &Disk, prefix: &'static str, has: Option<u64>) -> Vec<Bytes> {
    let scope = Scope::new([Bytes::from(prefix)]).unwrap();
    let has = has.map(|version| HeldState {
        at: LogPosition::new(1, version),
        scope: scope.clone(),
    });
    let mut keys = Vec::new();
    let mut take = |piece| {
        if let CatchUp::Objects(objects) = piece {
            keys.extend(objects.into_iter().map(|(key, _)| key));
        }
        true
    };
    let read = disk
        .database
        .catch_up(SHARD, &scope, has.as_ref(), 1_000, &mut take);
    read.unwrap();
    keys
}

#[test]
fn file_is_accessible_through_an_object_that_names_it() {
    let (mut disk, mut history) = (Disk::new(), History::new(SHARD));
    let (published, offered) = (file(1), file(2));
    let mut changes = vec![history.start_epoch()];
    changes.push(history.put(published.hash.part_key(0), "first"));
    changes.push(history.put(published.hash.key(), "known"));
    for key in ["a", "z"] {
        let name = Op::SetComponent {
            key: key.into(),
            name: COMPONENT.into(),
            value: published.to_string().into(),
        };
        changes.push(history.run(vec![name], vec![]));
    }
    let update = RequestId {
        client: ClientId(9),
        sequence: Sequence(1),
    };
    let value = Value::Data(offered.to_string().into());
    let waits = OpenUpdate {
        fingerprint: 0,
        ops: Vec::new(),
        preconditions: Vec::new(),
        consent: Consent {
            time: Duration::from_millis(1_000),
            willing: false,
        },
        objects: vec![("a".into(), Some(vec![(COMPONENT.into(), value)]))],
    };
    changes.push(history.put(open_key(update), waits.encode()));
    let mut numbers = 1..;
    for (changes, number) in changes.into_iter().zip(numbers.by_ref()) {
        disk.write(batch(SHARD, number, changes));
    }

    let named = |disk: &Disk, key: &str, file: LargeFile| {
        let found = disk
            .database
            .referenced_file(SHARD, key.as_bytes(), file.hash);
        found.unwrap() == Some(file)
    };
    assert!(named(&disk, "a", published) && named(&disk, "z", published));
    assert!(named(&disk, "a", offered) && !named(&disk, "z", offered));
    assert!(!named(&disk, "a", file(3)));
    let part = |number| {
        disk.database
            .file_part(SHARD, published.hash, number)
            .unwrap()
    };
    assert_eq!((part(0), part(1)), (Some("first".into()), None));

    // Neither the full state nor a delta includes parts, even if the scope is their prefix.
    assert_eq!(received_keys(&disk, "", None), ["a", "z"]);
    assert_eq!(received_keys(&disk, "", Some(1)), ["a", "z"]);
    assert!(received_keys(&disk, ".understudy/", None).is_empty());

    // Both keys get other values. The publisher of `z` has recorded its use of the file.
    let of = FileHash::from_slice(digest(&SHA256, b"z").as_ref()).unwrap();
    let known = Op::SetComponent {
        key: published.hash.key(),
        name: COMPONENT.into(),
        value: published.to_string().into(),
    };
    let changes = [
        history.put("a", "1"),
        history.put("z", "1"),
        history.put(published.hash.use_key(of), "z"),
        history.run(vec![known], vec![]),
    ];
    for (changes, number) in changes.into_iter().zip(numbers) {
        disk.write(batch(SHARD, number, changes));
    }
    assert!(named(&disk, "z", published) && !named(&disk, "a", published));
}
