//! A stable merge sort of keys with values, in bounded memory.
//!
//! A full buffer becomes a sorted *run* in a temporary file. The file has no name, so no other user can open it, and it
//! disappears however the process ends. An entry is a rank (u8), two lengths (u32), the key and the value.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// The number of runs that are merged at once. Each takes a read buffer and a key.
const FAN_IN: usize = 512;
/// The memory of a buffered entry beside its key and value.
const ENTRY_BYTES: usize = 96;

/// A key, and a rank that orders the entries of that key.
type RankedKey = (Vec<u8>, u8);
type Entry = (RankedKey, Vec<u8>);

#[derive(Default)]
pub struct Sorter {
    buffer: Vec<Entry>,
    buffered_bytes: usize,
    runs: Vec<Run>,
}

impl Sorter {
    /// Never merges, because the logs would be trimmed during a long pause.
    pub fn push(&mut self, key: RankedKey, value: Vec<u8>) -> io::Result<()> {
        self.buffered_bytes += key.0.len() + value.len() + ENTRY_BYTES;
        self.buffer.push((key, value));
        match self.buffered_bytes >= BUFFER_BYTES {
            true => self.spill(),
            false => Ok(()),
        }
    }

    fn spill(&mut self) -> io::Result<()> {
        self.buffer.sort_by(|a, b| a.0.cmp(&b.0));
        self.buffered_bytes = 0;
        append_run(&mut self.runs, self.buffer.drain(..).map(Ok))
    }

    pub fn finish(mut self) -> io::Result<Merge> {
        self.spill()?;
        while self.runs.len() > FAN_IN {
            for group in std::mem::take(&mut self.runs).chunks(FAN_IN) {
                append_run(&mut self.runs, Merge::new(group)?)?;
            }
        }
        Merge::new(&self.runs)
    }
}

/// Writes a run into the file of the other runs.
fn append_run(
    runs: &mut Vec<Run>,
    entries: impl Iterator<Item = io::Result<Entry>>,
) -> io::Result<()> {
    let (file, start) = match runs.last() {
        Some(last) => (last.file.clone(), last.unread.end),
        None => (Arc::new(tempfile::tempfile()?), 0),
    };
    let mut out = BufWriter::new(file.clone());
    for entry in entries {
        let ((key, rank), value) = entry?;
        let lengths = (key.len() as u64) << 32 | value.len() as u64;
        for field in [&[rank][..], &lengths.to_be_bytes(), &key, &value] {
            out.write_all(field)?;
        }
    }
    out.flush()?;
    let unread = start..out.stream_position()?;
    runs.push(Run { file, unread });
    Ok(())
}

#[derive(Clone)]
struct Run {
    file: Arc<File>,
    unread: Range<u64>,
}

impl Read for Run {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.unread.end - self.unread.start).min(buffer.len() as u64);
        let buffer = &mut buffer[..length as usize];
        self.file.read_exact_at(buffer, self.unread.start)?;
        self.unread.start += length;
        Ok(buffer.len())
    }
}

/// Yields the entries of several runs in order.
pub struct Merge {
    runs: Vec<BufReader<Run>>,
    /// The next key of each run, the run's index, and the length of the value. Values may be large, and stay on disk.
    heads: BinaryHeap<Reverse<(RankedKey, usize, u32)>>,
}

impl Merge {
    fn new(runs: &[Run]) -> io::Result<Merge> {
        let mut merge = Merge {
            runs: runs.iter().cloned().map(BufReader::new).collect(),
            heads: BinaryHeap::new(),
        };
        (0..runs.len()).try_for_each(|index| merge.read_head(index))?;
        Ok(merge)
    }

    pub fn next_key(&self) -> Option<&[u8]> {
        self.heads.peek().map(|Reverse((key, ..))| &key.0[..])
    }

    fn read_head(&mut self, index: usize) -> io::Result<()> {
        let (run, mut header) = (&mut self.runs[index], [0; 9]);
        if !run.fill_buf()?.is_empty() {
            run.read_exact(&mut header)?;
            let [rank, lengths @ ..] = header;
            let lengths = u64::from_be_bytes(lengths);
            let mut key = vec![0; (lengths >> 32) as usize];
            run.read_exact(&mut key)?;
            self.heads
                .push(Reverse(((key, rank), index, lengths as u32)));
        }
        Ok(())
    }
}

impl Iterator for Merge {
    type Item = io::Result<Entry>;

    fn next(&mut self) -> Option<io::Result<Entry>> {
        let Reverse((key, index, length)) = self.heads.pop()?;
        let mut value = vec![0; length as usize];
        let read = self.runs[index].read_exact(&mut value);
        Some(
            read.and_then(|()| self.read_head(index))
                .map(|()| (key, value)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_buffer_goes_to_disk() {
        let mut sorter = Sorter::default();
        for _ in 0..9 {
            sorter
                .push((vec![1], 0), vec![0; BUFFER_BYTES / 4])
                .unwrap();
        }
        assert_eq!((sorter.runs.len(), sorter.buffer.len()), (2, 1));
    }

    #[test]
    fn the_order_is_stable_across_runs_and_passes() {
        for count in [0, 1, 20 * FAN_IN] {
            let entry = |it: usize| {
                (
                    ((it % 3).to_string().into(), it as u8 % 2),
                    it.to_string().into(),
                )
            };
            let mut entries: Vec<Entry> = (0..count).map(entry).collect();
            let mut sorter = Sorter::default();
            for run in entries.chunks(15) {
                sorter.spill().unwrap();
                for (key, value) in run.iter().cloned() {
                    sorter.push(key, value).unwrap();
                }
            }
            entries.sort_by(|a, b| a.0.cmp(&b.0));
            let merge = sorter.finish().unwrap();
            assert!(merge.runs.len() <= FAN_IN);
            assert!(merge.map(Result::unwrap).eq(entries));
        }
    }
}
