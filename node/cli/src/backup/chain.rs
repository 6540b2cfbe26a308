//! A chain of backups: a full backup, followed by incremental backups that each build on the previous one.
//!
//! A backup names its predecessor by directory and by manifest checksum. So the directories can be moved together
//! and renamed, and a different backup with the same name is detected.

use super::directory::is_backup;
use super::manifest::{Predecessor, SavedFile};
use super::{BackupDir, BadBackup, Times};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use understudy_proto::limits::BACKUP_CHAIN_MAX;

/// The backups of a chain, oldest first. Never empty.
#[derive(Debug)]
pub struct Chain {
    pub(super) dirs: Vec<BackupDir>,
}

impl Chain {
    /// Finds the backup at `path` and all its predecessors. Reads only the manifests, but all of an etcd snapshot.
    pub fn open(path: &Path) -> Result<Chain, BadBackup> {
        Chain::ending_with(match path.is_file() {
            true => BackupDir::from_snapshot(path)?,
            false => BackupDir::open(path)?,
        })
    }

    pub(super) fn ending_with(mut newer: BackupDir) -> Result<Chain, BadBackup> {
        let path = newer.path().to_path_buf();
        let (mut dirs, mut siblings) = (Vec::new(), None);
        while let Some(since) = newer.manifest.since.clone() {
            let mut older = find_predecessor(&newer, &since);
            if !older.as_ref().is_ok_and(BackupDir::has_any_file) {
                let siblings = siblings.get_or_insert_with(|| list_siblings(&path));
                older = siblings
                    .get(&since.sha256)
                    .map_or(older, |it| BackupDir::open(it));
            }
            dirs.push(std::mem::replace(&mut newer, older?));
            if dirs.len() == BACKUP_CHAIN_MAX {
                let what = format!(
                    "{} builds on more than {BACKUP_CHAIN_MAX} backups",
                    path.display()
                );
                return Err(BadBackup::new(what, "use an earlier one"));
            }
        }
        dirs.push(newer);
        dirs.reverse();
        Ok(Chain { dirs })
    }

    pub fn newest(&self) -> &BackupDir {
        self.dirs.last().expect("a chain is never empty")
    }

    /// Returns the time at which the full backup ended.
    pub fn first_time(&self) -> &str {
        &self.dirs[0].manifest.ended
    }

    /// Returns the times for a point-in-time restore, or `None` if the chain has only one backup.
    pub fn times(&self) -> Option<Times> {
        let manifests = Vec::from_iter(self.dirs.iter().map(|dir| &dir.manifest));
        (manifests.len() > 1).then(|| Times::of(&manifests))
    }

    /// Checks all files of all backups against their manifests. Calls `on_file` before reading each file.
    pub fn verify(&self, mut on_file: impl FnMut(&BackupDir, &SavedFile)) -> Result<(), BadBackup> {
        for dir in &self.dirs {
            dir.verify(|file| on_file(dir, file))?;
        }
        Ok(())
    }
}

/// Returns the complete backups in the parent directory of `dir`, by the checksums of their manifests.
fn list_siblings(dir: &Path) -> HashMap<String, PathBuf> {
    let entries = std::fs::read_dir(dir.join(".."))
        .into_iter()
        .flatten()
        .flatten();
    let backups = entries.filter_map(|entry| BackupDir::open(&entry.path()).ok());
    let backups = backups.filter(BackupDir::has_any_file);
    backups
        .map(|it| (it.manifest.sha256.clone(), it.path().to_path_buf()))
        .collect()
}

/// Finds the predecessor of `newer` by its name: first in the same parent directory, then at its original path.
fn find_predecessor(newer: &BackupDir, since: &Predecessor) -> Result<BackupDir, BadBackup> {
    let name = newer.path().display();
    let sibling = newer.path().canonicalize().ok();
    let sibling = sibling.and_then(|path| Some(path.parent()?.join(&since.folder)));
    let mut first_error = None;
    for candidate in sibling.into_iter().chain([PathBuf::from(&since.path)]) {
        match BackupDir::open(&candidate) {
            Ok(found) if found.manifest.sha256 == since.sha256 => return Ok(found),
            Ok(_) => {
                let what = format!(
                    "{} is not the backup that {name} builds on",
                    candidate.display()
                );
                let remedy = format!("put the right one beside {name}");
                first_error.get_or_insert(BadBackup::new(what, remedy));
            }
            // The original path may be a working directory that held a copy of the manifest.
            Err(_) if !is_backup(&candidate) => {}
            Err(bad) => {
                first_error.get_or_insert(bad);
            }
        }
    }
    Err(first_error.unwrap_or_else(|| {
        let what = format!(
            "{name} builds on the backup {}, which is neither beside it nor at {}",
            since.folder, since.path
        );
        BadBackup::new(what, "put that directory beside it")
    }))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::backup::{Manifest, NewBackup, Previous, SavedNamespace, SavedShard};

    /// Returns a time on the day of the test backups. Each backup starts on the hour and takes a minute.
    fn time(hour: u32, minute: u32) -> String {
        format!("2027-02-01T{hour:02}:{minute:02}:00Z")
    }

    /// Writes a backup with the given `(shard id, incremental)` shards, each in its own namespace.
    pub fn make(root: &Path, name: &str, hour: u32, since: Option<&str>, shards: &[(u64, bool)]) {
        let mut backup = NewBackup::begin(&root.join(name)).unwrap();
        let mut manifest = Manifest {
            began: time(hour, 0),
            ended: time(hour, 1),
            since: since.map(|since| Previous::open(&root.join(since)).unwrap().reference),
            ..Manifest::default()
        };
        for (shard_id, continues) in shards {
            let namespace = format!("of-{shard_id}");
            manifest.namespaces.push(SavedNamespace {
                name: namespace.clone(),
                id: *shard_id,
                shards: 1,
                ..SavedNamespace::default()
            });
            manifest.shards.push(SavedShard {
                namespace,
                shard_id: *shard_id,
                continues: *continues,
                ..SavedShard::default()
            });
        }
        let files = manifest.shards.iter().map(SavedShard::file);
        for name in files.chain(["tables".to_string()]) {
            let mut file = backup.write(&name).unwrap();
            file.add(name.as_bytes()).unwrap();
            backup.add_file(file.finish().unwrap());
        }
        backup.finish(manifest).unwrap();
    }

    #[test]
    fn a_chain_is_found_after_its_directories_were_moved_together() {
        let root = tempfile::tempdir().unwrap();
        let (old, new) = (root.path().join("old"), root.path().join("new"));
        std::fs::create_dir(&old).unwrap();
        make(&old, "mo", 1, None, &[(1, false)]);
        make(&old, "tu", 2, Some("mo"), &[(1, true)]);
        make(&old, "we", 3, Some("tu"), &[(1, true)]);
        std::fs::rename(&old, &new).unwrap();
        let chain = Chain::open(&new.join("we")).unwrap();
        let mut seen = Vec::new();
        let read = chain.verify(|_, file| seen.push(file.name.clone()));
        assert_eq!(read, Ok(()));
        assert_eq!(seen[..3], ["shard-1", "tables", "records-1"]);
        assert_eq!(seen.len(), 6);
        assert_eq!(chain.times().unwrap().ranges(), [(time(1, 1), time(3, 0))]);
    }

    #[test]
    fn errors_name_a_truncated_missing_or_wrong_predecessor() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        make(root, "mo", 1, None, &[(1, false)]);
        make(root, "tu", 2, Some("mo"), &[(1, true)]);
        let tables = root.join("mo/tables");
        let intact = std::fs::read(&tables).unwrap();
        std::fs::write(&tables, &intact[1..]).unwrap();
        let bad = Previous::open(&root.join("mo")).unwrap_err().to_string();
        assert!(bad.contains("mo/tables is truncated"), "{bad}");
        std::fs::write(&tables, intact).unwrap();
        std::fs::remove_dir_all(root.join("mo")).unwrap();
        let bad = Chain::open(&root.join("tu")).unwrap_err().to_string();
        assert!(
            bad.contains("builds on the backup mo, which is neither beside it"),
            "{bad}"
        );
        make(root, "mo", 3, None, &[(1, false)]);
        let bad = Chain::open(&root.join("tu")).unwrap_err().to_string();
        assert!(bad.contains("is not the backup that"), "{bad}");
    }

    #[test]
    fn the_chain_length_is_limited() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        make(root, "mo", 1, None, &[]);
        make(root, "tu", 2, Some("mo"), &[]);
        let mut manifest = BackupDir::open(&root.join("tu")).unwrap().manifest;
        for (shards, length_max) in [(1, BACKUP_CHAIN_MAX), (1_000, 10_000)] {
            manifest.shards = vec![SavedShard::default(); shards];
            for length in [length_max - 1, length_max] {
                manifest.since.as_mut().unwrap().chain_length = length - 1;
                std::fs::write(root.join("tu/manifest.json"), manifest.encode()).unwrap();
                let previous = Previous::open(&root.join("tu")).unwrap();
                assert_eq!(previous.check_room().is_ok(), length < length_max);
            }
        }
    }
}
