//! Reads the directory to publish: maps its files to keys, and compares them with published objects. A file is loaded
//! into memory entirely only if it fits into a value.

use super::super::exit::{CommandError, Exit};
use super::super::output::note;
use super::super::program_file::is_program;
use bytes::Bytes;
use ring::digest::{Context, SHA256, digest};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirEntry, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use understudy_client::Object;
use understudy_proto::large_file::{APART_PREFIX, FileHash, LargeFile, is_apart};
use understudy_proto::limits::{LARGE_FILE_BYTES_MAX, VALUE_BYTES_MAX};
use xxhash_rust::xxh3::xxh3_64;

/// A file to be published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileToPublish {
    pub path: PathBuf,
    pub bytes: u64,
}

/// The files to publish, by key.
pub type Files = BTreeMap<Bytes, FileToPublish>;

/// A file's hash, and a checksum of each part. The parts are checked when they are read again for the upload, so that
/// no other content is stored under the hash.
#[derive(Debug)]
pub struct Digest {
    pub file: LargeFile,
    parts: Vec<u64>,
}

/// Lists the files of a directory recursively. `excluded` has the names, and the paths below `dir`, to leave out.
pub fn read(dir: &Path, prefix: &[u8], excluded: &[PathBuf]) -> Result<Files, CommandError> {
    let is_excluded = |key: &[u8]| {
        let path = Path::new(OsStr::from_bytes(&key[prefix.len()..]));
        let mut names = excluded.iter();
        names.any(|it| {
            it.strip_prefix(".").unwrap_or(it) == path
                || path.file_name().map(Path::new) == Some(it)
        })
    };
    let mut files = Files::new();
    add(dir, prefix, &is_excluded, &mut files)?;
    Ok(files)
}

fn add(
    dir: &Path,
    prefix: &[u8],
    is_excluded: &dyn Fn(&[u8]) -> bool,
    files: &mut Files,
) -> Result<(), CommandError> {
    let mounted = Mounted::at(dir);
    let entries = fs::read_dir(dir).map_err(|error| unreadable(dir, error))?;
    for entry in entries {
        let entry = entry.map_err(|error| unreadable(dir, error))?;
        let (path, is_link) = match mounted.as_ref().map(|mounted| mounted.classify(&entry)) {
            Some(EntryKind::Hidden) => continue,
            Some(EntryKind::At(path)) => (path, false),
            Some(EntryKind::Itself) | None => {
                let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
                (entry.path(), is_link)
            }
        };
        let mut key = [prefix, entry.file_name().as_bytes()].concat();
        if is_excluded(&key) {
            continue;
        }
        if entry.file_name() == ".git" {
            let path = path.display();
            note!("warning: subscribers get {path} too; leave it out with --exclude .git");
        }
        let metadata = fs::metadata(&path).map_err(|error| unreadable(&path, error))?;
        if metadata.is_dir() && !is_link {
            key.push(b'/');
            add(&path, &key, is_excluded, files)?;
            continue;
        }
        if !metadata.is_file() {
            let what = format!("{} is not a regular file", path.display());
            let todo = "take it out of the directory; nothing was published";
            return Err(CommandError::usage(what, todo));
        }
        let bytes = metadata.len();
        if bytes > LARGE_FILE_BYTES_MAX {
            let what = format!("{} has {bytes} bytes", path.display());
            let todo = format!("a file has at most {LARGE_FILE_BYTES_MAX}; nothing was published");
            return Err(CommandError::usage(what, todo));
        }
        if is_apart(&key) {
            let what = format!("{} would be a key below {APART_PREFIX}", path.display());
            let todo =
                "those are for the parts of large files: name it otherwise; nothing was published";
            return Err(CommandError::usage(what, todo));
        }
        warn_of_program(&path, &metadata);
        files.insert(key.into(), FileToPublish { path, bytes });
    }
    Ok(())
}

/// Warns about an executable that subscribers will not recognise. They detect executables by their first bytes, because
/// only the content is published.
fn warn_of_program(path: &Path, metadata: &Metadata) {
    if metadata.mode() & 0o111 != 0 && metadata.len() > 0 && !is_program(path).unwrap_or(true) {
        note!(
            "warning: {} can be executed here, and cannot at subscribers: it does not begin with #!",
            path.display()
        );
    }
}

/// A Kubernetes volume of a ConfigMap or Secret. `..data` is a symlink to the directory of the current version, and
/// each file is a symlink through `..data`.
struct Mounted {
    /// The directory of the current version. Kubernetes replaces it as a unit and does not remove it while it is open,
    /// so all files are read from this one directory.
    version: PathBuf,
}

const DATA: &str = "..data";

/// How to treat a directory entry of a mounted volume.
enum EntryKind {
    Itself,
    At(PathBuf),
    /// Skipped, because its files also have symlinks at the top level.
    Hidden,
}

impl Mounted {
    fn at(dir: &Path) -> Option<Mounted> {
        let version = dir.join(fs::read_link(dir.join(DATA)).ok()?);
        version.is_dir().then_some(Mounted { version })
    }

    fn classify(&self, entry: &DirEntry) -> EntryKind {
        let path = entry.path();
        if entry.file_name() == DATA || path == self.version {
            return EntryKind::Hidden;
        }
        let link = fs::read_link(&path).unwrap_or_default();
        match link.strip_prefix(DATA) {
            Ok(inside) => EntryKind::At(self.version.join(inside)),
            Err(_) => EntryKind::Itself,
        }
    }
}

fn unreadable(path: &Path, error: io::Error) -> CommandError {
    let what = format!("{} cannot be read", path.display());
    CommandError::new(Exit::Usage, what, error.to_string(), "")
}

fn changed_error(path: &Path) -> CommandError {
    let what = format!("{} changed while it was read", path.display());
    CommandError::new(
        Exit::Failed,
        what,
        "",
        "publish again when the file is no longer being written",
    )
}

impl FileToPublish {
    /// Returns whether the object has the file's content, as a value or in parts.
    pub fn matches(&self, object: &Object) -> Result<bool, CommandError> {
        if let Some(file) = object.large_file() {
            return Ok(file.bytes == self.bytes && self.digest()?.file.hash == file.hash);
        }
        let value = match object.components.as_slice() {
            [_] => object.value(),
            _ => None,
        };
        let value = value.filter(|value| value.len() as u64 == self.bytes);
        match value {
            Some(value) => Ok(self.content()? == *value),
            None => Ok(false),
        }
    }

    /// Reads the entire file, which must fit into a value.
    pub fn content(&self) -> Result<Bytes, CommandError> {
        let file = File::open(&self.path).map_err(|error| unreadable(&self.path, error))?;
        let mut content = Vec::with_capacity(self.bytes as usize);
        let read = file
            .take(VALUE_BYTES_MAX as u64 + 1)
            .read_to_end(&mut content);
        read.map_err(|error| unreadable(&self.path, error))?;
        match content.len() as u64 == self.bytes {
            true => Ok(content.into()),
            false => Err(changed_error(&self.path)),
        }
    }

    /// Hashes the file and its parts in one pass.
    pub fn digest(&self) -> Result<Digest, CommandError> {
        let file = File::open(&self.path).map_err(|error| unreadable(&self.path, error))?;
        let with_hash = |hash| LargeFile::new(hash, self.bytes);
        let layout = with_hash(FileHash([0; 32])).ok_or_else(|| changed_error(&self.path))?;
        let state = |file: &File| {
            let metadata = file
                .metadata()
                .and_then(|it| Ok((it.len(), it.modified()?)));
            metadata.map_err(|error| unreadable(&self.path, error))
        };
        let before = state(&file)?;
        let (mut context, mut parts) = (Context::new(&SHA256), Vec::new());
        for number in 0..layout.parts() {
            let part = read_part(&file, &layout, number);
            let part = part.map_err(|error| unreadable(&self.path, error))?;
            context.update(&part);
            parts.push(xxh3_64(&part));
        }
        if before.0 != self.bytes || state(&file)? != before {
            // The file may still be being written.
            return Err(changed_error(&self.path));
        }
        let hash = FileHash::from_slice(context.finish().as_ref()).and_then(with_hash);
        Ok(Digest {
            file: hash.expect("SHA-256 has 32 bytes, and the length was right before"),
            parts,
        })
    }

    /// Reads a part. Fails if the part has changed since `digest` was computed.
    pub fn part(&self, digest: &Digest, number: u32) -> Result<Bytes, CommandError> {
        let file = File::open(&self.path).map_err(|error| unreadable(&self.path, error))?;
        let part = read_part(&file, &digest.file, number);
        let part = part.map_err(|error| unreadable(&self.path, error))?;
        match digest.parts.get(number as usize) == Some(&xxh3_64(&part)) {
            true => Ok(part.into()),
            false => Err(changed_error(&self.path)),
        }
    }
}

fn read_part(file: &File, layout: &LargeFile, number: u32) -> io::Result<Vec<u8>> {
    let mut part = vec![0; layout.part_length(number)];
    file.read_exact_at(&mut part, layout.part_at(number))?;
    Ok(part)
}

/// Hashes a key. The hash identifies the key's reference to a large file.
pub fn hash_of_key(key: &[u8]) -> FileHash {
    let hash = FileHash::from_slice(digest(&SHA256, key).as_ref());
    hash.expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::OpenOptions;
    use std::io::Write;
    use understudy_client::{Component, LogPosition, Value};

    fn object(name: &str, value: &str) -> Object {
        let component = Component {
            name: name.to_string().into(),
            value: Value::Data(value.to_string().into()),
            pair: LogPosition::ZERO,
        };
        Object {
            key: "k".into(),
            pair: LogPosition::ZERO,
            components: vec![component],
        }
    }

    #[test]
    fn a_file_is_the_same_as_a_value_and_in_parts() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(dir.path().join("sub/a"), "one").unwrap();
        let files = read(dir.path(), b"all/", &[]).unwrap();
        let found = &files[&b"all/sub/a"[..]];
        let file = found.digest().unwrap().file;
        assert!(found.matches(&object("", "one")).unwrap());
        assert!(
            !found.matches(&object("", "two")).unwrap()
                && !found.matches(&object("x", "one")).unwrap()
        );
        let name = understudy_proto::large_file::COMPONENT;
        assert!(found.matches(&object(name, &file.to_string())).unwrap());
        std::os::unix::fs::symlink(dir.path(), dir.path().join("loop")).unwrap();
        assert!(read(dir.path(), b"", &[]).is_err(), "a link to a directory");
    }

    #[test]
    fn a_mounted_config_map_is_published_as_its_files() {
        use std::os::unix::fs::symlink;
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("..2026_12_22.1/sub")).unwrap();
        fs::write(at("..2026_12_22.1/site.conf"), "one").unwrap();
        fs::write(at("..2026_12_22.1/sub/x"), "two").unwrap();
        symlink("..2026_12_22.1", at("..data")).unwrap();
        symlink("..data/site.conf", at("site.conf")).unwrap();
        symlink("..data/sub", at("sub")).unwrap();
        fs::write(at("beside"), "three").unwrap();
        let files = read(dir.path(), b"all/", &[]).unwrap();
        let keys: Vec<&[u8]> = files.keys().map(|key| &key[..]).collect();
        let expected: [&[u8]; 3] = [b"all/beside", b"all/site.conf", b"all/sub/x"];
        assert_eq!(keys, expected);
        assert_eq!(files[&b"all/sub/x"[..]].content().unwrap(), "two");
    }

    #[test]
    fn nothing_is_sent_of_a_file_that_changed_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("large");
        let mut content = vec![7; 3 * 1024 * 1024 + 5];
        fs::write(&path, &content).unwrap();
        let files = read(dir.path(), b"", &[]).unwrap();
        let found = &files[&b"large"[..]];
        let digest = found.digest().unwrap();
        assert_eq!(found.part(&digest, 3).unwrap(), content[3 * 1024 * 1024..]);
        content[0] = 8;
        fs::write(&path, &content).unwrap();
        assert!(found.part(&digest, 0).is_err() && found.part(&digest, 1).is_ok());
        assert!(found.content().is_err(), "it fits no value");
        let mut file = OpenOptions::new().append(true).open(&path).unwrap();
        file.write_all(b"more").unwrap();
        assert!(found.digest().is_err(), "the file is still being written");
    }

    #[test]
    fn oversized_files_and_reserved_keys_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let large = File::create(dir.path().join("large")).unwrap();
        large.set_len(LARGE_FILE_BYTES_MAX).unwrap();
        assert!(read(dir.path(), b"", &[]).is_ok());
        large.set_len(LARGE_FILE_BYTES_MAX + 1).unwrap();
        assert!(read(dir.path(), b"", &[]).is_err());
        fs::remove_file(dir.path().join("large")).unwrap();
        fs::write(dir.path().join("x"), "").unwrap();
        assert!(read(dir.path(), b".understudy/", &[]).is_err());
    }
}
