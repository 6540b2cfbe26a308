//! The note of how far a store is known to be durable, beside its write-ahead log.
//!
//! ```text
//! REACHED   page 0: written after each sync, without one of its own: right after any end of the process
//!           pages 1 and 2, in turns: written and synced by a thread of its own once a second: right after a power cut
//! ```
//!
//! Each holds a sequence number and its checksum. Every one that reads was true when it was written, so the highest counts;
//! none is ever ahead of the disk. Writers never wait for it.

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// In the store's folder, so that it is created, moved and discarded with it.
pub(super) const NAME: &str = "REACHED";
/// Far enough apart that a disk never writes two of them together.
const PAGE: u64 = 4096;
/// How often it is synced. A power cut that takes durable writes with it can go unnoticed for the last of them at most so long.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The open note.
#[derive(Debug)]
pub struct Reached {
    /// Locked, so that nobody takes an open store for one that was left by a power cut.
    file: File,
    latest: Arc<AtomicU64>,
    /// Ends the thread when it is dropped.
    _until: Sender<()>,
}

/// Opens the note of a closed store, and makes an empty one where there is none.
pub(super) fn lock(folder: &Path, name: &str) -> io::Result<File> {
    fs::create_dir_all(folder)?;
    let mut options = File::options();
    options.create(true).read(true).write(true).truncate(false);
    let file = options.open(folder.join(name))?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
        Errno::WOULDBLOCK => io::Error::other("it is open already"),
        error => error.into(),
    })?;
    Ok(file)
}

/// What the note says; `None` when it says nothing that reads: then it proves nothing.
pub(super) fn read(file: &File) -> io::Result<Option<u64>> {
    let mut highest = None;
    for page in 0..3 {
        highest = highest.max(read_page(file, page)?);
    }
    Ok(highest)
}

impl Reached {
    /// What the note of that name says; `None`: nothing that reads.
    pub(crate) fn noted(folder: &Path, name: &str) -> io::Result<Option<u64>> {
        read(&lock(folder, name)?)
    }

    /// Begins the note of that name, of something that is durable up to here.
    pub(crate) fn open(folder: &Path, name: &str, sequence: u64) -> io::Result<Reached> {
        Reached::begin(folder, name, lock(folder, name)?, sequence)
    }

    /// Begins the note of a store that is durable up to here. Where the disk has no room for it, it says less.
    pub(super) fn begin(
        folder: &Path,
        name: &str,
        file: File,
        sequence: u64,
    ) -> io::Result<Reached> {
        let mut options = File::options();
        options.write(true).custom_flags(libc::O_DSYNC);
        let synced = options.open(folder.join(name))?;
        for page in [1, 2] {
            let _ = synced.write_all_at(&encode(sequence), page * PAGE);
        }
        let _ = file.write_all_at(&encode(sequence), 0);
        File::open(folder)?.sync_all()?;
        let latest = Arc::new(AtomicU64::new(sequence));
        let (until, ended) = channel();
        let of_thread = latest.clone();
        std::thread::Builder::new()
            .name("reached".into())
            .spawn(move || keep_synced(&synced, sequence, &of_thread, &ended))?;
        Ok(Reached {
            file,
            latest,
            _until: until,
        })
    }

    /// Notes that everything up to here is durable. A note that fails is an older note.
    pub fn write(&self, sequence: u64) {
        self.latest.store(sequence, Relaxed);
        let _ = self.file.write_all_at(&encode(sequence), 0);
    }
}

/// Two pages in turns: a power cut in the middle of one leaves the other. `written`: what both say.
fn keep_synced(file: &File, mut written: u64, latest: &AtomicU64, ended: &Receiver<()>) {
    let mut page = 1;
    loop {
        let last = ended.recv_timeout(SYNC_INTERVAL) != Err(RecvTimeoutError::Timeout);
        let sequence = latest.load(Relaxed);
        if sequence != written && file.write_all_at(&encode(sequence), page * PAGE).is_ok() {
            written = sequence;
            page = 3 - page;
        }
        if last {
            return;
        }
    }
}

fn read_page(file: &File, page: u64) -> io::Result<Option<u64>> {
    let mut bytes = [0; 12];
    match file.read_exact_at(&mut bytes, page * PAGE) {
        Ok(()) => Ok(decode(bytes)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

fn encode(sequence: u64) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&sequence.to_be_bytes());
    let crc = crc32c::crc32c(&bytes[..8]);
    bytes[8..].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn decode(bytes: [u8; 12]) -> Option<u64> {
    let sequence = u64::from_be_bytes(bytes[..8].try_into().expect("eight bytes"));
    (encode(sequence) == bytes).then_some(sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begun(folder: &Path, sequence: u64) -> Reached {
        Reached::open(folder, NAME, sequence).unwrap()
    }

    #[test]
    fn the_highest_page_that_reads_counts() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(NAME);
        let said = || read(&File::open(&path).unwrap()).unwrap();
        let reached = begun(folder.path(), 70);
        assert_eq!(said(), Some(70));
        reached.write(77);
        assert_eq!(said(), Some(77));
        let mut bytes = fs::read(&path).unwrap();
        bytes[3] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert_eq!(said(), Some(70), "the last one that was synced");
        // As the first release left it.
        fs::write(&path, encode(78)).unwrap();
        assert_eq!(said(), Some(78));
        fs::write(&path, [1; 12]).unwrap();
        assert_eq!(said(), None);
    }

    #[test]
    fn the_note_is_synced_by_itself() {
        let folder = tempfile::tempdir().unwrap();
        let reached = begun(folder.path(), 1);
        assert!(lock(folder.path(), NAME).is_err(), "one process, one store");
        reached.write(5);
        drop(reached);
        let file = lock(folder.path(), NAME).unwrap();
        while !(1..3).any(|page| read_page(&file, page).unwrap() == Some(5)) {
            std::thread::yield_now();
        }
    }
}
