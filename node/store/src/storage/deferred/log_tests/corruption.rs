//! Tests what a corrupt run affects, and what it leaves readable.

use super::*;

#[test]
fn a_corrupt_run_stops_neither_trims_nor_undos() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let history = fill(&database, 200);
    // Trimming flushes the dedup entries, so that no start reads the log.
    database.repair(&batch(2, vec![trim(1)])).unwrap();
    corrupt_block_of(database, &history.records[10].bytes);

    for _ in 0..2 {
        let database = open(dir.path());
        database
            .repair(&batch(3, vec![trim(10), remove(201)]))
            .unwrap();
        database.drain().unwrap();
        let record = |version| database.record(SHARD, 0, Version(version));
        assert!(matches!(record(11), Err(StoreError::Corrupt(_))));
        assert_eq!(record(200), Ok(Some(history.records[199].clone())));
        assert_eq!(record(201), Ok(None));
    }
    let database = open(dir.path());
    database.repair(&batch(4, vec![trim(150)])).unwrap();
    database.drain().unwrap();
    let rest = database
        .records(SHARD, 0, Version(151), usize::MAX)
        .unwrap();
    assert!(rest == history.records[150..200]);
}

/// Marks the store as damaged, closes it, and corrupts the block or the blob that has this record.
fn corrupt_block_of(database: Database, record: &[u8]) {
    let dir = database.disk.dir.clone();
    database.mark_damaged("a block").unwrap();
    drop(database);
    let mut corrupted = 0;
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if path
            .extension()
            .is_some_and(|it| it == "sst" || it == "blob")
            && let Some(at) = bytes.windows(record.len()).position(|it| it == record)
        {
            bytes[at] ^= 0xff;
            std::fs::write(&path, bytes).unwrap();
            corrupted += 1;
        }
    }
    assert_eq!(corrupted, 1);
}

/// Writes `count` small puts in one round. Each full run fills a block.
fn fill_blocks(database: &Database, shard: ShardId, count: u64) -> History {
    let mut history = History::new(shard);
    let mut changes = history.start_epoch();
    changes.extend((0..count).flat_map(|n| history.apply_put(format!("k{n}"), vec![7; 200])));
    let batch = Batch {
        shard,
        ..batch(1, changes)
    };
    database.repair(&batch).unwrap();
    history
}

#[test]
fn the_records_after_a_corrupt_block_keep_their_dedup_entries() {
    // The corrupt run is in the middle of the log, or directly before the last run.
    for count in [800, 400] {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path());
        let history = fill_blocks(&database, SHARD, count);
        assert!(database.flush_all().unwrap());
        let log = database.family(Family::Log);
        let starts = database.db.iterator_cf(log, rocksdb::IteratorMode::Start);
        let starts = Vec::from_iter(starts.map(|run| keys::parse_record(&run.unwrap().0).unwrap()));
        let next = starts.len().min(6) - 1;
        let intact = starts[next].0 as usize - 1;
        corrupt_block_of(database, &history.records[intact - 1].bytes);

        let database = open(dir.path());
        let is_lost = |record: &&EncodedRecord| {
            let (id, entry) = Record::decode(&record.bytes).unwrap().0.dedup().unwrap();
            database.dedup(SHARD, 0, id) != Ok(Some(entry))
        };
        let lost = history.records[intact..].iter().filter(is_lost).count();
        assert_eq!(lost, 0, "of {count} records");
    }
}

#[test]
fn a_corrupt_block_does_not_affect_the_next_shard() {
    let dir = tempfile::tempdir().unwrap();
    let (database, next) = (open(dir.path()), ShardId(SHARD.0 + 1));
    let mut damaged = History::new(SHARD);
    let mut changes = damaged.start_epoch();
    changes.extend(damaged.apply_put("key", vec![7; 40_000]));
    database.repair(&batch(1, changes)).unwrap();
    let intact = fill_blocks(&database, next, 20).records;
    assert!(database.flush_all().unwrap());
    corrupt_block_of(database, &damaged.records[1].bytes);

    let database = open(dir.path());
    let last = database.open_shard(next).map(|saved| saved.last);
    assert_eq!(last, Ok(intact.last().cloned()));
    let records = database.records(next, 0, Version(5), usize::MAX);
    assert!(records.unwrap() == intact[4..]);
}
