//! Journal replay at startup: reads the frames after a checkpoint, and verifies that no durable frame is missing.

use super::frame::{BLOCK_BYTES, Checkpoint, HEADER_BYTES, Header};
use super::{FILES, Journal, REACHED_FILE, Settings};
use crate::wal::{Reached, RecoveryError, is_out_of_space};
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The buffer size for scanning all blocks.
const READ_BYTES: usize = 256 * BLOCK_BYTES;

/// A reader over a journal that was verified to be intact up to its last durable frame.
#[derive(Debug)]
pub struct Replay {
    dir: PathBuf,
    files: [File; 2],
    /// The number of the first frame in each file.
    first_frames: [Option<u64>; 2],
    /// The position of the next frame to read. `end` is the position after the last frame.
    next: Checkpoint,
    end: Checkpoint,
    bytes: u64,
}

/// Whether the directory has a non-empty journal file.
pub fn has_frames(dir: &Path) -> io::Result<bool> {
    for name in FILES {
        match fs::metadata(dir.join(name)) {
            Ok(metadata) if metadata.len() > 0 => return Ok(true),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}

impl Replay {
    /// Finds the frames from the checkpoint on, and makes them durable. Changes nothing if the journal is damaged.
    pub fn begin(dir: &Path, from: Checkpoint) -> Result<Replay, RecoveryError> {
        let (replay, last) = Replay::readable(dir, from)?;
        let reached = Reached::read_note(dir, REACHED_FILE)?.unwrap_or(0);
        replay.check_end(reached)?;
        if let Some(last) = last.filter(|last| last.number > reached) {
            replay.rewrite(last)?;
        }
        replay.files.iter().try_for_each(File::sync_data)?;
        Ok(replay)
    }

    /// Finds the frames from the checkpoint up to the first unreadable one, and also returns the start of the last of them.
    pub fn readable(
        dir: &Path,
        from: Checkpoint,
    ) -> Result<(Replay, Option<Checkpoint>), RecoveryError> {
        let open = |name| match File::options().read(true).write(true).open(dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(RecoveryError::Damaged(
                format!("its file {name} is missing"),
            )),
            opened => Ok(opened?),
        };
        let mut replay = Replay {
            dir: dir.to_path_buf(),
            files: [open(FILES[0])?, open(FILES[1])?],
            first_frames: [None; 2],
            next: from,
            end: from,
            bytes: 0,
        };
        for file in 0..2 {
            let first = replay.header(Checkpoint {
                file,
                offset: 0,
                ..from
            })?;
            replay.first_frames[file] = first.map(|head| head.number);
        }
        let last = replay.find_end()?;
        Ok((replay, last))
    }

    /// Returns the number of remaining frames, and the payload bytes of all frames.
    pub fn size(&self) -> (u64, u64) {
        (self.end.number - self.next.number, self.bytes)
    }

    /// Returns the next frame's payload, and the checkpoint after it.
    pub fn next_frame(&mut self) -> Result<Option<(Vec<u8>, Checkpoint)>, RecoveryError> {
        if self.next.number == self.end.number {
            return Ok(None);
        }
        let at = self.locate(self.next);
        let changed =
            || RecoveryError::Damaged(format!("frame {} of its journal has changed", at.number));
        let (head, payload) = self.frame(at)?.ok_or_else(changed)?;
        self.next = at.after(&head);
        Ok(Some((payload, self.next)))
    }

    /// Opens the journal for writing after its last frame.
    pub fn finish(self, settings: Settings) -> io::Result<Journal> {
        Journal::open_at(&self.dir, self.end, settings)
    }

    /// Advances `end` past the last readable frame, and returns that frame's position.
    fn find_end(&mut self) -> io::Result<Option<Checkpoint>> {
        let mut last = None;
        loop {
            self.end = self.locate(self.end);
            let Some((head, payload)) = self.frame(self.end)? else {
                return Ok(last);
            };
            self.bytes += payload.len() as u64;
            last = Some(self.end);
            self.end = self.end.after(&head);
        }
    }

    /// Fails if a durable frame lies at or after `end`. The frames up to `reached` are known to be durable.
    fn check_end(&self, reached: u64) -> Result<(), RecoveryError> {
        let mut durable = reached;
        for file in &self.files {
            let mut reader = BufReader::with_capacity(READ_BYTES, file);
            let mut block = [0; BLOCK_BYTES];
            while is_complete(reader.read_exact(&mut block))? {
                if let Some(head) = Header::decode(&block, self.end.salt) {
                    durable = durable.max(head.number - 1);
                }
            }
        }
        if durable < self.end.number {
            return Ok(());
        }
        let Checkpoint { number, offset, .. } = self.end;
        Err(RecoveryError::Damaged(format!(
            "its journal was durable up to frame {durable}, but frame {number} cannot be read: {} at byte {offset}",
            FILES[self.end.file]
        )))
    }

    /// Rewrites a frame, because with buffered writes the pages of a failed sync are marked clean although they are not
    /// on disk.
    fn rewrite(&self, at: Checkpoint) -> io::Result<()> {
        let Some((head, payload)) = self.frame(at)? else {
            return Ok(());
        };
        let bytes = [&head.encode(at.salt)[..], &payload].concat();
        match self.files[at.file].write_all_at(&bytes, at.offset) {
            // Some file systems need new space for an overwrite. The sync alone must then suffice.
            Err(error) if is_out_of_space(&error) => Ok(()),
            written => written,
        }
    }

    /// Returns the position of the checkpoint's frame, which may be at the start of the other file.
    fn locate(&self, at: Checkpoint) -> Checkpoint {
        let other = at.in_other_file();
        match self.first_frames[other.file] == Some(at.number) {
            true => other,
            false => at,
        }
    }

    fn header(&self, at: Checkpoint) -> io::Result<Option<Header>> {
        let mut bytes = [0; HEADER_BYTES];
        let read = self.files[at.file].read_exact_at(&mut bytes, at.offset);
        let head = is_complete(read)?.then(|| Header::decode(&bytes, at.salt));
        Ok(head.flatten())
    }

    /// Reads a frame. Returns `None` if no intact frame with the expected number is at this position.
    fn frame(&self, at: Checkpoint) -> io::Result<Option<(Header, Vec<u8>)>> {
        let Some(head) = self.header(at)?.filter(|head| head.number == at.number) else {
            return Ok(None);
        };
        let mut payload = vec![0; head.length as usize];
        let read = self.files[at.file].read_exact_at(&mut payload, at.offset + HEADER_BYTES as u64);
        Ok((is_complete(read)? && head.matches(&payload)).then_some((head, payload)))
    }
}

/// Maps an unexpected end of file to `false`.
fn is_complete(read: io::Result<()>) -> io::Result<bool> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}
