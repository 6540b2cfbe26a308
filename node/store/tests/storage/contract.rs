//! The contract between a store and a replica. Each test runs on RocksDB (reopened after a clean close and after a
//! kill), and on the in-memory store.

use crate::world::{
    Disk, Killed, KilledUnpacked, SHARD, Store, batch, contents, orphan, puts, trim_log, undo,
};
use bytes::Bytes;
use understudy_proto::{ClientId, Epoch, LogPosition, RequestId, Sequence, ShardId, Version};
use understudy_protocol::record::Record;
use understudy_protocol::record::expiry::ClientExpiry;
use understudy_protocol::request::Op;
use understudy_protocol::store::{Contents, Meta, SnapshotProgress, Staged, Staging, StoreChange};
use understudy_protocol::testing::{History, MemoryStore};

macro_rules! on_all {
    ($($name:ident)*) => {
        mod rocksdb { $(#[test] fn $name() { super::$name::<super::Disk>() })* }
        mod killed { $(#[test] fn $name() { super::$name::<super::Killed>() })* }
        mod killed_unpacked { $(#[test] fn $name() { super::$name::<super::KilledUnpacked>() })* }
        mod memory { $(#[test] fn $name() { super::$name::<super::MemoryStore>() })* }
    };
}

on_all! {
    written_data_is_read_back
    an_empty_store_has_nothing
    pages_respect_the_byte_limit_and_resume_after_the_last_item
    last_change_in_a_batch_wins
    plain_puts_keep_their_order_among_other_changes
    a_trimmed_log_begins_later
    expired_dedup_entries_are_removed
    an_undone_record_is_an_orphan
    staged_generation_is_separate_from_the_live_one
    staged_delta_records_deletions
    a_dropped_replica_leaves_promise_and_orphans
    shards_do_not_see_each_other
    data_without_meta_do_not_open
}

fn write_all<S: Store>(store: &mut S, count: u64) -> History {
    let (history, batches) = puts(SHARD, count);
    for batch in batches {
        store.write(batch);
    }
    history
}

fn written_data_is_read_back<S: Store>() {
    let mut store = S::new();
    let mut history = write_all(&mut store, 3);
    let key = Bytes::from_static(b"k2");
    let delete = history.run(vec![Op::Delete { key: key.clone() }], vec![]);
    store.write(batch(SHARD, 5, delete));
    for _ in 0..2 {
        let stored = store.stored();
        for (key, object) in &history.objects {
            assert_eq!(
                stored.object(SHARD, 0, key).as_ref(),
                Ok(&Some(object.clone()))
            );
        }
        assert_eq!(stored.object(SHARD, 0, &key), Ok(None));
        let records = stored.records(SHARD, 0, Version(1), usize::MAX).unwrap();
        assert_eq!(records, history.records);
        for record in &history.records {
            let found = stored.record(SHARD, 0, record.position.version);
            assert_eq!(found, Ok(Some(record.clone())));
            let (decoded, _) = understudy_protocol::record::Record::decode(&record.bytes).unwrap();
            if let Some((id, entry)) = decoded.dedup() {
                assert_eq!(stored.dedup(SHARD, 0, id), Ok(Some(entry)));
                let newest = stored.newest_request(SHARD, 0, id.client);
                assert_eq!(newest, Ok(Sequence(4)), "three puts and a deletion");
            }
        }
        let saved = store.open_shard(SHARD).unwrap();
        assert_eq!(saved.meta.live.epoch_starts, [LogPosition::new(1, 1)]);
        assert_eq!(saved.last, history.records.last().cloned());
        assert_eq!((saved.staged_last, saved.orphans), (None, 0));
        store.reopen();
    }
}

fn an_empty_store_has_nothing<S: Store>() {
    let mut store = S::new();
    let saved = store.open_shard(SHARD).unwrap();
    assert_eq!(
        (saved.meta, saved.last, saved.orphans),
        (Meta::empty(), None, 0)
    );
    assert_eq!(contents(store.stored(), SHARD, 0), (vec![], vec![], 0));
    assert_eq!(store.shards(), []);
    assert!(store.orphans(SHARD, None, 100).done);
}

fn pages_respect_the_byte_limit_and_resume_after_the_last_item<S: Store>() {
    let mut store = S::new();
    let history = write_all(&mut store, 30);
    let stored = store.stored();
    for bytes_max in [0, 1, 100, 200, 1000, usize::MAX] {
        let (mut keys, mut after) = (Vec::new(), None::<Bytes>);
        loop {
            let page = stored
                .objects_after(SHARD, 0, after.as_deref(), bytes_max)
                .unwrap();
            let size = |(key, object): &(Bytes, _)| key.len() + encoded(object);
            let size: usize = page.items.iter().map(size).sum();
            assert!(size <= bytes_max || page.items.len() == 1);
            after = page.items.last().map(|(key, _)| key.clone());
            keys.extend(page.items.into_iter().map(|(key, _)| key));
            if page.done {
                break;
            }
        }
        assert!(keys.iter().eq(history.objects.keys()), "at {bytes_max}");

        let (mut ids, mut after) = (0, None);
        loop {
            let page = stored.dedup_after(SHARD, 0, after, bytes_max).unwrap();
            ids += page.items.len();
            after = page.items.last().map(|(id, _)| *id).or(after);
            if page.done {
                break;
            }
        }
        assert_eq!(ids, 30);

        let mut records = Vec::new();
        loop {
            let from = Version(1 + records.len() as u64);
            let page = stored.records(SHARD, 0, from, bytes_max).unwrap();
            if page.is_empty() {
                break;
            }
            records.extend(page);
        }
        assert_eq!(records, history.records);
    }
}

fn encoded(object: &understudy_protocol::object::Object) -> usize {
    object.encode().len()
}

fn last_change_in_a_batch_wins<S: Store>() {
    let mut store = S::new();
    let mut history = History::new(SHARD);
    let mut changes = history.start_epoch();
    changes.extend(history.put("k", "1"));
    changes.extend(history.put("k", "2"));
    changes.push(StoreChange::DropGeneration { generation: 0 });
    let kept = history.put("k", "3");
    changes.extend(kept);
    store.write(batch(SHARD, 1, changes));
    let (objects, records, dedup) = contents(store.stored(), SHARD, 0);
    assert_eq!(
        (objects.len(), records, dedup),
        (1, vec![LogPosition::new(1, 4)], 1)
    );
    let object = store.stored().object(SHARD, 0, b"k").unwrap();
    assert_eq!(object.as_ref(), history.objects.get(&b"k"[..]));
}

fn plain_puts_keep_their_order_among_other_changes<S: Store>() {
    let mut store = S::new();
    let mut history = write_all(&mut store, 0);
    let delete = |key: &'static str| vec![Op::Delete { key: key.into() }];
    let long_key = "k".repeat(200);
    let changes = [
        history.put("earlier", "1"),
        history.apply_put("earlier", "2"),
        history.apply_put("later", "1"),
        history.put("later", "2"),
        history.apply_put("deleted", "1"),
        history.run(delete("deleted"), vec![]),
        history.run(delete("again"), vec![]),
        history.apply_put("again", ""),
        history.apply_put(long_key, vec![7; 100_000]),
    ];
    store.write(batch(SHARD, 2, changes.concat()));
    for _ in 0..2 {
        let stored = store.stored();
        let objects = stored.objects_after(SHARD, 0, None, usize::MAX).unwrap();
        assert!(objects.items == Vec::from_iter(history.objects.clone()));
        for (key, object) in objects.items {
            assert!(stored.object(SHARD, 0, &key) == Ok(Some(object)));
        }
        assert_eq!(stored.object(SHARD, 0, b"deleted"), Ok(None));
        for record in &history.records[1..] {
            let (id, entry) = Record::decode(&record.bytes).unwrap().0.dedup().unwrap();
            assert_eq!(stored.dedup(SHARD, 0, id), Ok(Some(entry)));
        }
        store.reopen();
    }
}

fn a_trimmed_log_begins_later<S: Store>() {
    let mut store = S::new();
    let history = write_all(&mut store, 9);
    let trim = |upto| trim_log(Version(upto));
    store.write(batch(SHARD, 11, vec![trim(4)]));
    for _ in 0..2 {
        let stored = store.stored();
        let records = stored.records(SHARD, 0, Version(1), usize::MAX).unwrap();
        assert_eq!(records, history.records[4..]);
        assert_eq!(stored.record(SHARD, 0, Version(4)), Ok(None));
        assert_eq!(contents(stored, SHARD, 0).0.len(), 9);
        store.reopen();
    }
    let last = store.open_shard(SHARD).unwrap().last.unwrap();
    assert_eq!(last.position, history.position());
    store.write(batch(SHARD, 1, vec![trim(u64::MAX)]));
    assert_eq!(store.open_shard(SHARD).unwrap().last, None);
}

/// An expiry record removes every third dedup entry of one client, and none of another client. Checked with several
/// page sizes.
fn expired_dedup_entries_are_removed<S: Store>() {
    let mut store = S::new();
    let mut history = write_all(&mut store, 9);
    let client = history.client;
    history.client = ClientId(client.0 + 1);
    for number in 10..=12 {
        let changes = history.put(format!("k{number}"), "of another client");
        store.write(batch(SHARD, number + 1, changes));
    }
    let id = |sequence| RequestId {
        client,
        sequence: Sequence(sequence),
    };
    let entry = |sequence| store.stored().dedup(SHARD, 0, id(sequence)).unwrap();
    let gone = [3, 6, 9].map(|n| (Sequence(n), entry(n).expect("it ran")));
    let expiry = ClientExpiry {
        client,
        floor: Some(Sequence(9)),
        before: None,
        removed: gone.to_vec(),
    };
    store.write(batch(SHARD, 14, history.expire(vec![expiry])));
    for number in 0..3 {
        let stored = store.stored();
        let of_client = |client, bytes_max| {
            let sequence = Sequence(0);
            let (mut found, mut after) = (Vec::new(), RequestId { client, sequence });
            loop {
                let page = stored.dedup_of_client(SHARD, 0, after, bytes_max);
                let page = page.unwrap();
                after = page.items.last().map_or(after, |(id, _)| *id);
                assert_eq!(after.client, client);
                found.extend(page.items.into_iter().map(|(id, _)| id.sequence.0));
                if page.done {
                    return found;
                }
            }
        };
        for bytes_max in [0, 100, usize::MAX] {
            let (mut found, mut after) = (Vec::new(), None);
            loop {
                let page = stored.dedup_after(SHARD, 0, after, bytes_max).unwrap();
                after = page.items.last().map(|(id, _)| *id).or(after);
                found.extend(page.items.into_iter().map(|(id, _)| id.sequence.0));
                if page.done {
                    break;
                }
            }
            let all = [0, 1, 2, 4, 5, 7, 8, 10, 11, 12];
            assert_eq!(found, all, "at {bytes_max}");
            assert_eq!(of_client(client, bytes_max), all[1..7]);
            assert_eq!(of_client(history.client, bytes_max), all[7..]);
        }
        assert_eq!(stored.dedup(SHARD, 0, id(6)), Ok(None));
        store.reopen();
        if number == 1 {
            // Dedup entries that exist only in the log must be stored before the log is trimmed.
            let upto = history.position().version;
            let trim = trim_log(upto);
            store.write(batch(SHARD, 1, vec![trim]));
        }
    }
}

fn an_undone_record_is_an_orphan<S: Store>() {
    let mut store = S::new();
    let history = write_all(&mut store, 3);
    let undone = history.records[2..].to_vec();
    for (at, record) in undone.iter().rev().enumerate() {
        let step = undo(record);
        store.write(batch(SHARD, 5 + at as u64, vec![step]));
    }
    let kept: Vec<_> = undone.iter().map(orphan).collect();
    for _ in 0..2 {
        let saved = store.open_shard(SHARD).unwrap();
        assert_eq!(
            (saved.orphans, saved.last),
            (2, Some(history.records[1].clone()))
        );
        let page = store.orphans(SHARD, None, 1);
        assert_eq!((page.items.as_slice(), page.done), (&kept[..1], false));
        let page = store.orphans(SHARD, Some(undone[0].position), 1);
        assert_eq!((page.items.as_slice(), page.done), (&kept[1..], true));
        store.reopen();
    }
    let position = undone[0].position;
    store.write(batch(SHARD, 1, vec![StoreChange::DropOrphan { position }]));
    assert_eq!(store.orphans(SHARD, None, usize::MAX).items, kept[1..]);
}

fn staged_generation_is_separate_from_the_live_one<S: Store>() {
    let mut store = S::new();
    let live = write_all(&mut store, 2);
    let mut staged = History::new(SHARD);
    staged.generation = 1;
    let mut changes = staged.start_epoch();
    changes.extend(staged.put("staged", "s"));
    let mut meta = live.meta();
    meta.staging = Some(Staging {
        contents: staged.meta().live,
        consistent_at: LogPosition::new(1, 1),
        progress: SnapshotProgress::Records,
        delta_since: None,
        bytes: 0,
    });
    changes.push(StoreChange::PutMeta(meta.into()));
    store.write(batch(SHARD, 4, changes));
    let saved = store.open_shard(SHARD).unwrap();
    assert_eq!(saved.last, live.records.last().cloned());
    assert_eq!(saved.staged_last, staged.records.last().cloned());
    assert_eq!(contents(store.stored(), SHARD, 0).0, ["k1", "k2"]);
    assert_eq!(contents(store.stored(), SHARD, 1).0, ["staged"]);

    let switch = vec![
        StoreChange::PutMeta(staged.meta().into()),
        StoreChange::DropGeneration { generation: 0 },
    ];
    store.write(batch(SHARD, 1, switch));
    store.reopen();
    let saved = store.open_shard(SHARD).unwrap();
    assert_eq!(
        (saved.meta, saved.last),
        (staged.meta(), staged.records.last().cloned())
    );
    assert_eq!(contents(store.stored(), SHARD, 0), (vec![], vec![], 0));
    assert_eq!(contents(store.stored(), SHARD, 1).0, ["staged"]);
}

/// The staged items, including deletions, are stored apart from the live generation, and survive a restart together
/// with the meta that describes them.
fn staged_delta_records_deletions<S: Store>() {
    let mut store = S::new();
    let live = write_all(&mut store, 2);
    let (record, _) = Record::decode(&live.records[1].bytes).unwrap();
    let (id, entry) = record.dedup().unwrap();
    let key = Bytes::from_static(b"k1");
    let object = live.objects.get(&key).cloned();
    assert!(object.is_some());
    let other = RequestId {
        sequence: Sequence(0),
        ..id
    };
    let mut parts = vec![
        Staged::Dedup {
            id,
            entry: Some(entry),
        },
        Staged::Dedup {
            id: other,
            entry: None,
        },
        Staged::Object { key, object },
        Staged::Object {
            key: Bytes::from_static(b"k2"),
            object: None,
        },
    ];
    let mut meta = live.meta();
    meta.staging = Some(Staging {
        contents: Contents {
            generation: 1,
            base: LogPosition::new(1, 9),
            ..Contents::default()
        },
        consistent_at: LogPosition::new(1, 9),
        progress: SnapshotProgress::Dedup { after: Some(id) },
        delta_since: Some(LogPosition::new(1, 3)),
        bytes: 70,
    });
    let put = |item| StoreChange::PutStaged {
        generation: 1,
        item,
    };
    let mut changes: Vec<StoreChange> = parts.iter().cloned().map(put).collect();
    changes.push(StoreChange::PutMeta(meta.clone().into()));
    store.write(batch(SHARD, 4, changes));
    parts.sort_by_key(Staged::key);
    for _ in 0..2 {
        let saved = store.open_shard(SHARD).unwrap();
        assert_eq!((&saved.meta, &saved.staged_last), (&meta, &None));
        let stored = store.stored();
        for part in &parts {
            let found = stored.staged(SHARD, 1, &part.key());
            assert_eq!(found, Ok(Some(part.clone())));
        }
        assert_eq!(stored.staged(SHARD, 1, b"\x01k3"), Ok(None));
        assert_eq!(stored.staged(SHARD, 2, &parts[0].key()), Ok(None));
        let all = stored.staged_after(SHARD, 1, None, usize::MAX).unwrap();
        assert_eq!((all.items.as_slice(), all.done), (&parts[..], true));
        let mut after = None;
        for part in &parts {
            let page = stored.staged_after(SHARD, 1, after.as_deref(), 1).unwrap();
            assert_eq!(page.items, std::slice::from_ref(part));
            after = Some(part.key());
        }
        // The live generation is as it was.
        assert_eq!(contents(store.stored(), SHARD, 0).0, ["k1", "k2"]);
        store.reopen();
    }
    let drop_staged = StoreChange::DropGeneration { generation: 1 };
    store.write(batch(SHARD, 1, vec![drop_staged]));
    let left = store
        .stored()
        .staged_after(SHARD, 1, None, usize::MAX)
        .unwrap();
    assert_eq!(left.items, []);
}

fn a_dropped_replica_leaves_promise_and_orphans<S: Store>() {
    let mut store = S::new();
    let history = write_all(&mut store, 2);
    let cut_off = history.records[2].clone();
    let promise = Meta {
        promise: Epoch(7),
        ..Meta::empty()
    };
    let changes = vec![
        undo(&cut_off),
        StoreChange::DropReplica,
        StoreChange::PutMeta(promise.clone().into()),
    ];
    store.write(batch(SHARD, 4, changes));
    store.reopen();
    let saved = store.open_shard(SHARD).unwrap();
    assert_eq!((saved.meta, saved.last, saved.orphans), (promise, None, 1));
    assert_eq!(contents(store.stored(), SHARD, 0), (vec![], vec![], 0));
    assert_eq!(
        store.orphans(SHARD, None, usize::MAX).items,
        [orphan(&cut_off)]
    );
    assert_eq!(store.shards(), [SHARD]);
    let position = cut_off.position;
    let changes = vec![
        StoreChange::DropOrphan { position },
        StoreChange::DropPromise,
    ];
    store.write(batch(SHARD, 5, changes));
    store.reopen();
    assert_eq!(store.shards(), []);
}

fn shards_do_not_see_each_other<S: Store>() {
    let mut store = S::new();
    let shards = [1, 4, 5, 6, 255, 256, u64::MAX - 1].map(ShardId);
    for shard in shards {
        for batch in puts(shard, 2).1 {
            store.write(batch);
        }
    }
    assert_eq!(store.shards(), shards);
    store.write(batch(SHARD, 4, vec![StoreChange::DropReplica]));
    for shard in shards {
        let expected = if shard == SHARD { 0 } else { 2 };
        assert_eq!(contents(store.stored(), shard, 0).0.len(), expected);
        let has_log = store.open_shard(shard).unwrap().last.is_some();
        assert_eq!(has_log, shard != SHARD);
    }
    assert_eq!(
        store.shards(),
        shards
            .into_iter()
            .filter(|s| *s != SHARD)
            .collect::<Vec<_>>()
    );
}

fn data_without_meta_do_not_open<S: Store>() {
    let mut store = S::new();
    let mut history = History::new(SHARD);
    let mut changes = history.start_epoch();
    changes.retain(|change| !matches!(change, StoreChange::PutMeta(_)));
    store.write(batch(SHARD, 1, changes));
    let error = store.open_shard(SHARD).unwrap_err().to_string();
    assert!(error.contains("missing beside data"), "{error}");
    let contents = Contents::default();
    assert_eq!(contents.epoch_starts, []);
}
