//! Reads the parts of one shard from the files of a backup chain.

use crate::backup::{BadBackup, FileRef, PartReader};
use bytes::Bytes;
use prost::Message;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use understudy_client::v1;

/// Iterates over the parts, up to the end of the last file or the first error.
pub struct FileParts {
    files: std::vec::IntoIter<FileRef>,
    reader: Option<PartReader>,
    /// A part is yielded only after the following one was read. So the last part, which completes the shard, is yielded
    /// only if all files matched their checksums.
    next: Option<v1::ShardPart>,
    findings: SharedFindings,
}

/// The results of reading the files, shared with the caller while a stream owns the iterator.
#[derive(Clone, Default)]
pub struct SharedFindings(Arc<Mutex<Findings>>);

#[derive(Default)]
struct Findings {
    error: Option<BadBackup>,
    epoch: u64,
}

impl SharedFindings {
    fn lock(&self) -> MutexGuard<'_, Findings> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if a file was corrupt or unreadable.
    pub fn check(&self) -> Result<(), BadBackup> {
        self.lock().error.take().map_or(Ok(()), Err)
    }

    /// Returns the shard's highest known epoch.
    pub fn epoch(&self) -> u64 {
        self.lock().epoch
    }
}

impl FileParts {
    pub fn new(files: Vec<FileRef>) -> FileParts {
        let mut parts = FileParts {
            files: files.into_iter(),
            reader: None,
            next: None,
            findings: SharedFindings::default(),
        };
        parts.next = parts.read();
        parts
    }

    pub fn findings(&self) -> SharedFindings {
        self.findings.clone()
    }

    /// Returns the next part, or `None` at the end or after an error.
    fn read(&mut self) -> Option<v1::ShardPart> {
        match self.try_read() {
            Ok(part) => part,
            Err(error) => {
                self.findings.lock().error = Some(error);
                // The parts after an error are useless.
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
            if self.findings.lock().error.is_some() {
                return None;
            }
            if let Some(head) = &part.head {
                let last = head.position.map_or(0, |position| position.epoch);
                let mut findings = self.findings.lock();
                findings.epoch = findings.epoch.max(head.promise).max(last);
            }
            // Skip the end markers of all files but the last, because they do not end the shard.
            if !part.end || self.next.is_none() {
                return Some(part);
            }
        }
    }
}

/// The size up to which the records of consecutive incremental reads are joined.
const JOINED_BYTES: usize = 1024 * 1024;

/// Joins small incremental reads. A node syncs each part, and a chain may have thousands of backups.
pub fn join_increments(
    parts: impl Iterator<Item = v1::ShardPart>,
) -> impl Iterator<Item = v1::ShardPart> {
    let (mut parts, mut records) = (parts.peekable(), None);
    std::iter::from_fn(move || {
        let mut first = records.take().or_else(|| parts.next())?;
        let Some(head) = first.head.as_mut().filter(|head| head.continues) else {
            return Some(first);
        };
        let (mut joined, mut bytes) = (Vec::new(), 0);
        while let Some(part) = parts.next_if(|it| {
            let is_next = it
                .head
                .as_ref()
                .is_some_and(|next| next.continues && next.base == head.position);
            is_next || (!it.records.is_empty() && bytes + it.encoded_len() <= JOINED_BYTES)
        }) {
            bytes += part.records.iter().map(Bytes::len).sum::<usize>();
            joined.extend(part.records);
            if let Some(next) = part.head {
                *head = v1::ShardHead {
                    base: head.base,
                    checksum: head.checksum,
                    promise: head.promise.max(next.promise),
                    feature_level: head.feature_level.max(next.feature_level),
                    ..next
                };
            }
        }
        records = (!joined.is_empty()).then(|| v1::ShardPart {
            shard: first.shard,
            records: joined,
            ..v1::ShardPart::default()
        });
        Some(first)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{BackupDir, Manifest, NewBackup};

    #[test]
    fn small_increments_are_joined_under_one_head() {
        let at = |version| Some(v1::Pair { epoch: 1, version });
        let head = |base, end| v1::ShardPart {
            head: Some(v1::ShardHead {
                base: at(base),
                checksum: base,
                position: at(end),
                continues: true,
                ..v1::ShardHead::default()
            }),
            ..v1::ShardPart::default()
        };
        let records = |sizes: &[usize]| v1::ShardPart {
            records: sizes.iter().map(|size| vec![0; *size].into()).collect(),
            ..v1::ShardPart::default()
        };
        let large = || records(&[JOINED_BYTES]);
        let parts = [
            head(0, 1),
            records(&[1]),
            head(1, 1),
            head(1, 3),
            records(&[2]),
            large(),
        ];
        let parts = parts
            .into_iter()
            .chain([head(3, 4), records(&[3]), head(7, 7)]);
        let expected = [
            head(0, 3),
            records(&[1, 2]),
            large(),
            head(3, 4),
            records(&[3]),
            head(7, 7),
        ];
        assert!(join_increments(parts).eq(expected));
    }

    #[test]
    fn the_last_part_is_yielded_only_if_all_files_are_intact() {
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
            backup.add_file(file.finish().unwrap());
        }
        backup.finish(Manifest::default()).unwrap();
        let dir = BackupDir::open(&root.path().join("b")).unwrap();
        let mut files = dir.manifest.files.clone();
        let read = |files: &[_]| {
            let parts = FileParts::new(files.iter().map(|file| dir.file_ref(file)).collect());
            let findings = parts.findings();
            let ends: Vec<bool> = parts.map(|part| part.end).collect();
            (ends, findings.epoch(), findings.check().is_ok())
        };
        assert_eq!(read(&files[..1]), (vec![false, true], 3, true));
        assert_eq!(read(&files), (vec![false, false, true], 7, true));
        files[1].sha256 = "of another one".to_string();
        assert_eq!(read(&files), (vec![false, false], 7, false));
    }
}
