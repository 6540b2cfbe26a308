//! Stores a subscriber's random id in its cache directory. A copied directory gets a new id, so that two processes
//! never act as one subscriber.

use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};
use understudy_proto::{ClientId, SubscriberId};

/// Locks the directory for this process, and returns the lock file and the id. Closing the file releases the lock.
pub fn lock_and_load(dir: &Path) -> Result<(File, SubscriberId), String> {
    let path = dir.join("subscriber");
    let describe = |error: io::Error| format!("{}: {error}", path.display());
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).create(true).truncate(false);
    let mut file = options.mode(0o600).open(&path).map_err(describe)?;
    if let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
        return Err(match error.kind() {
            io::ErrorKind::WouldBlock => format!(
                "{}: another process uses this cache; give each process its own directory",
                dir.display()
            ),
            _ => describe(error.into()),
        });
    }
    let location = file_location(&file).map_err(describe)?;
    let mut text = String::new();
    // A file that is not valid UTF-8 is treated as having no id.
    let _ = file.read_to_string(&mut text);
    let matching = text
        .split_once(' ')
        .filter(|(_, stored)| stored.trim() == location);
    if let Some(id) = matching.and_then(|(id, _)| id.parse().ok()) {
        return Ok((file, id));
    }
    let id = generate();
    let line = format!("{id} {location}\n");
    let written = file
        .set_len(0)
        .and_then(|()| file.write_all_at(line.as_bytes(), 0));
    written.and_then(|()| file.sync_all()).map_err(describe)?;
    Ok((file, id))
}

/// Generates a new id.
pub fn generate() -> SubscriberId {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let unix_ms = since.map_or(0, |since| since.as_millis() as u64);
    SubscriberId(ClientId::from_parts(unix_ms, rand::random()).0)
}

/// Returns the machine id and inode of the file. These differ for any copy, except a clone of the whole disk including
/// the machine id.
fn file_location(file: &File) -> io::Result<String> {
    let machine = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let machine = match machine.trim() {
        "" => "-",
        machine => machine,
    };
    Ok(format!("{machine}/{}", file.metadata()?.ino()))
}
