//! Describes a backup, and the times to which its chain can be restored.

use crate::backup::{Gap, GapKind, Manifest, Times, time_text};
use crate::commands::output::note;
use serde_json::{Value, json};
use std::path::Path;

/// The table lists only the newest ranges and gaps.
const ROWS_MAX: usize = 20;

/// `times` is `None` for a full backup.
pub fn document(dir: &Path, manifest: &Manifest, times: Option<&Times>) -> Value {
    let ranges = times.map(Times::ranges).unwrap_or_default();
    let range = |(from, to)| json!({ "from": from, "to": to });
    let gap = |gap: Gap| {
        let (from, to) = gap_ends(&gap);
        json!({ "namespace": gap.namespace, "from": from, "to": to, "why": gap.why })
    };
    let gaps = times.map(Times::gaps).unwrap_or_default();
    json!({
        "folder": dir.display().to_string(),
        "cluster_id": manifest.cluster_id,
        "began": manifest.began,
        "ended": manifest.ended,
        "namespaces": manifest.namespaces.len(),
        "shards": manifest.shards.len(),
        "objects": manifest.objects(),
        "bytes": manifest.bytes(),
        "lacks": manifest.lacks,
        "since": manifest.since.as_ref().map(|since| &since.folder),
        "until_from": times.map(|times| time_text(times.unbroken_from_ms())),
        "whole_shards": full_shards(manifest),
        "records": records(manifest),
        "restorable": Vec::from_iter(ranges.into_iter().map(range)),
        "gaps": Vec::from_iter(gaps.into_iter().map(gap)),
        "unaligned": manifest.unaligned,
    })
}

pub fn facts(
    dir: &Path,
    manifest: &Manifest,
    times: Option<&Times>,
) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("backup", dir.display().to_string()),
        ("of cluster", manifest.cluster_id.clone()),
        ("made", format!("{} to {}", manifest.began, manifest.ended)),
        ("namespaces", manifest.namespaces.len().to_string()),
        ("shards", manifest.shards.len().to_string()),
    ];
    if let (Some(since), Some(times)) = (&manifest.since, times) {
        facts.extend([
            ("taken whole", full_shards(manifest).to_string()),
            ("goes on from", since.folder.clone()),
            ("records since", records(manifest).to_string()),
        ]);
        let range = |(from, to)| format!("any time from {from} to {to}");
        let mut ranges = Vec::from_iter(times.ranges().into_iter().map(range));
        if ranges.is_empty() {
            ranges.push("only the end of each backup, without --until".to_string());
        }
        facts.extend(newest("restores to", ranges));
        facts.extend(newest("gap", times.gaps().iter().map(gap_text).collect()));
    } else {
        facts.push(("objects", manifest.objects().to_string()));
    }
    facts.push(("bytes", manifest.bytes().to_string()));
    facts
}

/// Prints the warnings about one backup.
pub fn warn(manifest: &Manifest) {
    for lacking in &manifest.lacks {
        note!("{lacking}");
    }
    for namespace in &manifest.unaligned {
        note!(
            "the shards of {namespace} are not from one time: a log was trimmed, or a shard failed over, after that shard was saved"
        );
    }
    if let Some(why) = manifest.describe_clock_error() {
        note!(
            "{why}, so `restore --until` refuses all earlier times; check the time synchronisation of the machines. If their clocks are right, see `understudy cluster settings --reset-clock`"
        );
    }
}

/// Prints the gaps that a new backup has left, with the remedy.
pub fn warn_of_gaps(times: &Times) {
    let mut gaps = times.gaps();
    gaps.retain(|it| it.kind != GapKind::Absent);
    for (_, text) in newest("", gaps.iter().map(gap_text).collect()) {
        note!("the chain has a gap for {text}");
    }
}

fn newest(
    name: &'static str,
    mut rows: Vec<String>,
) -> impl Iterator<Item = (&'static str, String)> {
    if rows.len() > ROWS_MAX {
        let count = rows.drain(..rows.len() - ROWS_MAX).count();
        rows.insert(
            0,
            format!("{count} earlier ones, which `backup verify -o json` lists"),
        );
    }
    rows.into_iter().map(move |row| (name, row))
}

fn gap_text(gap: &Gap) -> String {
    let (from, to) = gap_ends(gap);
    let namespace = gap.namespace.as_deref().unwrap_or("all namespaces");
    format!("{namespace}, from {from} to {to}: {}", gap.why)
}

fn gap_ends(gap: &Gap) -> (String, String) {
    let end_ms = gap.times_ms.end.saturating_add(999);
    (time_text(gap.times_ms.start), time_text(end_ms))
}

fn full_shards(manifest: &Manifest) -> usize {
    let shards = manifest.shards.iter();
    shards.filter(|shard| !shard.continues).count()
}

/// Returns the number of records since the previous backup.
fn records(manifest: &Manifest) -> u64 {
    let shards = manifest.shards.iter().filter(|shard| shard.continues);
    shards.map(|shard| shard.records).sum()
}
