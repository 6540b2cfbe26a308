//! Tests backing up a replica and restoring it into another store.

mod relocation;

use crate::world::{Disk, Killed, SHARD, Store, batch, contents, orphan, puts, trim_log, undo};
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_protocol::backup::{
    LogEnd, Restoring, SavedHead, SavedPart, SavedShardPart, restore_orphans,
};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::object::Object;
use understudy_protocol::request::Op;
use understudy_protocol::startup::{self, Window};
use understudy_protocol::store::{StoreChange, Stored};
use understudy_protocol::testing::History;

/// Small enough that each kind of part occurs several times.
const PART_BYTES: usize = 300;
const OBJECTS: u64 = 20;

fn saved(disk: &Disk) -> Vec<SavedShardPart> {
    saved_since(disk, None)
}

fn saved_since(disk: &Disk, since: Option<LogEnd>) -> Vec<SavedShardPart> {
    let mut parts = Vec::new();
    let mut take = |part| {
        parts.push(part);
        true
    };
    let database = &disk.database;
    let read = database.save_replica(SHARD, since, PART_BYTES, &mut take);
    read.unwrap();
    parts
}

fn head(parts: &[SavedShardPart]) -> &SavedHead {
    match &parts[0].1 {
        SavedPart::Head(head) => head,
        other => panic!("{other:?}"),
    }
}

/// Restores the parts. With `end` false, the restore is interrupted before the end marker.
fn restore(disk: &mut Disk, parts: Vec<SavedShardPart>, end: bool) {
    restore_until(disk, parts, end, None);
}

/// Restores up to `until_ms`. Returns the time actually reached, if that is earlier.
fn restore_until(
    disk: &mut Disk,
    parts: Vec<SavedShardPart>,
    end: bool,
    until_ms: Option<u64>,
) -> Option<u64> {
    restore_keeping(disk, parts, end, u64::MAX, until_ms)
}

/// Like `restore_until`, and asserts after each part that the log does not exceed `log_bytes` by much more than one
/// part.
fn restore_keeping(
    disk: &mut Disk,
    parts: Vec<SavedShardPart>,
    end: bool,
    log_bytes: u64,
    until_ms: Option<u64>,
) -> Option<u64> {
    let (mut restoring, mut numbers) = (None, 1..);
    let is_lazy = head(&parts).contents.applied.is_none();
    let mut write = |disk: &mut Disk, changes| {
        disk.write(batch(SHARD, numbers.next().unwrap(), changes));
    };
    for (shard, part) in parts {
        let is_end = part == SavedPart::End;
        let changes: Vec<StoreChange> = match (part, &mut restoring) {
            (SavedPart::Head(head), None) => {
                let (begun, changes) = Restoring::begin(shard, head, log_bytes, until_ms).unwrap();
                restoring = Some(begun);
                changes
            }
            (part, restoring) => restoring.as_mut().unwrap().add_part(part).unwrap(),
        };
        if end || !is_end {
            write(disk, changes);
        }
        let restoring = restoring.as_mut().unwrap();
        while restoring.has_unapplied() {
            let changes = restoring.apply_records(&*disk.database).unwrap();
            write(disk, changes);
        }
        if is_lazy {
            let most = log_bytes.saturating_add(log_bytes / 8 + 2 * PART_BYTES as u64);
            assert!(log_size(disk, 1) <= most);
        }
    }
    restoring.and_then(|restored| restored.complete_until_ms())
}

fn log_size(disk: &Disk, generation: u32) -> u64 {
    let from = Default::default();
    let records = disk.database.records(SHARD, generation, from, usize::MAX);
    let sizes = records.unwrap().into_iter();
    sizes.map(|record| record.bytes.len() as u64).sum()
}

/// Returns a store with `OBJECTS` puts. At higher feature levels, dedup entries are stored only in the log.
fn filled(level: FeatureLevel) -> Disk {
    let mut disk = Disk::new();
    disk.database.raise_feature_level(level);
    let (_, batches) = puts(SHARD, OBJECTS);
    for each in batches {
        disk.write(each);
    }
    disk
}

#[test]
fn a_restored_replica_has_all_that_was_saved() {
    for level in [FeatureLevel::RELEASED, FeatureLevel::KNOWN] {
        let from = filled(level);
        let parts = saved(&from);
        assert!(parts.len() > 5, "{}", parts.len());
        let mut to = Disk::new();
        // The restore replaces existing data.
        for each in puts(SHARD, 3).1 {
            to.write(each);
        }
        restore(&mut to, parts, true);
        for _ in 0..2 {
            let (old, new) = (
                from.database.open_shard(SHARD),
                to.database.open_shard(SHARD),
            );
            let (old, new) = (old.unwrap(), new.unwrap());
            let end = |saved: &understudy_protocol::store::Saved| {
                let live = &saved.meta.live;
                let last = saved.last.as_ref();
                last.map_or((live.base, live.base_checksum), |it| {
                    (it.position, it.checksum)
                })
            };
            assert_eq!(end(&new), end(&old));
            assert_eq!(new.meta.live.epoch_starts, old.meta.live.epoch_starts);
            assert_eq!(
                (new.meta.promise, &new.meta.staging),
                (old.meta.promise, &None)
            );
            let (was, is) = (old.meta.live.generation, new.meta.live.generation);
            let (keys, _, requests) = contents(&*from.database, SHARD, was);
            let (restored, _, known) = contents(&*to.database, SHARD, is);
            assert_eq!((keys.len() as u64, &restored), (OBJECTS, &keys));
            assert_eq!(known, requests);
            for key in &keys {
                let object = |disk: &Disk, at| disk.database.object(SHARD, at, key);
                assert_eq!(object(&to, is), object(&from, was));
            }
            to.reopen();
        }
    }
}

#[test]
fn uncommitted_records_of_an_in_sync_shard_are_restored_as_records() {
    const COMMITTED: u64 = 12;
    for level in [FeatureLevel::RELEASED, FeatureLevel::KNOWN] {
        let mut from = Disk::new();
        from.database.raise_feature_level(level);
        // The first batch starts the epoch.
        for (number, mut each) in (0..).zip(puts(SHARD, OBJECTS).1) {
            let is_put = |change: &StoreChange| matches!(change, StoreChange::PutObject { .. });
            if number > COMMITTED {
                each.changes = each.expanded().into_owned();
                each.changes.retain(|change| !is_put(change));
            }
            from.write(each);
        }
        let mut meta = from.database.open_shard(SHARD).unwrap().meta;
        meta.live.applied = Some(LogPosition::new(1, COMMITTED + 1));
        let change = StoreChange::PutMeta(Box::new(meta.clone()));
        from.write(batch(SHARD, OBJECTS + 2, vec![change]));
        let mut to = Disk::new();
        // Even with a log limit of 0.
        restore_keeping(&mut to, saved(&from), true, 0, None);
        let restored = to.database.open_shard(SHARD).unwrap().meta.live;
        assert_eq!(restored.applied, meta.live.applied);
        let (_, _, requests) = contents(&*from.database, SHARD, meta.live.generation);
        let (keys, records, known) = contents(&*to.database, SHARD, restored.generation);
        assert_eq!((keys.len() as u64, known), (COMMITTED, requests));
        let uncommitted = (COMMITTED + 2..=OBJECTS + 1).map(|version| LogPosition::new(1, version));
        assert!(records.ends_with(&uncommitted.collect::<Vec<_>>()));
        assert!(records.first() > Some(&restored.base));
    }
}

#[test]
fn interrupted_restore_leaves_an_incomplete_replica() {
    let from = filled(FeatureLevel::KNOWN);
    let mut to = Killed::new();
    restore(&mut to.0, saved(&from), false);
    to.reopen();
    let found = to.open_shard(SHARD).unwrap();
    assert!(found.meta.staging.is_some() && found.last.is_none());
    restore(&mut to.0, saved(&from), true);
    assert_eq!(to.open_shard(SHARD).unwrap().meta.staging, None);
}

/// A replica's objects, its number of dedup entries, and the end of its log.
type Contents = (Vec<(Bytes, Object)>, usize, LogPosition);

fn all(disk: &Disk) -> Contents {
    let saved = disk.database.open_shard(SHARD).unwrap();
    assert_eq!(saved.meta.staging, None);
    let generation = saved.meta.live.generation;
    let page = disk
        .database
        .objects_after(SHARD, generation, None, usize::MAX);
    let (_, _, requests) = contents(&*disk.database, SHARD, generation);
    let last = saved
        .last
        .map_or(saved.meta.live.base, |last| last.position);
    (page.unwrap().items, requests, last)
}

/// Returns writes that delete, add to, append to and create objects.
fn change(history: &mut History, round: u64) -> Vec<Vec<StoreChange>> {
    let key = |number| Bytes::from(format!("k{number}"));
    let ops = [
        Op::Delete { key: key(round) },
        Op::Add {
            key: "count".into(),
            name: Bytes::new(),
            delta: 5,
            no_result: false,
        },
        Op::Append {
            key: key(round + 1),
            name: Bytes::new(),
            data: "more".into(),
        },
    ];
    let mut run = |op| history.run(vec![op], vec![]);
    let mut changes: Vec<_> = ops.into_iter().map(&mut run).collect();
    changes.push(history.put(format!("new{round}"), "new"));
    changes
}

/// A full backup and two incremental ones. A restore to each point in time must match the replica at that time.
#[test]
fn incremental_backups_restore_to_a_point_in_time() {
    for level in [FeatureLevel::RELEASED, FeatureLevel::KNOWN] {
        let mut disk = Disk::new();
        disk.database.raise_feature_level(level);
        let (mut history, batches) = puts(SHARD, OBJECTS);
        for each in batches {
            disk.write(each);
        }
        let mut number = OBJECTS + 2;
        let mut chain = saved(&disk);
        let (mut since, mut moments) = (head(&chain).end, vec![(0, all(&disk))]);
        for round in 1..=4 {
            history.time_ms = 1_000 * round;
            if round == 3 {
                disk.write(batch(SHARD, number, history.start_epoch()));
                number += 1;
            }
            for changes in change(&mut history, round) {
                disk.write(batch(SHARD, number, changes));
                number += 1;
            }
            moments.push((history.time_ms, all(&disk)));
            if round % 2 == 0 {
                let later = saved_since(&disk, Some(since));
                assert!(head(&later).is_incremental && head(&later).written_ms == history.time_ms);
                since = head(&later).end;
                chain.pop();
                chain.extend(later);
            }
        }
        for (time_ms, there) in moments {
            let mut to = Disk::new();
            let reaches = restore_until(&mut to, chain.clone(), true, Some(time_ms + 500));
            assert_eq!((all(&to), reaches), (there.clone(), None), "at {time_ms}");
            to.reopen();
            assert_eq!(all(&to), there, "at {time_ms}");
        }
        let mut to = Disk::new();
        restore(&mut to, chain, true);
        assert_eq!(all(&to), all(&disk));
    }
}

/// Returns a store, a full and an incremental backup with one round of writes per time, and the contents after each
/// round.
fn chain_of(times_ms: &[u64]) -> (Disk, Vec<SavedShardPart>, Vec<Contents>) {
    let mut disk = Disk::new();
    disk.database.raise_feature_level(FeatureLevel::KNOWN);
    let (mut history, batches) = puts(SHARD, OBJECTS);
    for each in batches {
        disk.write(each);
    }
    let mut chain = saved(&disk);
    let since = head(&chain).end;
    let (mut number, mut moments) = (OBJECTS + 2, Vec::new());
    for (round, time_ms) in (1..).zip(times_ms) {
        history.time_ms = *time_ms;
        for changes in change(&mut history, round) {
            disk.write(batch(SHARD, number, changes));
            number += 1;
        }
        moments.push(all(&disk));
    }
    chain.pop();
    chain.extend(saved_since(&disk, Some(since)));
    (disk, chain, moments)
}

#[test]
fn a_chain_restores_across_a_change_of_mode() {
    for ends_in_sync in [false, true] {
        let (disk, mut chain, moments) = chain_of(&[1_000, 2_000]);
        for (_, part) in &mut chain {
            if let SavedPart::Head(head) = part
                && head.is_incremental == ends_in_sync
            {
                head.contents.applied = Some(head.end.position);
            }
        }
        for (until_ms, expected) in [(None, &all(&disk)), (Some(1_500), &moments[0])] {
            let mut to = Disk::new();
            restore_until(&mut to, chain.clone(), true, until_ms);
            assert_eq!(&all(&to), expected);
            let applied = to.database.open_shard(SHARD).unwrap().meta.live.applied;
            assert_eq!(applied, ends_in_sync.then_some(expected.2));
        }
    }
}

#[test]
fn no_more_log_is_restored_than_a_primary_keeps() {
    let (disk, chain, _) = chain_of(&[1_000; 18]);
    for log_bytes in [0, 2_000] {
        let log: u64 = log_size(&disk, 0);
        assert!(log > 4 * log_bytes, "{log}");
        let mut to = Disk::new();
        restore_keeping(&mut to, chain.clone(), true, log_bytes, None);
        assert!(log_size(&to, 1) >= log_bytes);
        for _ in 0..2 {
            assert_eq!(all(&to), all(&disk));
            let opened = to.database.open_shard(SHARD).unwrap();
            let found = startup::check(SHARD, &opened, &*to.database, Window::per_replica(1));
            let found = found.unwrap();
            assert!(found.examined > 0 && found.mismatches.is_empty());
            assert_eq!(found.repairs, []);
            to.reopen();
        }
    }
}

#[test]
fn restore_reports_the_time_reached_if_a_clock_was_ahead() {
    let (_, chain, moments) = chain_of(&[1_000, 2_000, 9_000, 3_000, 4_000]);
    for (until_ms, there, reaches) in [
        (2_500, 1, None),
        (3_500, 1, Some(2_000)),
        (8_000, 1, Some(2_000)),
        (9_000, 4, None),
    ] {
        let mut to = Disk::new();
        let found = restore_until(&mut to, chain.clone(), true, Some(until_ms));
        assert_eq!((found, all(&to)), (reaches, moments[there].clone()));
    }
}

#[test]
fn replica_with_a_different_log_gets_a_full_backup() {
    let mut disk = filled(FeatureLevel::KNOWN);
    let end = head(&saved(&disk)).end;
    assert!(head(&saved_since(&disk, Some(end))).is_incremental);
    let elsewhere = LogEnd {
        checksum: end.checksum + 1,
        ..end
    };
    let beyond = LogEnd {
        position: LogPosition::new(1, OBJECTS + 9),
        ..end
    };
    for since in [elsewhere, beyond, LogEnd::default()] {
        let parts = saved_since(&disk, Some(since));
        assert_eq!(head(&parts).is_incremental, since == LogEnd::default());
    }
    // Trim the first half of the log.
    let half = disk.database.record(SHARD, 0, (OBJECTS / 2).into());
    let half = half.unwrap().unwrap();
    let mut meta = disk.database.open_shard(SHARD).unwrap().meta;
    (meta.live.base, meta.live.base_checksum) = (half.position, half.checksum);
    let trim = trim_log(half.position.version);
    let changes = vec![trim, StoreChange::PutMeta(Box::new(meta))];
    disk.write(batch(SHARD, OBJECTS + 2, changes));
    assert!(!head(&saved_since(&disk, Some(LogEnd::default()))).is_incremental);
    let kept = LogEnd {
        position: half.position,
        checksum: half.checksum,
    };
    assert!(head(&saved_since(&disk, Some(kept))).is_incremental);
}

#[test]
fn non_consecutive_records_are_rejected() {
    let from = filled(FeatureLevel::KNOWN);
    let mut parts = saved(&from);
    let records = parts
        .iter_mut()
        .find_map(|(_, part)| match part {
            SavedPart::Records(records) => Some(records),
            _ => None,
        })
        .expect("the log tells the dedup entries");
    records.remove(0);
    let (mut restoring, mut refused) = (None, false);
    for (shard, part) in parts {
        match part {
            SavedPart::Head(head) => {
                restoring = Some(Restoring::begin(shard, head, 0, None).unwrap().0)
            }
            part => refused |= restoring.as_mut().unwrap().add_part(part).is_err(),
        }
    }
    assert!(refused);
}

#[test]
fn orphans_are_restored_into_the_orphan_log() {
    const TIME_MS: u64 = 7;
    let mut from = Disk::new();
    let (mut history, batches) = puts(SHARD, 3);
    for each in batches {
        from.write(each);
    }
    history.time_ms = TIME_MS;
    from.write(batch(SHARD, 5, history.put("k", "v")));
    let last = history.records.last().unwrap();
    from.write(batch(SHARD, 9, vec![undo(last)]));
    let mut found = Vec::new();
    let mut take = |part| {
        found.push(part);
        true
    };
    from.database.save_orphans(PART_BYTES, &mut take).unwrap();
    let orphans = vec![orphan(last)];
    let expected = (SHARD, SavedPart::Orphans(orphans.clone()));
    assert_eq!((found.len(), &found[0]), (2, &expected));
    let mut to = Disk::new();
    let changes = restore_orphans(orphans.clone(), Some(TIME_MS)).unwrap();
    to.write(batch(SHARD, 1, changes));
    assert_eq!(to.orphans(SHARD, None, usize::MAX).items, orphans);
    assert_eq!(restore_orphans(orphans, Some(TIME_MS - 1)), Ok(Vec::new()));
}
