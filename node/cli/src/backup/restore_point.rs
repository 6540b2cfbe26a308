//! Selects the files of a backup chain that a restore needs: for the latest state, or for a target time (`--until`).
//!
//! The *base* is the newest backup that had ended by the target time. It supplies the namespaces, and later backups
//! supply the records after it. Nothing newer than the target time is restored. If a shard's records do not reach that
//! time, the shard is restored to an earlier time, and this is reported.
//!
//! The primaries' clocks decide which records are too new. The clock of the machine that made the backups may differ
//! from them, so it decides only whether a backup is expected to cover a shard up to the target time.
//!
//! A namespace with transactions across shards is *aligned*: in each backup, its shards end at a common time. All its shards
//! are restored from the same backups, up to the first with a common time after the target time. If one shard cannot reach
//! the target time, the restore is refused, because it could split a transaction (`alignment.rs`). `times.rs` finds these
//! times, and those for which the clocks cannot be trusted.

use super::manifest::{SavedFile, SavedNamespace, SavedShard, time_text};
use super::{BackupDir, BadBackup, Chain, FileRef, Gap, GapKind};
use std::collections::{BTreeSet, HashMap};
use understudy_protocol::tables::SavedTables;
use understudy_protocol::tables::namespace_restore::SavedSession;

/// The remedy for a target time after the newest backup.
const NEWER_BACKUP_ADVICE: &str = "name a newer backup of the chain. If there is none and the cluster still runs, make one now \
    with `understudy backup next DIR` or `understudy backup create DIR --since LAST`. A restore from this backup, without --until, \
    loses all writes since the backup";

/// For each backup of a chain, its files by name.
type Files<'a> = [HashMap<&'a str, &'a SavedFile>];

/// The point in a backup chain that a restore goes back to.
#[derive(Debug)]
pub struct RestorePoint<'a> {
    chain: &'a Chain,
    /// The index of the base backup, whose namespaces are restored.
    base: usize,
    /// The index of the first backup that began after the target time, or of the newest backup if there is no target
    /// time. All data to restore was written before that backup.
    last: usize,
    /// The target time in Unix milliseconds. `None` restores everything in the chain.
    until_ms: Option<u64>,
    /// The gaps that contain the target time, and for which a restore is refused.
    gaps: Vec<Gap>,
}

/// The files from which one shard is restored.
#[derive(Debug)]
pub struct ShardSource<'a> {
    pub saved: &'a SavedShard,
    /// The full shard first, then the incremental records.
    pub files: Vec<FileRef>,
    pub bytes: u64,
    /// Set if the backups cover the shard only up to this time, which is before the target time.
    pub covered_until: Option<&'a str>,
    /// Set if the shard is aligned and has a target time: the newest backup with a common time up to the target time.
    aligned: Option<&'a BackupDir>,
}

impl ShardSource<'_> {
    /// Fails if the shard is aligned, and its node had to skip records from before the target time. `reaches_ms` is from the
    /// node's response.
    pub fn check_reached(&self, reaches_ms: u64) -> Result<(), BadBackup> {
        match self.aligned.filter(|_| reaches_ms > 0) {
            None => Ok(()),
            Some(dir) => {
                let why = format!("the clock of shard {} went back", self.saved.shard);
                Err(unreachable_error(self.saved, &why, dir))
            }
        }
    }
}

impl<'a> RestorePoint<'a> {
    pub fn newest(chain: &'a Chain) -> RestorePoint<'a> {
        let last = chain.dirs.len() - 1;
        RestorePoint {
            chain,
            base: last,
            last,
            until_ms: None,
            gaps: Vec::new(),
        }
    }

    pub fn at(chain: &'a Chain, until_ms: u64) -> Result<RestorePoint<'a>, BadBackup> {
        let name = chain.newest().path().display();
        let manifests = || chain.dirs.iter().map(|dir| &dir.manifest);
        let Some(times) = chain.times() else {
            let only = chain.newest();
            let remedy = match only.snapshot_shard() {
                None if only.manifest.ended_ms() <= until_ms => NEWER_BACKUP_ADVICE,
                _ => "leave out --until, or name a backup that was made with --since",
            };
            let what =
                format!("{name} builds on no other backup, so it has only one restore point");
            return Err(BadBackup::new(what, remedy));
        };
        let range_error = |remedy| {
            let ranges = times.ranges();
            let what = match (ranges.first(), ranges.last()) {
                (Some((from, _)), Some((_, to))) => {
                    let gaps = if ranges.len() > 1 {
                        ", except for the gaps that `backup verify` lists"
                    } else {
                        ""
                    };
                    format!("{name} can be restored as of any time from {from} to {to}{gaps}")
                }
                _ => format!("{name} does not reach that time, and `backup verify` lists its gaps"),
            };
            BadBackup::new(what, remedy)
        };
        let base = manifests().rposition(|manifest| manifest.ended_ms() <= until_ms);
        let base = base.ok_or_else(|| range_error("name a later time, or an earlier backup"))?;
        let mut later = manifests().enumerate().skip(base);
        let last = later
            .find(|(_, it)| it.began_ms() >= until_ms)
            .map(|(index, _)| index);
        let last = last.ok_or_else(|| range_error(NEWER_BACKUP_ADVICE))?;
        let mut gaps = times.gaps;
        gaps.retain(|it| {
            it.times_ms.contains(&until_ms) && matches!(it.kind, GapKind::Split | GapKind::Clock)
        });
        Ok(RestorePoint {
            chain,
            base,
            last,
            until_ms: Some(until_ms),
            gaps,
        })
    }

    /// Accepts the recorded times, also where the clocks differed.
    pub fn allow_clock_error(&mut self) {
        self.gaps.retain(|it| it.kind != GapKind::Clock);
    }

    /// Returns the tables to restore, and their sessions apart from them. Only the newest backup knows which clients have ended.
    pub fn tables(&self) -> Result<(SavedTables, Vec<SavedSession>), BadBackup> {
        if self.later_backups().is_empty() {
            return self.chain.tables(self.base);
        }
        let (base, _) = self.chain.tables(self.base)?;
        let (newest, sessions) = self.chain.tables(self.chain.dirs.len() - 1)?;
        Ok((base.merged_with_newest(newest), sessions))
    }

    /// Returns the base backup, whose tables and orphans are restored.
    pub fn base(&self) -> &'a BackupDir {
        &self.chain.dirs[self.base]
    }

    /// Returns the backups after the base. They may hold orphans (writes that a failover left unreplicated) from before
    /// the target time that were never resubmitted.
    pub fn later_backups(&self) -> &'a [BackupDir] {
        &self.chain.dirs[self.base + 1..]
    }

    pub fn until_ms(&self) -> Option<u64> {
        self.until_ms
    }

    /// Returns the feature level that the restoring cluster must support.
    pub fn feature_level(&self) -> u32 {
        let levels = self.chain.dirs.iter().map(|it| it.manifest.feature_level);
        levels.max().unwrap_or_default()
    }

    /// Returns the namespaces that were created after the base, up to the first backup after the target time. They are
    /// not restored.
    pub fn later_namespaces(&self) -> BTreeSet<&'a str> {
        let known = self.base().manifest.namespaces.iter().map(|it| it.id);
        let known: BTreeSet<u64> = known.collect();
        let later = self.chain.dirs[self.base..=self.last].iter();
        let later = later.flat_map(|dir| &dir.manifest.namespaces);
        let later = later
            .filter(|it| !(it.earlier_ids.iter().chain([&it.id])).any(|id| known.contains(id)));
        later.map(|namespace| &*namespace.name).collect()
    }

    /// Returns a text that is equal for two restore points only if they restore the same data.
    pub fn identity(&self) -> String {
        let manifest = &self.chain.newest().manifest;
        format!("{}@{}", manifest.sha256, self.until_ms.unwrap_or_default())
    }

    /// Finds a namespace of the base backup.
    pub fn namespace(&self, name: &str) -> Result<&'a SavedNamespace, BadBackup> {
        let find = |dir: &'a BackupDir| dir.manifest.namespaces.iter().find(|it| it.name == name);
        find(self.base()).ok_or_else(|| {
            let later = self.later_backups().iter().find(|dir| find(dir).is_some());
            let earlier = self.chain.dirs.iter().rfind(|dir| find(dir).is_some());
            let remedy = match later.or(earlier) {
                Some(dir) => format!("restore it from {}, without --until", dir.path().display()),
                None => "name one of the namespaces in its manifest.json".to_string(),
            };
            let what = format!("{} has no namespace {name:?}", self.base().path().display());
            BadBackup {
                absent: true,
                ..BadBackup::new(what, remedy)
            }
        })
    }

    pub fn shards(&self) -> Result<Vec<ShardSource<'a>>, BadBackup> {
        self.sources(self.base().manifest.shards.iter())
    }

    /// Returns all shards of one namespace, ordered by index.
    pub fn shards_of(&self, namespace: &SavedNamespace) -> Result<Vec<ShardSource<'a>>, BadBackup> {
        let shards = self.base().manifest.shards.iter();
        let mut sources = self.sources(shards.filter(|it| it.namespace == namespace.name))?;
        sources.sort_by_key(|it| it.saved.shard);
        if !sources
            .iter()
            .map(|it| it.saved.shard)
            .eq(0..namespace.shards)
        {
            return Err(BadBackup::damaged(
                self.base().path(),
                "lacks shards of the namespace",
            ));
        }
        Ok(sources)
    }

    fn sources(
        &self,
        shards: impl Iterator<Item = &'a SavedShard>,
    ) -> Result<Vec<ShardSource<'a>>, BadBackup> {
        let manifests = self.chain.dirs.iter().map(|dir| &dir.manifest);
        let indexes = Vec::from_iter(manifests.clone().map(|it| it.shards_by_id()));
        let files = Vec::from_iter(manifests.map(|it| it.files_by_name()));
        let source = |saved: &'a SavedShard| {
            self.check_gaps(saved)?;
            let in_each = indexes.iter().map(|indexes| indexes.get(&saved.shard_id));
            let entries: Vec<Option<&SavedShard>> = in_each.map(Option::<&&_>::copied).collect();
            self.source(saved, &entries, &files)
        };
        shards.map(source).collect()
    }

    fn check_gaps(&self, shard: &SavedShard) -> Result<(), BadBackup> {
        let mut gaps = self.gaps.iter();
        match gaps.find(|gap| {
            gap.namespace
                .as_ref()
                .is_none_or(|it| *it == shard.namespace)
        }) {
            None => Ok(()),
            Some(gap) if gap.kind == GapKind::Split => Err(unreachable_error(
                shard,
                &gap.why,
                &self.chain.dirs[gap.older],
            )),
            Some(gap) => Err(BadBackup::new(
                format!(
                    "{} may not be restored to the true time: {}",
                    shard.namespace, gap.why
                ),
                "name a time that `backup verify` lists, or accept the recorded times with --allow-clock-error",
            )),
        }
    }

    /// Selects the files of one shard. `entries` has the shard's entry in each backup of the chain.
    fn source(
        &self,
        saved: &'a SavedShard,
        entries: &[Option<&SavedShard>],
        files: &Files<'_>,
    ) -> Result<ShardSource<'a>, BadBackup> {
        let Some(until_ms) = self.until_ms else {
            return self.source_from(saved, entries, files, |_, _| true);
        };
        let is_aligned = |index: &usize| entries[*index].is_some_and(|it| it.common_ms.is_some());
        let first_aligned = (self.base..entries.len()).find(is_aligned);
        if first_aligned.is_some_and(|index| index <= self.last) {
            return self.aligned_source(saved, entries, files, until_ms);
        }
        // The backups that may have transactions across shards began after the target time.
        let count = self.backups_to_read(entries, until_ms);
        let count = count.min(first_aligned.unwrap_or(entries.len()));
        let is_old_enough = |dir: &BackupDir, full: &SavedShard| match full.written_ms {
            0 => dir.manifest.ended_ms() <= until_ms,
            written_ms => written_ms <= until_ms,
        };
        self.source_from(saved, &entries[..count], files, is_old_enough)
    }

    /// Selects the files of an aligned shard. The choice of backups depends only on the common times, so it is the same for
    /// all shards of the namespace.
    fn aligned_source(
        &self,
        saved: &'a SavedShard,
        entries: &[Option<&SavedShard>],
        files: &Files<'_>,
        until_ms: u64,
    ) -> Result<ShardSource<'a>, BadBackup> {
        let dirs = &self.chain.dirs;
        let common_ms = |index: usize| entries.get(index).copied().flatten()?.common_ms;
        let earlier = (0..=self.base).rev();
        let Some(first) = earlier.take_while(|it| common_ms(*it).is_some()).last() else {
            let why = "transactions were turned on between the backups around that time";
            return Err(unreachable_error(saved, why, self.base()));
        };
        let mut next = first;
        while common_ms(next).is_some_and(|common_ms| common_ms <= until_ms) {
            next += 1;
        }
        if next == first {
            let why = "by the clocks of its shards, its first backup is newer";
            return Err(unreachable_error(saved, why, &dirs[first]));
        }
        let (before, has_next) = (&dirs[next - 1], common_ms(next).is_some());
        let entries = &entries[..next + usize::from(has_next)];
        Ok(ShardSource {
            covered_until: (!has_next && next <= self.last).then_some(&*before.manifest.began),
            aligned: Some(before),
            ..self.source_from(saved, entries, files, |_, _| true)?
        })
    }

    /// Selects a shard's files among the first backups of the chain, for which `entries` has its entries. `is_old_enough`
    /// returns whether a fully saved shard may be used.
    fn source_from(
        &self,
        saved: &'a SavedShard,
        entries: &[Option<&SavedShard>],
        files: &Files<'_>,
        is_old_enough: impl Fn(&BackupDir, &SavedShard) -> bool,
    ) -> Result<ShardSource<'a>, BadBackup> {
        let mut source = ShardSource {
            saved,
            files: Vec::new(),
            bytes: 0,
            covered_until: None,
            aligned: None,
        };
        let mut covered_to = None;
        for (index, (dir, entry)) in self.chain.dirs.iter().zip(entries).enumerate() {
            let is_usable = entry.is_some_and(|entry| entry.continues || is_old_enough(dir, entry));
            let Some(entry) = entry.filter(|_| is_usable) else {
                // The shard was deleted, or was saved in full after the target time, without the records in between.
                source.covered_until = covered_to.filter(|_| index <= self.last);
                match covered_to {
                    Some(_) => break,
                    None => continue,
                }
            };
            if !entry.continues {
                (source.files, source.bytes) = (Vec::new(), 0);
            } else if covered_to.is_none() {
                return Err(self.no_start_error(saved));
            }
            covered_to = Some(&*dir.manifest.began);
            if !entry.unchanged {
                let name = entry.file();
                let missing = || BadBackup::damaged(dir.path(), &format!("has no file {name}"));
                let file = files[index].get(&*name).ok_or_else(missing)?;
                source.files.push(dir.file_ref(file));
                source.bytes += file.bytes;
            }
        }
        match source.files.is_empty() {
            true => Err(self.no_start_error(saved)),
            false => Ok(source),
        }
    }

    /// Returns how many backups may hold records of the shard from before the target time. This includes one backup
    /// more than those whose last record of the shard was written by that time, because that backup may begin with
    /// records from before it.
    fn backups_to_read(&self, entries: &[Option<&SavedShard>], until_ms: u64) -> usize {
        let is_in_time = |entry: &SavedShard| entry.written_ms <= until_ms;
        let newest = entries
            .iter()
            .rposition(|link| link.is_some_and(is_in_time));
        newest.map_or(0, |at| at + 1).max(self.last) + 1
    }

    /// Returns the error for a shard without a usable full save. With a target time, the cause can be clock skew
    /// between the nodes and the machine that made the backups.
    fn no_start_error(&self, shard: &SavedShard) -> BadBackup {
        let (number, namespace) = (shard.shard, &shard.namespace);
        let Some(until_ms) = self.until_ms else {
            let what = format!("has no full backup of shard {number} of {namespace}");
            return BadBackup::damaged(self.base().path(), &what);
        };
        let until = time_text(until_ms);
        BadBackup::new(
            format!("shard {number} of {namespace} is in the backups only as it was after {until}"),
            "name a later time",
        )
    }
}

/// Returns the error for a target time that an aligned shard cannot reach. It recommends the backup `instead`.
fn unreachable_error(shard: &SavedShard, why: &str, instead: &BackupDir) -> BadBackup {
    let entry = instead
        .manifest
        .shards_by_id()
        .get(&shard.shard_id)
        .copied();
    let common_ms = entry.and_then(|entry| entry.common_ms);
    let time = common_ms.map_or_else(|| instead.manifest.began.clone(), time_text);
    let what = format!(
        "{} cannot be restored to that time without the risk of splitting a transaction: {why}. The backup {} has it as of {time}",
        shard.namespace,
        instead.path().display()
    );
    BadBackup::new(
        what,
        "restore that backup without --until, or name another time",
    )
}

#[cfg(test)]
mod tests;
