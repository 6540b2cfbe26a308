//! The parts of a shard, out of the files of one backup or of several that go on from each other.

use crate::backup::{BadBackup, FilePlace, PartReader};
use bytes::Bytes;
use prost::Message;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use understudy_client::v1;

/// Up to the end of the last file, or to what is wrong with one.
pub struct FileParts {
    files: std::vec::IntoIter<FilePlace>,
    reader: Option<PartReader>,
    /// It is given when what comes after it was read. So the last one, with which a shard is whole, comes only out of files that are
    /// what was written.
    next: Option<v1::ShardPart>,
    told: SharedFindings,
}

/// What became known of files that somebody else reads.
#[derive(Clone, Default)]
pub struct SharedFindings(Arc<Mutex<Findings>>);

#[derive(Default)]
struct Findings {
    bad: Option<BadBackup>,
    epoch: u64,
}

impl SharedFindings {
    fn known(&self) -> MutexGuard<'_, Findings> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An error: something is wrong with a file.
    pub fn check(&self) -> Result<(), BadBackup> {
        self.known().bad.take().map_or(Ok(()), Err)
    }

    /// The highest one that the shard knows.
    pub fn epoch(&self) -> u64 {
        self.known().epoch
    }
}

impl FileParts {
    pub fn new(files: Vec<FilePlace>) -> FileParts {
        let mut parts = FileParts {
            files: files.into_iter(),
            reader: None,
            next: None,
            told: SharedFindings::default(),
        };
        parts.next = parts.read();
        parts
    }

    pub fn told(&self) -> SharedFindings {
        self.told.clone()
    }

    /// `None`: nothing comes any more.
    fn read(&mut self) -> Option<v1::ShardPart> {
        match self.try_read() {
            Ok(part) => part,
            Err(bad) => {
                self.told.known().bad = Some(bad);
                // What comes after it belongs to nothing.
                (self.files, self.reader) = (Vec::new().into_iter(), None);
                None
            }
        }
    }

    fn try_read(&mut self) -> Result<Option<v1::ShardPart>, BadBackup> {
        loop {
            if let Some(reader) = &mut self.reader {
                if let Some(bytes) = reader.next_part()? {
                    let part = v1::ShardPart::decode(Bytes::from(bytes));
                    return part.map(Some).map_err(|_| reader.unreadable());
                }
                self.reader = None;
            }
            match self.files.next() {
                Some(file) => self.reader = Some(file.read()?),
                None => return Ok(None),
            }
        }
    }
}

impl Iterator for FileParts {
    type Item = v1::ShardPart;

    fn next(&mut self) -> Option<v1::ShardPart> {
        loop {
            let part = self.next.take()?;
            self.next = self.read();
            if self.told.known().bad.is_some() {
                return None;
            }
            if let Some(head) = &part.head {
                let last = head.position.map_or(0, |position| position.epoch);
                let mut known = self.told.known();
                known.epoch = known.epoch.max(head.promise).max(last);
            }
            // One that is not the last is the end of a file and not of the shard.
            if !part.end || self.next.is_none() {
                return Some(part);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{BackupFolder, Manifest, NewBackup};

    #[test]
    fn the_last_part_comes_only_out_of_files_that_are_what_was_written() {
        let root = tempfile::tempdir().unwrap();
        let mut backup = NewBackup::begin(&root.path().join("b")).unwrap();
        for (name, epoch) in [("shard-1", 3), ("records-1", 7)] {
            let mut file = backup.write(name).unwrap();
            let head = v1::ShardHead {
                promise: epoch,
                ..v1::ShardHead::default()
            };
            for (head, end) in [(Some(head), false), (None, true)] {
                let part = v1::ShardPart {
                    shard: 1,
                    head,
                    end,
                    ..v1::ShardPart::default()
                };
                file.add(&part.encode_to_vec()).unwrap();
            }
            backup.keep(file.finish().unwrap());
        }
        backup.finish(Manifest::default()).unwrap();
        let folder = BackupFolder::open(&root.path().join("b")).unwrap();
        let mut files = folder.manifest.files.clone();
        let read = |files: &[_]| {
            let parts = FileParts::new(files.iter().map(|file| folder.place(file)).collect());
            let told = parts.told();
            let ends: Vec<bool> = parts.map(|part| part.end).collect();
            (ends, told.epoch(), told.check().is_ok())
        };
        assert_eq!(read(&files[..1]), (vec![false, true], 3, true));
        assert_eq!(read(&files), (vec![false, false, true], 7, true));
        files[1].sha256 = "of another one".to_string();
        assert_eq!(read(&files), (vec![false, false], 7, false));
    }
}
