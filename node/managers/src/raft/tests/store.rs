//! The log store and the state machine alone: openraft's test suite, and cases that the suite does not cover.

use super::{bind, copy_dir};
use crate::raft::leader_id::{LeaderId, Proposer};
use crate::raft::log::Log;
use crate::raft::snapshot::Snapshots;
use crate::raft::state_machine::StateMachine;
use crate::raft::types::{Entry, LogId, Proposal, TypeConfig, Vote};
use futures::StreamExt;
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::vote::RaftVote;
use openraft::{EntryPayload, RaftLogReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use understudy_proto::limits::LOG_READ_BYTES_MAX;

struct Stores;

impl StoreBuilder<TypeConfig, Log, StateMachine, TempDir> for Stores {
    async fn build(
        &self,
    ) -> Result<(TempDir, Log, StateMachine), openraft::StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path());
        let machine = StateMachine::new(Snapshots::open(&dir.path().join("snapshot")).unwrap());
        Ok((dir, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_passes_the_published_suite() {
    Suite::test_all(Stores).await.unwrap();
}

fn open(dir: &Path) -> Log {
    Log::open(&dir.join("raft")).unwrap().0
}

fn id(term: u64, index: u64) -> LogId {
    LogId::new(Proposer { term, node_id: 1 }, index)
}

fn entries(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    indexes
        .map(|index| Entry::new_blank(id(term, index)))
        .collect()
}

async fn append(log: &mut Log, term: u64, indexes: std::ops::RangeInclusive<u64>) {
    log.blocking_append(entries(term, indexes)).await.unwrap();
}

/// Opens a new log with the entries 0 to `last` of term 1.
async fn log_up_to(last: u64) -> (TempDir, Log) {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path());
    append(&mut log, 1, 0..=last).await;
    (dir, log)
}

fn vote(term: u64) -> Vote {
    Vote::from_leader_id(LeaderId { term, node_id: 1 }, false)
}

async fn ids(log: &mut Log) -> Vec<LogId> {
    let entries = log.try_get_log_entries(0..).await.unwrap();
    entries.iter().map(|entry| entry.log_id()).collect()
}

/// Opens a copy of the log as a crash at this moment would leave it.
fn after_a_crash(dir: &Path) -> (TempDir, Log) {
    let copy = tempfile::tempdir().unwrap();
    copy_dir(dir, copy.path());
    let log = open(copy.path());
    (copy, log)
}

#[tokio::test]
async fn gaps_are_refused() {
    let (_dir, mut log) = log_up_to(3).await;
    assert!(log.blocking_append(entries(1, 5..=6)).await.is_err());
    assert!(
        log.blocking_append(entries(1, 3..=4)).await.is_err(),
        "nothing is written over"
    );
    let with_a_hole = [entries(1, 4..=4), entries(1, 6..=6)].concat();
    assert!(log.blocking_append(with_a_hole).await.is_err());
    assert_eq!(
        ids(&mut log).await.len(),
        4,
        "a refused append leaves nothing"
    );
    log.purge(id(1, 3)).await.unwrap();
    assert!(
        log.blocking_append(entries(1, 5..=5)).await.is_err(),
        "also behind what was purged"
    );
    append(&mut log, 1, 4..=4).await;
}

#[tokio::test]
async fn a_truncation_survives_a_restart() {
    let (dir, mut log) = log_up_to(9).await;
    log.truncate_after(Some(id(1, 4))).await.unwrap();
    append(&mut log, 2, 5..=6).await;
    let (_copy, mut reopened) = after_a_crash(dir.path());
    let expected: Vec<LogId> = (0..=4)
        .map(|i| id(1, i))
        .chain((5..=6).map(|i| id(2, i)))
        .collect();
    assert_eq!(ids(&mut reopened).await, expected);
    assert_eq!(
        reopened.get_log_state().await.unwrap().last_log_id,
        Some(id(2, 6))
    );

    reopened.truncate_after(None).await.unwrap();
    assert_eq!(reopened.get_log_state().await.unwrap().last_log_id, None);
    append(&mut reopened, 3, 0..=0).await;
    assert_eq!(ids(&mut reopened).await, [id(3, 0)]);
}

#[tokio::test]
async fn a_vote_between_appends_is_kept_with_what_was_before_it() {
    let (dir, mut log) = log_up_to(1).await;
    log.save_vote(&vote(2)).await.unwrap();
    let (_first, mut crashed) = after_a_crash(dir.path());
    append(&mut log, 2, 2..=3).await;
    log.save_vote(&vote(3)).await.unwrap();
    log.save_committed(Some(id(2, 3))).await.unwrap();
    let (_second, mut later) = after_a_crash(dir.path());

    assert_eq!(crashed.read_vote().await.unwrap(), Some(vote(2)));
    assert_eq!(ids(&mut crashed).await.len(), 2);
    assert_eq!(crashed.read_committed().await.unwrap(), None);
    assert_eq!(later.read_vote().await.unwrap(), Some(vote(3)));
    assert_eq!(ids(&mut later).await.len(), 4);
    assert_eq!(later.read_committed().await.unwrap(), Some(id(2, 3)));
}

#[tokio::test]
async fn a_purge_survives_a_restart_also_past_the_end() {
    let (dir, mut log) = log_up_to(9).await;
    log.purge(id(1, 5)).await.unwrap();
    let (_copy, mut reopened) = after_a_crash(dir.path());
    let state = reopened.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(id(1, 5)), Some(id(1, 9)))
    );
    reopened.purge(id(2, 20)).await.unwrap();
    let (_copy, mut reopened) = after_a_crash(_copy.path());
    let state = reopened.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(id(2, 20)), Some(id(2, 20)))
    );
    assert!(ids(&mut reopened).await.is_empty());
}

/// A snapshot of a later term may end before entries of an earlier one.
#[tokio::test]
async fn a_purge_in_a_later_term_leaves_what_lies_behind_it() {
    let (dir, mut log) = log_up_to(9).await;
    log.purge(id(2, 5)).await.unwrap();
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_log_id, Some(id(1, 9)));
    append(&mut log, 2, 10..=10).await;
    let (_copy, mut reopened) = after_a_crash(dir.path());
    assert_eq!(ids(&mut reopened).await.len(), 5);
}

#[tokio::test]
async fn a_read_for_a_message_stops_at_the_byte_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path());
    let sized = |index: u64, bytes: usize| Entry {
        log_id: id(1, index),
        payload: EntryPayload::Normal(Proposal(bind(index, "n", &"e".repeat(bytes)))),
    };
    let third = LOG_READ_BYTES_MAX / 3;
    let lengths = [third, third, third, 3 * LOG_READ_BYTES_MAX, third, 1];
    let sized = lengths
        .iter()
        .zip(0..)
        .map(|(bytes, index)| sized(index, *bytes));
    log.blocking_append(sized.collect::<Vec<_>>())
        .await
        .unwrap();
    let mut counts = Vec::new();
    let mut next = 0;
    while next < 6 {
        let entries = log.limited_get_log_entries(next, 6).await.unwrap();
        counts.push(entries.len());
        next += entries.len() as u64;
    }
    assert_eq!(counts, [2, 1, 1, 2], "one entry in any case");
    let all = log.entries_stream(1..6).await;
    let all: Vec<u64> = all
        .map(|entry| entry.unwrap().log_id().index)
        .collect()
        .await;
    assert_eq!(all, [1, 2, 3, 4, 5], "all, part by part");
}

/// Returns the path of RocksDB's newest write-ahead log.
fn write_ahead_log(dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(dir.join("raft")).unwrap();
    let logs = files.map(|file| file.unwrap().path());
    let mut logs: Vec<PathBuf> = logs
        .filter(|path| path.extension().is_some_and(|e| e == "log"))
        .collect();
    logs.sort();
    logs.pop().unwrap()
}

/// Returns a copy of the directory with a modified write-ahead log.
fn damaged(dir: &Path, change: impl FnOnce(&mut Vec<u8>)) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    copy_dir(dir, copy.path());
    let path = write_ahead_log(copy.path());
    let mut bytes = std::fs::read(&path).unwrap();
    change(&mut bytes);
    std::fs::write(path, bytes).unwrap();
    copy
}

#[tokio::test]
async fn after_a_power_cut_only_what_was_not_synced_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path());
    for index in 0..=9 {
        append(&mut log, 1, index..=index).await;
    }
    let reached = std::fs::read(dir.path().join("raft/REACHED")).unwrap();
    let synced = std::fs::read(write_ahead_log(dir.path())).unwrap().len();
    // This write spans several pages, and the copies below pretend that its sync never finished.
    append(&mut log, 1, 10..=999).await;
    let before_the_sync = |change: &dyn Fn(&mut Vec<u8>)| {
        let copy = damaged(dir.path(), change);
        std::fs::write(copy.path().join("raft/REACHED"), &reached).unwrap();
        copy
    };
    let full = std::fs::read(write_ahead_log(dir.path())).unwrap().len();
    assert!(full > synced + 4 * 4096);

    let later_page = synced / 4096 * 4096 + 4096;
    for (from, to) in [
        (full - 5, full),
        (synced, synced + 100),
        (later_page, later_page + 4096),
        (later_page, full),
    ] {
        let torn = before_the_sync(&|bytes| bytes[from..to].fill(0));
        let mut reopened = open(torn.path());
        assert_eq!(ids(&mut reopened).await.len(), 10, "without {from} to {to}");
        let next = entries(2, 10..=10);
        reopened.blocking_append(next).await.unwrap();
        assert_eq!(ids(&mut reopened).await.len(), 11);
    }
    let short = before_the_sync(&|bytes| bytes.truncate(full - 5));
    assert_eq!(ids(&mut open(short.path())).await.len(), 10);

    let damage = before_the_sync(&|bytes| bytes[synced / 2] ^= 0xff);
    let refused = Log::open(&damage.path().join("raft")).err().unwrap();
    let why = refused.to_string();
    assert!(why.contains("damaged"), "never a shorter log: {why}");
}

#[tokio::test]
async fn a_log_that_lost_its_durable_end_is_refused() {
    let (dir, mut log) = log_up_to(0).await;
    append(&mut log, 1, 1..=9).await;
    let short = damaged(dir.path(), |bytes| bytes.truncate(bytes.len() - 5));
    assert!(Log::open(&short.path().join("raft")).is_err());
}

#[tokio::test]
async fn the_directory_can_be_opened_again_once_the_last_handle_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let (log, closed) = Log::open(&dir.path().join("raft")).unwrap();
    let reader = log.clone();
    assert!(
        Log::open(&dir.path().join("raft")).is_err(),
        "one process, one handle"
    );
    drop(log);
    drop(reader);
    closed.await.unwrap();
    open(dir.path());
}

#[tokio::test]
async fn a_log_takes_no_preallocated_space() {
    let (dir, _log) = log_up_to(99).await;
    let files = std::fs::read_dir(dir.path().join("raft")).unwrap();
    let blocks = files.map(|file| file.unwrap().metadata().unwrap().blocks());
    let taken = blocks.sum::<u64>() * 512;
    assert!(taken < 1 << 20, "{taken} bytes for a hundred entries");
}
