//! The backup that a new incremental backup builds on. Only its manifest is needed, so its data may be in object storage.

use super::manifest::{Manifest, Predecessor, unix_ms};
use super::{BackupDir, BadBackup, Chain};
use std::path::Path;
use understudy_proto::limits::{BACKUP_CHAIN_MAX, BACKUP_CHAIN_SHARDS_MAX};

/// The length that a chain may have with any number of shards.
const CHAIN_LENGTH_MIN: usize = 100;

#[derive(Debug)]
pub struct Previous {
    pub manifest: Manifest,
    /// The reference for the new backup's manifest.
    pub reference: Predecessor,
}

impl Previous {
    /// Opens the directory of a backup, or a copy of its manifest under any name.
    pub fn open(path: &Path) -> Result<Previous, BadBackup> {
        let dir = match path.is_file() {
            true => BackupDir::from_manifest(path)?,
            false => BackupDir::open(path)?,
        };
        let has_data = path.is_dir() && dir.has_any_file();
        if has_data {
            // An incremental backup on top of an incomplete one could never be restored.
            dir.check_sizes()?;
        }
        let (chain_length, chain_start) = chain_summary(&dir)?;
        let location = dir.path().canonicalize();
        let location = location.map_err(|error| BadBackup::io(path, "found", &error))?;
        let folder = match has_data || dir.manifest.name.is_empty() {
            true => location
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            false => dir.manifest.name.clone(),
        };
        Ok(Previous {
            reference: Predecessor {
                folder,
                path: location.to_string_lossy().into_owned(),
                sha256: dir.manifest.sha256.clone(),
                chain_length,
                chain_start,
            },
            manifest: dir.manifest,
        })
    }

    /// Fails if the chain cannot take another backup. A restore keeps all its manifests in memory.
    pub fn check_room(&self) -> Result<(), BadBackup> {
        let by_shards = BACKUP_CHAIN_SHARDS_MAX / self.manifest.shards.len().max(1);
        let length_max = by_shards.clamp(CHAIN_LENGTH_MIN, BACKUP_CHAIN_MAX);
        if self.reference.chain_length < length_max {
            return Ok(());
        }
        let name = &self.reference.folder;
        let what = format!("the chain of {name} already has the maximum of {length_max} backups");
        Err(BadBackup::new(what, "make a backup without --since"))
    }

    /// Returns the time at which the chain's full backup ended, in Unix milliseconds.
    pub fn chain_start_ms(&self) -> u64 {
        unix_ms(&self.reference.chain_start)
    }
}

/// Returns the number of backups in the chain that ends with `dir`, and the time at which the first one ended.
fn chain_summary(dir: &BackupDir) -> Result<(usize, String), BadBackup> {
    match &dir.manifest.since {
        None => Ok((1, dir.manifest.ended.clone())),
        Some(since) if since.chain_length > 0 => Ok((
            since.chain_length.saturating_add(1),
            since.chain_start.clone(),
        )),
        // Earlier versions recorded no summary, so the manifests of the whole chain are needed once.
        Some(_) => {
            let chain = Chain::ending_with(dir.clone())?;
            Ok((chain.dirs.len(), chain.first_time().to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::chain::tests::make;
    use std::fs;

    #[test]
    fn a_chain_that_was_built_from_manifests_verifies_under_other_names() {
        let root = tempfile::tempdir().unwrap();
        let [job, bucket] = ["job", "bucket"].map(|name| root.path().join(name));
        fs::create_dir_all(job.join("previous")).unwrap();
        fs::create_dir(&bucket).unwrap();
        for (hour, since) in [(1, None), (2, Some("last.json")), (3, Some("previous"))] {
            make(&job, "out", hour, since, &[(1, since.is_some())]);
            for copy in ["last.json", "previous/manifest.json"] {
                fs::copy(job.join("out/manifest.json"), job.join(copy)).unwrap();
            }
            fs::rename(job.join("out"), bucket.join(hour.to_string())).unwrap();
        }
        let chain = Chain::open(&bucket.join("3")).unwrap();
        assert_eq!(chain.verify(|_, _| {}), Ok(()));
        let reference = Previous::open(&job.join("last.json")).unwrap().reference;
        assert_eq!((reference.chain_length, &*reference.folder), (3, "out"));
        assert_eq!(reference.chain_start, chain.first_time());
    }

    #[test]
    fn a_manifest_without_a_summary_needs_the_earlier_manifests() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        make(root, "mo", 1, None, &[(1, false)]);
        make(root, "tu", 2, Some("mo"), &[(1, true)]);
        let mut manifest = BackupDir::open(&root.join("tu")).unwrap().manifest;
        manifest.since.as_mut().unwrap().chain_length = 0;
        fs::write(root.join("tu/manifest.json"), manifest.encode()).unwrap();
        assert_eq!(
            Previous::open(&root.join("tu"))
                .unwrap()
                .reference
                .chain_length,
            2
        );
        fs::remove_dir_all(root.join("mo")).unwrap();
        let bad = Previous::open(&root.join("tu")).unwrap_err().to_string();
        assert!(bad.contains("builds on the backup mo"), "{bad}");
    }
}
