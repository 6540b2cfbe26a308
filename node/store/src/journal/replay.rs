//! The journal at a start: the frames after a mark, and whether they end where the writer did.

use super::frame::{BLOCK_BYTES, HEAD_BYTES, Head, Mark};
use super::{FILES, Journal, NOTE, Settings};
use crate::wal::{Reached, Unfit, is_for_want_of_room};
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Read at once when all blocks are looked at.
const READ_BYTES: usize = 256 * BLOCK_BYTES;

/// A journal that was found whole up to its last durable frame, and is being read.
#[derive(Debug)]
pub struct Replay {
    folder: PathBuf,
    files: [File; 2],
    /// The number of the frame with which each file begins.
    begins: [Option<u64>; 2],
    /// Of the frame that is read next, and of the one behind the last.
    next: Mark,
    end: Mark,
    bytes: u64,
}

/// Whether anything was ever written to a journal in that folder, and not given up since.
pub fn has_frames(folder: &Path) -> io::Result<bool> {
    for name in FILES {
        match fs::metadata(folder.join(name)) {
            Ok(found) if found.len() > 0 => return Ok(true),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}

impl Replay {
    /// Finds the frames from a mark on, and makes them durable. Where the journal is damaged nothing is changed.
    pub fn begin(folder: &Path, from: Mark) -> Result<Replay, Unfit> {
        let open = |name| match File::options()
            .read(true)
            .write(true)
            .open(folder.join(name))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Unfit::Damaged(format!("its file {name} is missing")))
            }
            opened => Ok(opened?),
        };
        let mut replay = Replay {
            folder: folder.to_path_buf(),
            files: [open(FILES[0])?, open(FILES[1])?],
            begins: [None; 2],
            next: from,
            end: from,
            bytes: 0,
        };
        for file in 0..2 {
            let first = replay.head(Mark {
                file,
                offset: 0,
                ..from
            })?;
            replay.begins[file] = first.map(|head| head.number);
        }
        let last = replay.find_end()?;
        let noted = Reached::noted(folder, NOTE)?.unwrap_or(0);
        replay.check_end(noted)?;
        if let Some(last) = last.filter(|last| last.number > noted) {
            replay.write_again(last)?;
        }
        replay.files.iter().try_for_each(File::sync_data)?;
        Ok(replay)
    }

    /// How many frames are left, and what all of them hold.
    pub fn size(&self) -> (u64, u64) {
        (self.end.number - self.next.number, self.bytes)
    }

    /// What the next frame holds, and the mark after it.
    pub fn next_frame(&mut self) -> Result<Option<(Vec<u8>, Mark)>, Unfit> {
        if self.next.number == self.end.number {
            return Ok(None);
        }
        let at = self.place(self.next);
        let changed = || Unfit::Damaged(format!("frame {} of its journal has changed", at.number));
        let (head, payload) = self.frame(at)?.ok_or_else(changed)?;
        self.next = at.after(&head);
        Ok(Some((payload, self.next)))
    }

    /// The journal, to be written after its last frame.
    pub fn finish(self, settings: Settings) -> io::Result<Journal> {
        Journal::at(&self.folder, self.end, settings)
    }

    /// Gives where the last frame begins.
    fn find_end(&mut self) -> io::Result<Option<Mark>> {
        let mut last = None;
        loop {
            self.end = self.place(self.end);
            let Some((head, payload)) = self.frame(self.end)? else {
                return Ok(last);
            };
            self.bytes += payload.len() as u64;
            last = Some(self.end);
            self.end = self.end.after(&head);
        }
    }

    /// `noted`: the frames up to this one were durable.
    fn check_end(&self, noted: u64) -> Result<(), Unfit> {
        let mut durable = noted;
        for file in &self.files {
            let mut reader = BufReader::with_capacity(READ_BYTES, file);
            let mut block = [0; BLOCK_BYTES];
            while is_whole(reader.read_exact(&mut block))? {
                if let Some(head) = Head::decode(&block, self.end.salt) {
                    durable = durable.max(head.number - 1);
                }
            }
        }
        if durable < self.end.number {
            return Ok(());
        }
        let Mark { number, offset, .. } = self.end;
        Err(Unfit::Damaged(format!(
            "its journal came as far as frame {durable}, and frame {number} cannot be read: {} at byte {offset}",
            FILES[self.end.file]
        )))
    }

    /// Where writes go through the page cache, pages whose sync failed count as written, though they are not.
    fn write_again(&self, at: Mark) -> io::Result<()> {
        let Some((head, payload)) = self.frame(at)? else {
            return Ok(());
        };
        let bytes = [&head.encode(at.salt)[..], &payload].concat();
        match self.files[at.file].write_all_at(&bytes, at.offset) {
            // Some file systems take new room for that. Then the sync alone has to do.
            Err(error) if is_for_want_of_room(&error) => Ok(()),
            written => written,
        }
    }

    /// Where the frame of that mark is, if there is one.
    fn place(&self, mark: Mark) -> Mark {
        let other = mark.in_other_file();
        match self.begins[other.file] == Some(mark.number) {
            true => other,
            false => mark,
        }
    }

    fn head(&self, at: Mark) -> io::Result<Option<Head>> {
        let mut bytes = [0; HEAD_BYTES];
        let read = self.files[at.file].read_exact_at(&mut bytes, at.offset);
        let head = is_whole(read)?.then(|| Head::decode(&bytes, at.salt));
        Ok(head.flatten())
    }

    /// `None`: the frame of that number does not stand there whole.
    fn frame(&self, at: Mark) -> io::Result<Option<(Head, Vec<u8>)>> {
        let Some(head) = self.head(at)?.filter(|head| head.number == at.number) else {
            return Ok(None);
        };
        let mut payload = vec![0; head.length as usize];
        let read = self.files[at.file].read_exact_at(&mut payload, at.offset + HEAD_BYTES as u64);
        Ok((is_whole(read)? && head.is_of(&payload)).then_some((head, payload)))
    }
}

/// False: the file ends before all was read.
fn is_whole(read: io::Result<()>) -> io::Result<bool> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}
