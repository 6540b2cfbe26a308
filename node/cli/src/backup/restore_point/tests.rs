//! Tests which files a restore reads, and that it agrees with the times that a chain offers.

use super::*;
use crate::backup::chain::tests::make;
use crate::backup::{Manifest, Times};

const MINUTE: u64 = 60_000;
/// 2027-02-01, the day of the backups.
const DAY: u64 = 1_801_440_000_000;

fn files(source: &ShardSource<'_>) -> Vec<String> {
    let names = source.files.iter().map(|file| {
        let part = file.read().unwrap().next_part().unwrap().unwrap();
        let dir = file.dir().file_name().unwrap().to_string_lossy();
        format!("{dir}/{}", String::from_utf8(part).unwrap())
    });
    names.collect()
}

/// Shard 1 is in all backups. Shard 2 lost its log before `we`, shard 3 was deleted before `we`, and shard 4 was
/// created before `tu`.
fn chain(root: &std::path::Path) -> Chain {
    make(root, "mo", 1, None, &[(1, false), (2, false), (3, false)]);
    let all = [(1, true), (2, true), (3, true), (4, false)];
    make(root, "tu", 2, Some("mo"), &all);
    make(
        root,
        "we",
        3,
        Some("tu"),
        &[(1, true), (2, false), (4, true)],
    );
    Chain::open(&root.join("we")).unwrap()
}

#[test]
fn without_a_time_each_shard_starts_from_its_newest_full_save() {
    let root = tempfile::tempdir().unwrap();
    let chain = chain(root.path());
    let moment = RestorePoint::newest(&chain);
    let shards = moment.shards().unwrap();
    let all: Vec<Vec<String>> = shards.iter().map(files).collect();
    assert_eq!(all[0], ["mo/shard-1", "tu/records-1", "we/records-1"]);
    assert_eq!(all[1], ["we/shard-2"]);
    assert_eq!(all[2], ["tu/shard-4", "we/records-4"]);
    assert!(shards.iter().all(|shard| shard.covered_until.is_none()));
    assert!(moment.later_backups().is_empty() && moment.later_namespaces().is_empty());
}

#[test]
fn a_target_time_excludes_later_data_and_reports_gaps() {
    let root = tempfile::tempdir().unwrap();
    let chain = chain(root.path());
    let moment = RestorePoint::at(&chain, DAY + 150 * MINUTE).unwrap();
    let shards = moment.shards().unwrap();
    let all: Vec<Vec<String>> = shards.iter().map(files).collect();
    assert_eq!(all[0], ["mo/shard-1", "tu/records-1", "we/records-1"]);
    for (shard, name) in [(1, "2"), (2, "3")] {
        assert_eq!(
            all[shard],
            [format!("mo/shard-{name}"), format!("tu/records-{name}")]
        );
        assert_eq!(shards[shard].covered_until, Some("2027-02-01T02:00:00Z"));
    }
    assert_eq!(all[3], ["tu/shard-4", "we/records-4"]);
    assert!(!moment.later_backups().is_empty());
    let earlier = RestorePoint::at(&chain, DAY + 90 * MINUTE).unwrap();
    assert_eq!(earlier.later_namespaces(), BTreeSet::from(["of-4"]));
    assert_eq!(earlier.shards().unwrap().len(), 3);
}

/// The manifests give 1:00, 2:00 and 3:00 as the times of the backups.
#[test]
fn clock_skew_of_the_backup_machine_loses_no_records() {
    let root = tempfile::tempdir().unwrap();
    let mut chain = chain(root.path());
    // The backup machine's clock was correct, or 90 minutes ahead.
    for (first, read) in [(DAY + 50 * MINUTE, 2), (DAY - 40 * MINUTE, 3)] {
        for (hours, dir) in (0..).zip(&mut chain.dirs) {
            for shard in &mut dir.manifest.shards {
                shard.written_ms = first + hours * 60 * MINUTE;
            }
        }
        let moment = RestorePoint::at(&chain, DAY + 90 * MINUTE).unwrap();
        let shards = moment.shards().unwrap();
        let all = ["mo/shard-1", "tu/records-1", "we/records-1"];
        assert_eq!(files(&shards[0]), all[..read]);
        // This shard was deleted later.
        assert_eq!(files(&shards[2]), ["mo/shard-3", "tu/records-3"]);
        assert_eq!(shards[2].covered_until, None);
    }
}

/// Returns a chain of backups at 1:00, 2:00 and 3:00, whose shards have these common times, in minutes. Shard 2 is saved in
/// full in `we`, and shard 3 is deleted before it.
fn aligned_chain(root: &std::path::Path, minutes: [Option<u64>; 3]) -> Chain {
    let mut chain = chain(root);
    for (dir, minutes) in chain.dirs.iter_mut().zip(minutes) {
        for shard in &mut dir.manifest.shards {
            shard.common_ms = minutes.map(|minutes| DAY + minutes * MINUTE);
        }
    }
    chain
}

fn source_at(chain: &Chain, shard: u64, minutes: u64) -> Result<ShardSource<'_>, String> {
    let mut point = RestorePoint::at(chain, DAY + minutes * MINUTE).unwrap();
    point.allow_clock_error();
    let namespace = point.namespace(&format!("of-{shard}")).unwrap();
    let sources = point.shards_of(namespace).map_err(|bad| bad.to_string());
    Ok(sources?.remove(0))
}

#[test]
fn the_common_times_select_the_backups_of_an_aligned_shard() {
    let all = ["mo/shard-1", "tu/records-1", "we/records-1"];
    // The clocks of the shards are correct, behind, or ahead.
    for (common, minutes, read) in [
        ([60, 120, 180], 90, 2),
        ([60, 120, 180], 150, 3),
        ([20, 80, 140], 90, 3),
        ([20, 80, 140], 150, 3),
        ([100, 160, 220], 150, 2),
    ] {
        let root = tempfile::tempdir().unwrap();
        let chain = aligned_chain(root.path(), common.map(Some));
        let source = source_at(&chain, 1, minutes).unwrap();
        assert_eq!(files(&source), all[..read], "{common:?} {minutes}");
        assert_eq!(source.covered_until, None);
    }
}

#[test]
fn a_time_that_an_aligned_shard_cannot_reach_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let chain = aligned_chain(root.path(), [70, 130, 190].map(Some));
    let why = source_at(&chain, 1, 65).unwrap_err();
    assert!(why.contains("mo has it as of 2027-02-01T01:10"), "{why}");
    assert!(source_at(&chain, 2, 125).is_ok());
    let why = source_at(&chain, 2, 150).unwrap_err();
    assert!(why.contains("no backup has the log"), "{why}");
    assert!(why.contains("tu has it as of 2027-02-01T02:10"), "{why}");
    let source = source_at(&chain, 1, 150).unwrap();
    assert_eq!(source.check_reached(0), Ok(()));
    let why = source.check_reached(DAY).unwrap_err().to_string();
    assert!(why.contains("went back") && why.contains("tu has"), "{why}");
    // All shards of a deleted namespace end at the same earlier time.
    let deleted = source_at(&chain, 3, 150).unwrap();
    assert_eq!(deleted.covered_until, Some("2027-02-01T02:00:00Z"));
}

#[test]
fn a_time_between_the_backups_around_a_forced_promotion_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let mut chain = aligned_chain(root.path(), [70, 130, 190].map(Some));
    for (dir, epoch) in chain.dirs.iter_mut().zip([1, 2, 3]) {
        let shard = &mut dir.manifest.shards[0];
        (shard.epoch, shard.forced_epoch) = (epoch, (epoch >= 2).then_some(2));
    }
    let why = source_at(&chain, 1, 90).unwrap_err();
    assert!(why.contains("had a forced promotion"), "{why}");
    assert!(why.contains("mo has it as of 2027-02-01T01:10"), "{why}");
    // The later failover was not forced.
    assert!(source_at(&chain, 1, 150).is_ok());
    // The promotion came after the first backup had saved the shard, but before it read the tables.
    chain.dirs[0].manifest.shards[0].forced_epoch = Some(2);
    assert!(source_at(&chain, 1, 90).is_err());
}

#[test]
fn a_time_before_transactions_were_turned_on_reads_no_aligned_backup() {
    let root = tempfile::tempdir().unwrap();
    let chain = aligned_chain(root.path(), [None, None, Some(180)]);
    let source = source_at(&chain, 1, 90).unwrap();
    assert_eq!(files(&source), ["mo/shard-1", "tu/records-1"]);
    assert_eq!(source.check_reached(DAY), Ok(()));
    let why = source_at(&chain, 1, 150).unwrap_err();
    assert!(why.contains("transactions were turned on"), "{why}");
}

#[test]
fn a_time_that_the_backups_do_not_reach_is_refused_with_the_range() {
    let root = tempfile::tempdir().unwrap();
    let chain = chain(root.path());
    let why = |minutes| {
        let refused = RestorePoint::at(&chain, DAY + minutes * MINUTE);
        refused.unwrap_err().to_string()
    };
    let range = "any time from 2027-02-01T01:01:00Z to 2027-02-01T02:00:00Z";
    assert!(why(60).contains(range) && why(60).contains("later time"));
    assert!(why(181).contains(range) && why(181).contains("backup next"));
    let single = Chain::open(&root.path().join("mo")).unwrap();
    let why = RestorePoint::at(&single, DAY).unwrap_err().to_string();
    assert!(why.contains("only one restore point; leave out"), "{why}");
    let why = RestorePoint::at(&single, DAY + 90 * MINUTE).unwrap_err();
    assert!(why.remedy.contains("backup next"), "{why}");
}

/// Returns a chain of hourly backups without a gap, in which shard 1 is aligned and shard 2 is not.
fn hourly_chain(root: &std::path::Path) -> Chain {
    for hour in 1..=5_u32 {
        let since = (hour > 1).then(|| (hour - 1).to_string());
        let shards = [(1, hour > 1), (2, hour > 1)];
        make(root, &hour.to_string(), hour, since.as_deref(), &shards);
    }
    let mut chain = Chain::open(&root.join("5")).unwrap();
    for (revision, dir) in (1..).zip(&mut chain.dirs) {
        let manifest = &mut dir.manifest;
        manifest.tables_revision = 10 * revision;
        manifest.shards[0].common_ms = Some(manifest.began_ms() + MINUTE / 2);
    }
    chain
}

#[test]
fn exactly_the_offered_times_are_restored_in_full() {
    type Fault = fn(&mut Manifest);
    // Each fault is in the backup at 3:00, and leaves the times from this minute on.
    let faults: [(Fault, u64); 10] = [
        (|_| {}, 61),
        (|it| it.shards[0].continues = false, 181),
        (|it| it.shards[1].continues = false, 181),
        (|it| it.shards[0].forced_epoch = Some(2), 181),
        (
            |it| {
                it.shards[1]
                    .doubtful_ms
                    .push(DAY + 130 * MINUTE..DAY + 200 * MINUTE)
            },
            200,
        ),
        (|it| it.wrong_clock_revision = 25, 181),
        (|it| it.wrong_clock_revision = 20, 61),
        (|it| it.clock_error_ms = -5_000, 241),
        // Only the clock of the backup's machine was a day ahead.
        (
            |it| {
                (it.began, it.ended) = (
                    time_text(it.began_ms() + 1_440 * MINUTE),
                    time_text(it.ended_ms() + 1_440 * MINUTE),
                )
            },
            241,
        ),
        (|it| it.shards[1].written_ms = DAY + 270 * MINUTE, 270),
    ];
    for (number, (fault, unbroken_from)) in faults.into_iter().enumerate() {
        let root = tempfile::tempdir().unwrap();
        let mut chain = hourly_chain(root.path());
        let faulty = &mut chain.dirs[2].manifest;
        fault(faulty);
        for (file, shard) in faulty.files.iter_mut().zip(&faulty.shards) {
            file.name = shard.file();
        }
        let ranges = chain.times().unwrap().ranges();
        for minute in 0..320 {
            // The start of a backup is the end of a range, so test a moment later.
            let (until_ms, name) = (
                DAY + minute * MINUTE + 1_000,
                format!("fault {number}, minute {minute}"),
            );
            let until = time_text(until_ms);
            let is_offered = ranges
                .iter()
                .any(|(from, to)| (from..=to).contains(&&until));
            let sources = RestorePoint::at(&chain, until_ms).and_then(|it| it.shards());
            let is_exact = sources.is_ok_and(|it| it.iter().all(|it| it.covered_until.is_none()));
            assert_eq!(is_offered, is_exact, "{name}: {ranges:?}");
            assert!(
                is_offered || !(unbroken_from..300).contains(&minute),
                "{name}"
            );
        }
        // `backup create` sees only the previous manifest.
        for index in 1..chain.dirs.len() {
            let pair = [&chain.dirs[index - 1].manifest, &chain.dirs[index].manifest];
            let until_from_ms = Times::of(&pair).next_from_ms;
            chain.dirs[index].manifest.until_from_ms = until_from_ms;
        }
        let from_ms = chain.newest().manifest.until_from_ms;
        assert_eq!(from_ms, chain.times().unwrap().unbroken_from_ms());
        assert_eq!(
            (from_ms - DAY).div_ceil(MINUTE),
            unbroken_from,
            "fault {number}"
        );
    }
}

#[test]
fn an_unchanged_shard_is_covered_without_a_file() {
    let root = tempfile::tempdir().unwrap();
    let mut chain = hourly_chain(root.path());
    for dir in &mut chain.dirs[1..4] {
        dir.manifest.shards[1].unchanged = true;
    }
    let source = source_at(&chain, 2, 270).unwrap();
    assert_eq!(files(&source), ["1/shard-2", "5/records-2"]);
    assert_eq!(source.covered_until, None);
}
