//! Tests restoring a replica under new shard ids, split into several shards.

use super::{chain_of, head};
use crate::world::{Disk, SHARD, Store, batch, contents, orphan};
use bytes::Bytes;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{
    Epoch, LogPosition, NamespaceId, NodeId, ReplicaId, Revision, ShardId, StoreId,
};
use understudy_protocol::backup::{LogEnd, Relocation, SavedHead, SavedPart, Split, TargetChanges};
use understudy_protocol::consent::{OPEN_PREFIX, SUBSCRIBER_PREFIX};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::object::Object;
use understudy_protocol::policy::ConflictPolicy;
use understudy_protocol::record::conflict::{Conflict, ConflictReason};
use understudy_protocol::record::expiry::{ShardState, shard_state_id};
use understudy_protocol::record::{Body, Record, RequestRecord};
use understudy_protocol::request::{Op, Precondition, internal_request};
use understudy_protocol::startup::{self, Window};
use understudy_protocol::store::{Contents, Stored};
use understudy_protocol::tables::{Namespace, NamespaceSettings, Reservation};
use understudy_protocol::testing::History;
use understudy_protocol::transaction::{
    AttemptId, Decision, Intent, RecordRole, Slot, Stored as Slotted,
};
use understudy_protocol::ttl::index_key;

const FIRST: u64 = 100;
const ATTEMPT: Revision = Revision(7);

fn reservation(shards: u32) -> Reservation {
    Reservation {
        namespace: Namespace {
            id: NamespaceId(2),
            revision: ATTEMPT,
            name: "copy".into(),
            first_shard: ShardId(FIRST),
            shards,
            settings: NamespaceSettings::default(),
            origin: None,
            growth: None,
            earlier: Vec::new(),
        },
        first_source: SHARD,
        stores: vec![ReplicaId {
            node: NodeId(1),
            store: StoreId(1),
        }],
    }
}

/// Restores the parts of a namespace's only shard into `shards` shards of a new store.
fn relocate(parts: Vec<SavedPart>, shards: u32, until_ms: Option<u64>) -> Disk {
    let reservation = reservation(shards);
    let (mut disk, mut numbers, mut parts) = (Disk::new(), 1.., parts.into_iter());
    disk.database.raise_feature_level(FeatureLevel::KNOWN);
    let mut write = |disk: &mut Disk, changes: TargetChanges| {
        for (shard, changes) in changes.into_batches() {
            disk.write(batch(shard, numbers.next().unwrap(), changes));
        }
    };
    let Some(SavedPart::Head(head)) = parts.next() else {
        panic!("the head comes first");
    };
    let (mut relocation, changes) = Relocation::begin(&reservation, SHARD, head, until_ms).unwrap();
    write(&mut disk, changes);
    for part in parts {
        write(&mut disk, relocation.add_part(part).unwrap());
        while relocation.source().has_unapplied() {
            let changes = relocation.apply_records(&*disk.database).unwrap();
            write(&mut disk, changes);
        }
    }
    write(&mut disk, relocation.finish(0).unwrap());
    disk.reopen();
    disk
}

fn target(index: u32) -> ShardId {
    ShardId(FIRST + u64::from(index))
}

#[test]
fn each_target_has_its_objects_and_all_dedup_entries() {
    let (_, chain, moments) = chain_of(&[1_000, 2_000]);
    let committed = head(&chain).end.position;
    for (shards, until_ms, is_in_sync) in
        [(1, None, false), (3, Some(1_500), false), (3, None, true)]
    {
        let mut parts: Vec<SavedPart> = chain.iter().map(|(_, part)| part.clone()).collect();
        for part in &mut parts {
            if let SavedPart::Head(head) = part {
                // In an in_sync shard, all records of the incremental backup are uncommitted.
                head.contents.applied = is_in_sync.then_some(committed);
            }
        }
        let disk = relocate(parts, shards, until_ms);
        let (objects, requests, last) = &moments[usize::from(until_ms.is_none())];
        for index in 0..shards {
            let (shard, stored) = (target(index), &*disk.database);
            let mut expected = objects.clone();
            expected.retain(|(key, _)| shard_index(key, shards) == index);
            let found = stored.objects_after(shard, 1, None, usize::MAX).unwrap();
            assert_eq!(found.items, expected);
            assert_eq!(contents(stored, shard, 1).2, *requests);
            let opened = stored.open_shard(shard).unwrap();
            assert_eq!(
                (opened.meta.live.base, &opened.meta.staging),
                (*last, &None)
            );
            let checked = startup::check(shard, &opened, stored, Window::per_replica(1)).unwrap();
            assert!(checked.mismatches.is_empty());
        }
    }
}

#[test]
fn internal_objects_follow_their_keys_and_subscribers_are_left_out() {
    let mut history = History::new(SHARD);
    history.start_epoch();
    let mut expected = vec![Vec::new(); 4];
    let mut snapshot: Vec<(Bytes, Object)> = Vec::new();
    for number in 0..8 {
        let key = Bytes::from(format!("k{number}"));
        history.put(key.clone(), "v");
        let (orphan, _) = RequestRecord::decode(&history.records.last().unwrap().bytes).unwrap();
        let conflict = Conflict::new(ConflictReason::ByPolicy, orphan, vec![None]);
        history.put(conflict.key(), conflict.encode());
        let keys = &mut expected[shard_index(&key, 4) as usize];
        if number < 4 {
            keys.push(conflict.key());
        } else {
            // With two operations, the resolved conflict has to be read from its target.
            let ops = vec![
                Op::Get { key: key.clone() },
                Op::Delete {
                    key: conflict.key(),
                },
            ];
            history.run(ops, Vec::new());
        }
        snapshot.push((index_key(5, &key), history.objects[&key].clone()));
        keys.extend([index_key(5, &key), key]);
    }
    snapshot.push((SUBSCRIBER_PREFIX.into(), snapshot[0].1.clone()));
    history.put(OPEN_PREFIX, "waits for consent");

    let end = history.records.last().unwrap();
    let state = ShardState {
        sessions: Revision(1 << 50),
        removed: end.position,
    };
    let head = SavedHead {
        promise: end.position.epoch,
        end: LogEnd {
            position: end.position,
            checksum: end.checksum,
        },
        written_ms: 0,
        is_incremental: true,
        contents: history.meta().live,
        feature_level: FeatureLevel::KNOWN,
    };
    let mut parts = vec![
        SavedPart::Head(SavedHead {
            end: LogEnd::default(),
            is_incremental: false,
            contents: Contents::default(),
            ..head
        }),
        SavedPart::Objects(snapshot),
        SavedPart::Dedup(vec![(shard_state_id(), state.entry())]),
        SavedPart::Head(head),
    ];
    parts.extend(
        history
            .records
            .iter()
            .map(|it| SavedPart::Records(vec![it.clone()])),
    );
    parts.push(SavedPart::End);
    let disk = relocate(parts, 4, None);
    for (index, mut keys) in (0..).zip(expected) {
        keys.sort();
        assert_eq!(contents(&*disk.database, target(index), 1).0, keys);
        let entry = disk.database.dedup(target(index), 1, shard_state_id());
        assert_eq!(
            entry,
            Ok(Some(
                ShardState {
                    sessions: ATTEMPT,
                    ..state
                }
                .entry()
            ))
        );
    }
}

#[test]
fn intents_are_divided_by_key_and_decisions_name_all_targets() {
    let attempt = AttemptId {
        coordinator: 0,
        epoch: Epoch(1),
        number: 1,
    };
    let key = |index| {
        let mut keys = (0..100).map(|number| Bytes::from(format!("k{number}")));
        keys.find(|key| shard_index(key, 4) == index).unwrap()
    };
    // The part writes in the targets 1 and 3, and only reads in target 2.
    let ops = vec![
        Op::Delete { key: key(3) },
        Op::Get { key: key(2) },
        Op::Delete { key: key(1) },
    ];
    let mut part = internal_request(LogPosition::new(1, 1), ops);
    part.preconditions.push(Precondition::Absent {
        key: key(1),
        absent: false,
    });
    let written_at = LogPosition::new(1, 9);
    let decision = Decision {
        attempt,
        request: part.id,
        writers: vec![(0, written_at)],
    };
    // The snapshot has an intent, whose slot gets a decision at the time 20. Another intent exists from 30 to 40.
    let mut history = History::new(SHARD);
    history.start_epoch();
    history.put(Slot(0).key(), Intent::encode(attempt, 0, &part, None));
    let head_of = |history: &History, base: LogEnd, is_incremental| {
        let last = history.records.last().unwrap();
        let end = LogEnd {
            position: last.position,
            checksum: last.checksum,
        };
        SavedHead {
            promise: end.position.epoch,
            end,
            written_ms: 0,
            is_incremental,
            contents: Contents {
                base: base.position,
                base_checksum: base.checksum,
                ..history.meta().live
            },
            feature_level: FeatureLevel::KNOWN,
        }
    };
    let base = head_of(&history, LogEnd::default(), false).end;
    let mut parts = vec![
        SavedPart::Head(head_of(&history, base, false)),
        SavedPart::Objects(history.objects.clone().into_iter().collect()),
    ];
    history.time_ms = 20;
    for slot in 0..8 {
        history.put(Slot(slot).key(), decision.encode());
    }
    history.time_ms = 30;
    history.put(Slot(8).key(), Intent::encode(attempt, 30, &part, None));
    history.time_ms = 40;
    history.run(vec![Op::Delete { key: Slot(8).key() }], Vec::new());
    parts.extend([
        SavedPart::Head(head_of(&history, base, true)),
        SavedPart::Records(history.records[2..].to_vec()),
        SavedPart::End,
    ]);
    for (until_ms, decisions, intent) in [
        (10, 0, Some((0, 2))),
        (20, 8, None),
        (30, 8, Some((8, 11))),
        (40, 8, None),
    ] {
        let disk = relocate(parts.clone(), 4, Some(until_ms));
        let slots = |index| {
            let page = disk
                .database
                .objects_after(target(index), 1, None, usize::MAX);
            let decode = |(key, object): (Bytes, Object)| {
                (key, object.last.pair, Slotted::of_object(&object).unwrap())
            };
            Vec::from_iter(page.unwrap().items.into_iter().map(decode))
        };
        let writers = Vec::from_iter((0..4).map(|index| (index, written_at)));
        let decided = Slotted::Decision(Decision {
            writers,
            ..decision.clone()
        });
        assert!(
            slots(0)
                .into_iter()
                .map(|it| it.2)
                .eq(vec![decided; decisions])
        );
        assert_eq!(slots(2), []);
        for index in [1, 3] {
            let piece = |(slot, version): (u32, u64)| {
                let mut part = part.clone();
                part.ops = vec![Op::Delete { key: key(index) }];
                part.preconditions.retain(|_| index == 1);
                let time_ms = if slot == 0 { 0 } else { 30 };
                let stored = Slotted::decode(Intent::encode(attempt, time_ms, &part, None));
                (
                    Slot(slot).key(),
                    LogPosition::new(1, version),
                    stored.unwrap(),
                )
            };
            assert_eq!(
                slots(index),
                Vec::from_iter(intent.map(piece)),
                "until {until_ms}"
            );
        }
    }
    let whole = relocate(parts, 1, Some(30));
    assert_eq!(contents(&*whole.database, target(0), 1).0.len(), 9);
}

#[test]
fn only_applied_orphans_with_separated_keys_become_conflicts() {
    let key = |index| {
        let mut keys = (0..100).map(|number| Bytes::from(format!("k{number}")));
        keys.find(|key| shard_index(key, 2) == index).unwrap()
    };
    let relocate_last = |history: &History, policy| {
        let mut reservation = reservation(2);
        reservation.namespace.settings.conflicts = policy;
        let last = orphan(history.records.last().unwrap());
        let (shard, moved) = Split::new(&reservation, 0).relocate_orphan(last).unwrap();
        (shard, Record::decode(&moved.record.bytes).unwrap().0.body)
    };
    let mut history = History::new(SHARD);
    history.start_epoch();
    let puts = [0, 1].map(|index| Op::Put {
        key: key(index),
        value: "v".into(),
    });
    history.run(puts.to_vec(), Vec::new());
    for (policy, is_kept) in [
        (ConflictPolicy::Merge, true),
        (ConflictPolicy::Discard, false),
    ] {
        let (_, body) = relocate_last(&history, policy);
        assert!(matches!(body, Body::Conflict(body) if body.change.is_some() == is_kept));
    }
    // The policy does not apply to the decision of a transaction across shards.
    let mut conditions = Vec::new();
    RecordRole::Decision.encode(Slot(0), &mut conditions);
    history.run(puts.to_vec(), conditions);
    let (_, part) = relocate_last(&history, ConflictPolicy::Discard);
    assert!(matches!(part, Body::Conflict(body) if body.change.is_some()));
    history.run(
        puts.to_vec(),
        vec![Precondition::Absent {
            key: key(0),
            absent: true,
        }],
    );
    assert!(matches!(
        relocate_last(&history, ConflictPolicy::Merge).1,
        Body::Request(_)
    ));

    // A resolution without other keys follows its conflict.
    history.put(key(1), "w");
    let (record, _) = RequestRecord::decode(&history.records.last().unwrap().bytes).unwrap();
    let conflict = Conflict::new(ConflictReason::ByPolicy, record, vec![None]);
    history.put(conflict.key(), conflict.encode());
    history.run(
        vec![Op::Delete {
            key: conflict.key(),
        }],
        Vec::new(),
    );
    assert_eq!(relocate_last(&history, ConflictPolicy::Merge).0, target(1));
}
