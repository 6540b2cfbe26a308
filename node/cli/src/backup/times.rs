//! Decides to which times a chain can be restored. `backup create`, `backup verify` and `restore` all ask [`Times`].
//!
//! A chain reaches from the end of its full backup to the start of its newest one, except for its *gaps*. Each gap follows from
//! the manifests of two consecutive backups.
//!
//! # Wrong clocks
//!
//! Record times follow the cluster's clock, which runs on steadily whatever single wall clocks do. It can be wrong only if most
//! wall clocks were. That shows when they are corrected: the managers then record the difference, and a backup finds one to
//! the clock of its own machine. Neither can tell which side was wrong, or since when. So all earlier times are doubtful.

use super::manifest::{Manifest, SavedShard, time_text};
use std::collections::HashSet;
use std::ops::Range;
use understudy_protocol::tables::backups::CLOCK_ERROR_MS_MAX;

/// The result of a restore to a time in a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GapKind {
    /// It is refused, because it could split a transaction.
    Split,
    /// It is refused, unless the operator accepts the recorded times.
    Clock,
    /// It restores some shards to an earlier time, and reports them.
    Incomplete,
    /// It lacks a namespace that was created or deleted at about that time, or has an earlier state of it, and reports that.
    Absent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// `None` for all namespaces.
    pub namespace: Option<String>,
    pub kind: GapKind,
    pub times_ms: Range<u64>,
    pub why: String,
    /// The index of the backup before the gap.
    pub(super) older: usize,
}

#[derive(Debug)]
pub struct Times {
    from_ms: u64,
    to_ms: u64,
    pub(super) gaps: Vec<Gap>,
    /// The start of the last range for the next backup, which ends the doubt about the newest backup's own clock.
    pub next_from_ms: u64,
}

impl Times {
    /// Takes the newest backups of a chain, oldest first. If the first one is incremental, only the times after the last gap
    /// before it are known.
    pub fn of(manifests: &[&Manifest]) -> Times {
        let (first, newest) = (manifests[0], manifests[manifests.len() - 1]);
        let commons = first.shards.iter().filter_map(|it| it.common_ms);
        let pairs = manifests.windows(2).enumerate();
        let mut times = Times {
            from_ms: match first.until_from_ms {
                0 => commons.fold(end_of_records_ms(first), u64::max),
                from_ms => from_ms,
            },
            to_ms: newest.began_ms(),
            gaps: pairs
                .flat_map(|(older, pair)| gaps_between(older, pair[0], pair[1]))
                .collect(),
            next_from_ms: 0,
        };
        times.next_from_ms = times.unbroken_from_ms();
        times
            .gaps
            .extend(newest.describe_clock_error().map(|why| Gap {
                namespace: None,
                kind: GapKind::Clock,
                times_ms: 0..newest.ended_ms(),
                why,
                older: 0,
            }));
        times
    }

    /// The gaps that concern namespaces which exist before and after them.
    fn breaks(&self) -> impl Iterator<Item = &Range<u64>> {
        let gaps = self.gaps.iter().filter(|it| it.kind != GapKind::Absent);
        gaps.map(|it| &it.times_ms)
    }

    /// Returns the whole second from which there is no gap. It may be after the start of the newest backup.
    pub fn unbroken_from_ms(&self) -> u64 {
        let ends = self.breaks().map(|it| it.end);
        ends.fold(self.from_ms, u64::max).next_multiple_of(1_000)
    }

    /// Returns the first and the last whole second of each range to which all namespaces can be restored.
    pub fn ranges(&self) -> Vec<(String, String)> {
        let mut breaks = Vec::from_iter(self.breaks().cloned());
        breaks.push(self.to_ms + 1..u64::MAX);
        breaks.sort_by_key(|it| it.start);
        let (mut ranges, mut from_ms) = (Vec::new(), self.from_ms);
        for gap in breaks {
            if from_ms < gap.start && from_ms.next_multiple_of(1_000) < gap.start {
                ranges.push((time_text(from_ms + 999), time_text(gap.start - 1)));
            }
            from_ms = from_ms.max(gap.end);
        }
        ranges
    }

    /// Returns the gaps for display, oldest first: within the chain's times, and joined where they overlap.
    pub fn gaps(&self) -> Vec<Gap> {
        let mut gaps = self.gaps.clone();
        gaps.sort_by_key(|it| (it.namespace.clone(), it.kind, it.times_ms.start));
        gaps.dedup_by(|later, gap| {
            let is_same = (&gap.namespace, gap.kind) == (&later.namespace, later.kind);
            let overlaps = is_same && later.times_ms.start <= gap.times_ms.end;
            if overlaps {
                gap.times_ms.end = gap.times_ms.end.max(later.times_ms.end);
            }
            overlaps
        });
        for gap in &mut gaps {
            gap.times_ms.start = gap.times_ms.start.max(self.from_ms).min(gap.times_ms.end);
        }
        gaps.sort_by_key(|it| it.times_ms.start);
        gaps
    }
}

fn gaps_between(index: usize, older: &Manifest, newer: &Manifest) -> Vec<Gap> {
    let mut gaps = Vec::new();
    let mut add = |namespace: Option<&String>, kind, times_ms, why: String| {
        gaps.push(Gap {
            namespace: namespace.cloned(),
            kind,
            times_ms,
            why,
            older: index,
        });
    };
    if let Some((until_ms, why)) = wrong_clock(older, newer) {
        add(None, GapKind::Clock, 0..until_ms, why);
    }
    let (after_older_ms, ended_ms) = (older.began_ms() + 1, newer.ended_ms());
    let between = |shard: &SavedShard| after_older_ms..ended_ms.max(shard.common_ms.unwrap_or(0));
    let (earlier, later) = (older.shards_by_id(), newer.shards_by_id());
    let old_names = HashSet::<&String>::from_iter(older.namespaces.iter().map(|it| &it.name));
    let old_ids = HashSet::<u64>::from_iter(older.namespaces.iter().map(|it| it.id));
    let grown = newer.namespaces.iter();
    let grown = grown.filter(|it| it.earlier_ids.iter().any(|id| old_ids.contains(id)));
    let grown = HashSet::<&String>::from_iter(grown.map(|it| &it.name));
    // One such gap is enough for a namespace.
    let mut reported = HashSet::new();
    for shard in &newer.shards {
        let (namespace, number) = (Some(&shard.namespace), shard.shard);
        for times_ms in &shard.doubtful_ms {
            let why = format!("the records of shard {number} have wrong or unknown times");
            add(namespace, GapKind::Clock, times_ms.clone(), why);
        }
        let no_log = || format!("no backup has the log of shard {number}");
        let before = earlier.get(&shard.shard_id);
        let created = match old_names.contains(&shard.namespace) {
            true => "it was deleted and created again between two backups",
            false => "it was created between two backups",
        };
        let (kind, times_ms, why) = match (before.map(|it| (it, it.common_ms)), shard.common_ms) {
            (None, _) if grown.contains(&shard.namespace) => {
                let why = "it grew between two backups";
                (GapKind::Incomplete, between(shard), why.into())
            }
            (None, _) => (GapKind::Absent, between(shard), created.into()),
            (Some((_, None)), Some(_)) => {
                let why = "transactions were turned on between two backups";
                (GapKind::Split, between(shard), why.into())
            }
            (Some((_, Some(from_ms))), Some(to_ms)) if !shard.continues => {
                (GapKind::Split, from_ms..to_ms, no_log())
            }
            // A forced promotion may have removed parts of transactions from the log. The earlier backup's own forced epoch
            // is not compared, because it also counts a promotion just after the shard was saved.
            (Some((before, Some(from_ms))), Some(to_ms))
                if shard.forced_epoch > Some(before.epoch) =>
            {
                let why = format!("shard {number} had a forced promotion");
                (GapKind::Split, from_ms..to_ms, why)
            }
            _ if !shard.continues => (GapKind::Incomplete, between(shard), no_log()),
            _ => continue,
        };
        if reported.insert(namespace) {
            add(namespace, kind, times_ms, why);
        }
    }
    let deleted = older
        .shards
        .iter()
        .filter(|it| it.shard == 0 && !later.contains_key(&it.shard_id));
    for shard in deleted.filter(|it| !grown.contains(&it.namespace)) {
        let why = "it was deleted between two backups".into();
        add(Some(&shard.namespace), GapKind::Absent, between(shard), why);
    }
    gaps
}

/// Returns the time before which records may have wrong times, and the sign of that.
fn wrong_clock(older: &Manifest, newer: &Manifest) -> Option<(u64, String)> {
    let why = match [newer, older]
        .into_iter()
        .find_map(Manifest::describe_clock_error)
    {
        Some(why) => why,
        None if (1..newer.wrong_clock_revision).contains(&older.tables_revision) => format!(
            "the cluster's clock was reset, was started twice, or differed from most wall clocks, before the backup {}",
            newer.name
        ),
        None => return None,
    };
    Some((end_of_records_ms(older).max(end_of_records_ms(newer)), why))
}

/// Returns the end of the backup in record times, whichever clock was wrong.
fn end_of_records_ms(manifest: &Manifest) -> u64 {
    let error_ms =
        Some(clock_error_ms(manifest)).filter(|ms| ms.unsigned_abs() > CLOCK_ERROR_MS_MAX);
    manifest
        .ended_ms()
        .saturating_add_signed(error_ms.unwrap_or(0))
}

/// Returns how far the cluster's record times were ahead of the backup's own clock. Earlier versions did not measure that, but
/// the times of their shards may show it.
fn clock_error_ms(manifest: &Manifest) -> i64 {
    let (began_ms, ended_ms) = (manifest.began_ms(), manifest.ended_ms());
    let errors = manifest.shards.iter().map(|shard| {
        let time_ms = shard.common_ms.unwrap_or(shard.written_ms.max(began_ms));
        let nearest_ms = time_ms.min(ended_ms).max(began_ms);
        time_ms.wrapping_sub(nearest_ms).cast_signed()
    });
    let errors = errors.chain([manifest.clock_error_ms]);
    errors.max_by_key(|ms| ms.unsigned_abs()).unwrap_or(0)
}

impl Manifest {
    /// Describes the difference between the cluster's record times and the backup's own clock, if it is too large.
    pub fn describe_clock_error(&self) -> Option<String> {
        let error_ms = clock_error_ms(self);
        let side = if error_ms > 0 { "ahead of" } else { "behind" };
        let (seconds, name) = (error_ms.unsigned_abs().div_ceil(1_000), &self.name);
        (error_ms.unsigned_abs() > CLOCK_ERROR_MS_MAX).then(|| {
            format!("the cluster's record times were {seconds} s {side} the clock of the machine that made the backup {name}")
        })
    }
}
