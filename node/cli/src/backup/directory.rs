//! Creates and opens backup directories. A backup is complete once its manifest is in place. The directory of an
//! interrupted backup can be reused.

use super::BadBackup;
use super::manifest::{Manifest, SavedFile, SavedShard};
use super::parts::{FileEnd, PartReader, PartWriter};
use rustix::fs::FlockOperation;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

const MANIFEST: &str = "manifest.json";
const UNFINISHED: &str = "manifest.json.unfinished";
/// The copy of the newest manifest in a directory of chains.
pub const LATEST: &str = "latest.json";
/// More than the manifest of the largest cluster. It bounds the read if a data file is named by mistake.
const MANIFEST_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Owner only, because the files contain all data of the cluster.
const MODE: u32 = 0o700;
/// Owner only as well, in case the files are copied to a directory with another mode.
pub(super) const FILE_MODE: u32 = 0o600;

/// A backup that is being written.
pub struct NewBackup {
    path: PathBuf,
    files: Vec<SavedFile>,
    /// The file that becomes the manifest. Its lock keeps other processes from writing a backup to the same directory.
    unfinished: File,
}

impl NewBackup {
    /// Starts a backup in a directory that does not exist, is empty, or contains only an interrupted backup.
    pub fn begin(path: &Path) -> Result<NewBackup, BadBackup> {
        let created = DirBuilder::new().mode(MODE).create(path);
        match created {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => drop(leftovers(path)?),
            Err(error) => return Err(BadBackup::io(path, "created", &error)),
        }
        let unfinished = lock(path)?;
        clear(path)?;
        // Truncate only after `clear`: the locked file may have become the manifest of a backup that has just finished.
        unfinished
            .set_len(0)
            .map_err(|error| BadBackup::io(&path.join(UNFINISHED), "written", &error))?;
        Ok(NewBackup {
            path: path.to_path_buf(),
            files: Vec::new(),
            unfinished,
        })
    }

    /// Creates a file, replacing any file of that name.
    pub fn write(&self, name: &str) -> io::Result<PartWriter> {
        PartWriter::create(&self.path, name)
    }

    /// Opens a finished file to append parts. The file leaves the list until it is added again.
    pub fn reopen(&mut self, end: &FileEnd) -> io::Result<PartWriter> {
        if let Some(at) = self.files.iter().rposition(|file| file.name == end.name) {
            self.files.remove(at);
        }
        PartWriter::reopen(&self.path, end)
    }

    /// Adds a finished file to the list for the manifest.
    pub fn add_file(&mut self, file: SavedFile) {
        self.files.push(file);
    }

    /// Removes a file from the list and from the disk.
    pub fn drop_file(&mut self, name: &str) -> io::Result<()> {
        self.files.retain(|file| file.name != name);
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Completes the backup by writing the manifest with the list of files. The files must already be synced.
    pub fn finish(mut self, mut manifest: Manifest) -> io::Result<Manifest> {
        let path = self.path.canonicalize()?;
        if manifest.name.is_empty() {
            let name = path.file_name().unwrap_or_default();
            manifest.name = name.to_string_lossy().into_owned();
        }
        manifest.files = self.files;
        let encoded = manifest.encode();
        let dir = File::open(&self.path)?;
        dir.sync_all()?;
        self.unfinished.write_all(&encoded)?;
        self.unfinished.sync_all()?;
        fs::rename(self.path.join(UNFINISHED), self.path.join(MANIFEST))?;
        dir.sync_all()?;
        // Also sync the parent, because the directory itself is new. The parent may be unreadable for this user.
        if let Some(Ok(parent)) = path.parent().map(File::open) {
            parent.sync_all()?;
        }
        Manifest::decode(&self.path.join(MANIFEST), &encoded).map_err(io::Error::other)
    }
}

/// Creates and locks the file that marks a backup in progress.
fn lock(path: &Path) -> Result<File, BadBackup> {
    let file_path = path.join(UNFINISHED);
    let mut options = File::options();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE);
    let file = file
        .open(&file_path)
        .map_err(|error| BadBackup::io(&file_path, "created", &error))?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            return Err(BadBackup::new(
                format!("another backup is being written to {}", path.display()),
                "wait for it, or name another directory",
            ));
        }
        Err(error) => return Err(BadBackup::io(&file_path, "locked", &error.into())),
    }
    Ok(file)
}

/// Removes the files of an interrupted backup, and nothing else.
fn clear(path: &Path) -> Result<(), BadBackup> {
    // The marker of an unfinished backup stays.
    for name in leftovers(path)?.iter().filter(|name| *name != UNFINISHED) {
        let file = path.join(name);
        fs::remove_file(&file).map_err(|error| BadBackup::io(&file, "removed", &error))?;
    }
    fs::set_permissions(path, Permissions::from_mode(MODE))
        .map_err(|error| BadBackup::io(path, "restricted to its owner", &error))
}

/// Lists the files of an interrupted backup. Fails if the directory contains anything else.
fn leftovers(path: &Path) -> Result<Vec<String>, BadBackup> {
    let read_error = |error: &io::Error| BadBackup::io(path, "read", error);
    let entries = fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.map_err(|error| read_error(&error))?;
    let names: Vec<String> = entries
        .iter()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    let unfinished = names.iter().any(|name| name == UNFINISHED);
    let interrupted = unfinished && names.iter().all(|name| is_backup_file(name));
    if !names.is_empty() && !interrupted {
        return Err(BadBackup::new(
            format!("{} is not empty", path.display()),
            "name a directory that does not exist yet",
        ));
    }
    Ok(names)
}

fn is_backup_file(name: &str) -> bool {
    let numbered = ["shard-", "records-", "orphans-"]
        .iter()
        .find_map(|kind| name.strip_prefix(kind));
    name == UNFINISHED
        || name == "tables"
        || numbered.is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Returns false if the directory certainly holds neither a backup nor a part of one.
pub(super) fn is_backup(path: &Path) -> bool {
    let may_exist = |name| path.join(name).try_exists().unwrap_or(true);
    [MANIFEST, UNFINISHED, "tables"].into_iter().any(may_exist)
}

fn no_manifest_error(path: &Path) -> BadBackup {
    let name = path.display();
    match newest_backup_in(path) {
        Some(newest) => BadBackup::new(
            format!("{name} is a directory of backups"),
            format!("name one of them: the newest is {}", newest.display()),
        ),
        None if path.join(LATEST).exists() => BadBackup::new(
            format!("the backups in {name} were moved away"),
            format!(
                "fetch the newest chain, and name its newest backup. --since needs only {LATEST}"
            ),
        ),
        None => BadBackup::new(
            format!("{name} has no {MANIFEST}"),
            "name the directory of a backup, or copy it again with all its files",
        ),
    }
}

/// Finds the newest complete backup in a chain, or in a directory of chains. `backup next` gives both names that end with
/// a time in UTC, and that sort by age.
fn newest_backup_in(path: &Path) -> Option<PathBuf> {
    let entries = fs::read_dir(path).ok()?.flatten();
    let dirs = entries.filter(|it| {
        it.file_name().to_string_lossy().ends_with('Z')
            && it.file_type().is_ok_and(|it| it.is_dir())
    });
    let dirs = BTreeSet::from_iter(dirs.map(|it| it.path()));
    let mut newest_first = dirs.into_iter().rev();
    newest_first.find_map(|dir| match dir.join(MANIFEST).exists() {
        true => Some(dir),
        false => newest_backup_in(&dir),
    })
}

/// A complete backup.
#[derive(Clone, Debug)]
pub struct BackupDir {
    path: PathBuf,
    pub manifest: Manifest,
}

impl BackupDir {
    /// Opens a backup. Reads only the manifest.
    pub fn open(path: &Path) -> Result<BackupDir, BadBackup> {
        let file_path = path.join(MANIFEST);
        let bytes = fs::read(&file_path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if !path.exists() => BadBackup {
                absent: true,
                ..BadBackup::new(
                    format!("{} does not exist", path.display()),
                    "name the directory of a backup",
                )
            },
            io::ErrorKind::NotFound if path.join(UNFINISHED).exists() => BadBackup::new(
                format!(
                    "{} is not complete: its backup was interrupted",
                    path.display()
                ),
                "make it again with `understudy backup create DIR`, or use another one",
            ),
            io::ErrorKind::NotFound => no_manifest_error(path),
            io::ErrorKind::NotADirectory => BadBackup::new(
                format!("{} is a file", path.display()),
                "name the directory of a backup",
            ),
            _ => BadBackup::io(&file_path, "read", &error),
        })?;
        Ok(BackupDir {
            path: path.to_path_buf(),
            manifest: Manifest::decode(&file_path, &bytes)?,
        })
    }

    /// Opens an etcd snapshot, and checks all of it.
    pub(super) fn from_snapshot(file: &Path) -> Result<BackupDir, BadBackup> {
        Ok(BackupDir {
            path: file.to_path_buf(),
            manifest: super::snapshot::read_manifest(file)?,
        })
    }

    /// Returns the only shard of an etcd snapshot, or `None` for a directory.
    pub fn snapshot_shard(&self) -> Option<&SavedShard> {
        let is_snapshot = self.manifest.files.iter().any(|file| file.offset.is_some());
        self.manifest.shards.first().filter(|_| is_snapshot)
    }

    /// Reads a manifest that may have been copied out of its directory.
    pub(super) fn from_manifest(file: &Path) -> Result<BackupDir, BadBackup> {
        let mut bytes = Vec::new();
        let read =
            File::open(file).and_then(|it| it.take(MANIFEST_BYTES_MAX).read_to_end(&mut bytes));
        read.map_err(|error| BadBackup::io(file, "read", &error))?;
        if !bytes.starts_with(b"{") {
            let what = format!("{} is not a manifest", file.display());
            return Err(BadBackup::new(
                what,
                format!("name the directory of a backup, or its {MANIFEST}"),
            ));
        }
        Ok(BackupDir {
            path: Path::new(".").join(file.parent().unwrap_or(file)),
            manifest: Manifest::decode(file, &bytes)?,
        })
    }

    /// Returns false if the directory has only the manifest.
    pub(super) fn has_any_file(&self) -> bool {
        let mut files = self.manifest.files.iter();
        files.any(|file| self.path.join(&file.name).exists())
    }

    pub fn orphan_files(&self) -> impl Iterator<Item = FileRef> {
        let files = self.manifest.files.iter();
        let orphans = files.filter(|file| file.name.starts_with("orphans-"));
        orphans.map(|file| self.file_ref(file))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks all files against the manifest. Calls `on_file` before reading each file.
    pub fn verify(&self, mut on_file: impl FnMut(&SavedFile)) -> Result<(), BadBackup> {
        let files = self.manifest.files_by_name();
        let shards = self.manifest.shards.iter().filter(|shard| !shard.unchanged);
        for name in shards.map(SavedShard::file).chain(["tables".to_string()]) {
            if !files.contains_key(&*name) {
                let what = format!("does not name {name}");
                return Err(BadBackup::damaged(&self.path.join(MANIFEST), &what));
            }
        }
        self.check_sizes()?;
        for file in &self.manifest.files {
            on_file(file);
            self.file_ref(file).verify()?;
        }
        Ok(())
    }

    /// Fails if a file is missing or has the wrong size. This check is quick; only `verify` checks the contents.
    pub fn check_sizes(&self) -> Result<(), BadBackup> {
        for file in &self.manifest.files {
            PartReader::open(&self.path, file)?;
        }
        Ok(())
    }

    pub fn read(&self, file: &SavedFile) -> Result<PartReader, BadBackup> {
        PartReader::open(&self.path, file)
    }

    /// Returns a handle with which the file can be opened later.
    pub fn file_ref(&self, file: &SavedFile) -> FileRef {
        FileRef {
            dir: self.path.clone(),
            file: file.clone(),
        }
    }
}

/// The location of a backup file, with its expected size and checksum.
#[derive(Clone, Debug)]
pub struct FileRef {
    dir: PathBuf,
    file: SavedFile,
}

impl FileRef {
    #[cfg(test)]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn path(&self) -> PathBuf {
        self.file.path_in(&self.dir)
    }

    /// Checks the file's size and checksums.
    pub fn verify(&self) -> Result<(), BadBackup> {
        let mut parts = self.read()?;
        while parts.next_part()?.is_some() {}
        Ok(())
    }

    pub fn read(&self) -> Result<PartReader, BadBackup> {
        PartReader::open(&self.dir, &self.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(backup: &mut NewBackup, name: &str) {
        let mut file = backup.write(name).unwrap();
        file.add(name.as_bytes()).unwrap();
        backup.add_file(file.finish().unwrap());
    }

    fn make(path: &Path) -> BackupDir {
        let mut backup = NewBackup::begin(path).unwrap();
        add(&mut backup, "shard-1");
        add(&mut backup, "tables");
        let manifest = Manifest {
            shards: vec![SavedShard {
                shard_id: 1,
                ..SavedShard::default()
            }],
            ..Manifest::default()
        };
        let manifest = backup.finish(manifest).unwrap();
        let dir = BackupDir::open(path).unwrap();
        assert_eq!(dir.manifest, manifest);
        dir
    }

    #[test]
    fn a_finished_backup_verifies_and_is_readable_only_by_its_owner() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("b");
        let mut seen = Vec::new();
        make(&path)
            .verify(|file| seen.push(file.name.clone()))
            .unwrap();
        assert_eq!(seen, ["shard-1", "tables"]);
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
        for name in ["tables", MANIFEST] {
            let mode = fs::metadata(path.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        let again = NewBackup::begin(&path).err().unwrap().to_string();
        assert!(again.contains("is not empty"), "{again}");
    }

    #[test]
    fn an_interrupted_backup_cannot_be_opened_and_can_be_overwritten() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("b");
        let mut backup = NewBackup::begin(&path).unwrap();
        add(&mut backup, "shard-7");
        add(&mut backup, "records-8");
        drop(backup);
        let bad = BackupDir::open(&path).unwrap_err().to_string();
        assert!(bad.contains("was interrupted"), "{bad}");
        let under_way = NewBackup::begin(&path).unwrap();
        let second = NewBackup::begin(&path).err().unwrap().to_string();
        assert!(second.contains("another backup is being"), "{second}");
        drop(under_way);
        make(&path).verify(|_| {}).unwrap();
        assert!(!path.join("shard-7").exists() && !path.join("records-8").exists());
    }

    #[test]
    fn a_reopened_file_is_listed_once_with_all_its_parts() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("b");
        let mut backup = NewBackup::begin(&path).unwrap();
        let mut file = backup.write("tables").unwrap();
        file.add(b"one").unwrap();
        let end = file.end();
        backup.add_file(file.finish().unwrap());
        let mut file = backup.reopen(&end).unwrap();
        file.add(b"two").unwrap();
        backup.add_file(file.finish().unwrap());
        backup.finish(Manifest::default()).unwrap();
        let dir = BackupDir::open(&path).unwrap();
        assert_eq!(dir.manifest.files.len(), 1);
        let mut reader = dir.read(&dir.manifest.files[0]).unwrap();
        let parts: Vec<Vec<u8>> = std::iter::from_fn(|| reader.next_part().unwrap()).collect();
        assert_eq!(parts, [b"one", b"two"]);
    }

    #[test]
    fn foreign_files_are_not_deleted() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join(UNFINISHED), "").unwrap();
        fs::write(root.path().join("letter"), "dear").unwrap();
        assert!(NewBackup::begin(root.path()).is_err());
        assert!(root.path().join("letter").exists());
    }

    #[test]
    fn a_directory_of_backups_is_refused_with_its_newest_complete_backup() {
        let root = tempfile::tempdir().unwrap();
        let why = |path: &Path| BackupDir::open(path).unwrap_err().to_string();
        fs::write(root.path().join(LATEST), "").unwrap();
        assert!(why(root.path()).contains("were moved away"));
        let [old, new] = ["1Z", "3Z"].map(|chain| root.path().join(chain));
        for incomplete in [old.join("3-3Z"), new.join("3-5Z"), root.path().join("6Z")] {
            fs::create_dir_all(incomplete).unwrap();
        }
        for complete in ["1Z/1-1Z", "1Z/2-2Z", "3Z/1-3Z", "3Z/2-4Z", "unfinished"] {
            make(&root.path().join(complete));
        }
        assert!(why(root.path()).ends_with("3Z/2-4Z"));
        assert!(why(&old).ends_with("1Z/2-2Z"));
    }

    #[test]
    fn errors_name_the_missing_file() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("b");
        let dir = make(&path);
        fs::remove_file(path.join("tables")).unwrap();
        let bad = dir.verify(|_| {}).unwrap_err().to_string();
        assert!(bad.contains("tables is missing"), "{bad}");
        let absent = BackupDir::open(&root.path().join("c")).unwrap_err();
        assert!(absent.absent);
        let none = BackupDir::open(root.path()).unwrap_err().to_string();
        assert!(none.contains("has no manifest.json"), "{none}");
        let file = BackupDir::open(&path.join("manifest.json")).unwrap_err();
        assert!(file.to_string().contains("is a file; name"), "{file}");
    }
}
