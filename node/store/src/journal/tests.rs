//! The journal against a list of what was written: after power cuts at any moment, and with damaged blocks.

use super::*;
use crate::wal::Unfit;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs;
use tempfile::TempDir;

const SETTINGS: Settings = Settings {
    file_bytes: 8 * BLOCK_BYTES as u64,
    block_bytes: None,
};

/// The files as a disk has them.
#[derive(Clone)]
struct Image([Vec<u8>; 3]);

const NAMES: [&str; 3] = [FILES[0], FILES[1], NOTE];

impl Image {
    fn of(folder: &Path) -> Image {
        Image(NAMES.map(|name| fs::read(folder.join(name)).unwrap()))
    }

    fn without_note(mut self) -> Image {
        self.0[2].clear();
        self
    }

    /// What a power cut leaves of a write: any of its sectors, and either length.
    fn torn(mut self, after: &Image, dice: &mut ChaCha8Rng) -> Image {
        let kept = [0.0, 0.5, 0.95, 1.0][dice.random_range(0..4)];
        for (file, after) in self.0.iter_mut().zip(&after.0).take(2) {
            if dice.random() {
                file.resize(after.len(), 0);
            }
            for (old, new) in file.chunks_mut(512).zip(after.chunks(512)) {
                if dice.random_bool(kept) {
                    old.copy_from_slice(new);
                }
            }
        }
        self
    }

    fn start(&self, flushed: Mark) -> Result<Written, Unfit> {
        self.start_with(flushed, SETTINGS)
    }

    fn start_with(&self, flushed: Mark, settings: Settings) -> Result<Written, Unfit> {
        let folder = tempfile::tempdir().unwrap();
        for (name, bytes) in NAMES.iter().zip(&self.0) {
            fs::write(folder.path().join(name), bytes).unwrap();
        }
        let mut replay = Replay::begin(folder.path(), flushed)?;
        let (mut frames, mut taken) = (Vec::new(), flushed);
        while let Some((payload, mark)) = replay.next_frame()? {
            frames.push(payload);
            taken = mark;
        }
        Ok(Written {
            journal: replay.finish(settings)?,
            folder,
            flushed,
            taken,
            frames,
        })
    }
}

/// A journal, and what its store knows.
struct Written {
    journal: Journal,
    folder: TempDir,
    flushed: Mark,
    /// The mark in the store's memory.
    taken: Mark,
    /// After the flushed mark.
    frames: Vec<Vec<u8>>,
}

impl Written {
    fn new() -> Written {
        Written::with(SETTINGS)
    }

    fn with(settings: Settings) -> Written {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::create(folder.path(), settings).unwrap();
        Written {
            flushed: journal.mark(),
            taken: journal.mark(),
            journal,
            folder,
            frames: Vec::new(),
        }
    }

    fn image(&self) -> Image {
        Image::of(self.folder.path())
    }

    fn turn_if_full(&mut self) -> bool {
        self.journal.is_full() && self.journal.turn(self.flushed).unwrap()
    }

    fn add(&mut self, payload: Vec<u8>) {
        self.turn_if_full();
        self.taken = self.journal.write(&payload).unwrap();
        self.frames.push(payload);
    }

    fn flush(&mut self) {
        self.flushed = self.taken;
        self.frames.clear();
    }
}

fn payload(dice: &mut ChaCha8Rng) -> Vec<u8> {
    let most = [50, BLOCK_BYTES, 5 * BLOCK_BYTES][dice.random_range(0..3)];
    let mut bytes = vec![0; dice.random_range(1..=most)];
    dice.fill(&mut bytes[..]);
    bytes
}

#[test]
fn a_power_cut_at_any_moment_takes_no_frame_but_the_one_being_written() {
    let (mut turns, mut cuts) = (0, [0; 2]);
    for seed in 0..8 {
        let dice = &mut ChaCha8Rng::seed_from_u64(seed);
        let settings = Settings {
            block_bytes: [None, Some(512), Some(16 << 10), Some(64 << 10)][seed as usize % 4],
            ..SETTINGS
        };
        let mut written = Written::with(settings);
        for _ in 0..120 {
            turns += u32::from(written.turn_if_full());
            match dice.random_range(0..20) {
                0..=3 => written.flush(),
                4 => written.journal.shrink(written.flushed).unwrap(),
                5 => written.journal.probe().unwrap(),
                6 => {
                    // It lands, and its sync fails.
                    written.journal.try_frame(&payload(dice)).unwrap();
                    written.add(payload(dice));
                }
                7..=9 => {
                    let (before, last) = (written.image(), payload(dice));
                    written.journal.write(&last).unwrap();
                    let left = before.torn(&written.image(), dice);
                    let started = left.start_with(written.flushed, settings).unwrap();
                    let has_last = started.frames.len() > written.frames.len();
                    written.frames.extend(has_last.then_some(last));
                    assert!(started.frames == written.frames, "seed {seed}");
                    cuts[usize::from(has_last)] += 1;
                    written = started;
                }
                _ => written.add(payload(dice)),
            }
        }
    }
    assert!(
        turns > 30 && cuts.iter().all(|it| *it > 20),
        "{turns} {cuts:?}"
    );
}

/// Frames in both files, over those of earlier turns.
fn after_some_turns() -> Written {
    let mut written = Written::new();
    for number in 0..29_u8 {
        written.add(vec![number; 3_000 + 3_000 * usize::from(number % 2)]);
        if number % 4 == 0 && number < 22 {
            written.flush();
        }
    }
    assert_ne!(written.flushed.file, written.taken.file);
    written
}

#[test]
fn a_damaged_block_never_makes_the_journal_shorter_in_silence() {
    let written = after_some_turns();
    let whole = written.image();
    let mut refused = 0;
    for file in 0..2 {
        // The rest are zeros that were never needed.
        for block in 0..12 {
            for at in [3, 9, 100].map(|at| block * BLOCK_BYTES + at) {
                let mut image = whole.clone();
                image.0[file][at] ^= 0x10;
                match image.start(written.flushed) {
                    Err(Unfit::Damaged(_)) => refused += 1,
                    other => assert!(other.unwrap().frames == written.frames, "{file} {at}"),
                }
            }
        }
    }
    let blocks = written
        .frames
        .iter()
        .map(|it| it.len().div_ceil(BLOCK_BYTES));
    assert_eq!(refused, 3 * blocks.sum::<usize>());
}

#[test]
fn without_the_note_a_later_frame_shows_that_one_was_durable() {
    let written = after_some_turns();
    let mut image = written.image().without_note();
    image.0[written.flushed.file][written.flushed.offset as usize + 100] ^= 1;
    assert!(matches!(
        image.start(written.flushed),
        Err(Unfit::Damaged(_))
    ));
}

#[test]
fn a_file_that_is_short_or_gone_is_damage() {
    let written = after_some_turns();
    for file in 0..2 {
        let mut image = written.image();
        image.0[file].clear();
        assert!(matches!(
            image.start(written.flushed),
            Err(Unfit::Damaged(_))
        ));
    }
    let Written {
        journal,
        folder,
        flushed,
        ..
    } = written;
    drop(journal);
    fs::remove_file(folder.path().join(FILES[1])).unwrap();
    assert!(matches!(
        Replay::begin(folder.path(), flushed),
        Err(Unfit::Damaged(_))
    ));
}

/// Somebody stores the files of another journal as a value.
#[test]
fn what_a_frame_holds_passes_for_no_frame() {
    let other = after_some_turns().image().0[0].clone();
    let mut written = Written::new();
    written.add([&[0; BLOCK_BYTES - frame::HEAD_BYTES][..], &other].concat());
    let started = written.image().start(written.flushed).unwrap();
    assert!(started.frames == written.frames);
}

#[test]
fn a_frame_may_be_larger_than_a_file_and_than_one_write() {
    let mut written = Written::new();
    for length in [(1 << 20) - frame::HEAD_BYTES, 3 << 20, 1] {
        written.add((0..length).map(|at| (at % 251) as u8).collect());
    }
    let started = written.image().start(written.flushed).unwrap();
    assert!(started.frames == written.frames);
}

#[test]
fn probes_take_no_room_and_flushed_frames_give_theirs_back() {
    let mut written = Written::new();
    let bytes = |written: &Written| written.image().0[..2].concat().len();
    (0..100).for_each(|_| written.journal.probe().unwrap());
    assert!(bytes(&written) < 100_000);
    written.add(vec![1; 2 << 20]);
    for _ in 0..2 {
        written.flush();
        written.journal.shrink(written.flushed).unwrap();
        written.add(vec![2]);
    }
    assert!(bytes(&written) < 100_000);
}

#[test]
fn a_mark_reads_back_and_nothing_else_is_one() {
    let mark = after_some_turns().taken;
    assert_eq!(Mark::decode(&mark.encode()), Some(mark));
    for bytes in [&[][..], &[0; 25], &[0xff; 25], &mark.encode()[1..]] {
        assert_eq!(Mark::decode(bytes), None);
    }
}

#[test]
fn no_journal_is_created_where_the_probe_cannot_be_written() {
    let folder = tempfile::tempdir().unwrap();
    let probe = folder.path().join(PROBE);
    fs::create_dir(&probe).unwrap();
    assert!(Journal::create(folder.path(), SETTINGS).is_err());
    assert!(!folder.path().join(FILES[0]).exists());

    fs::remove_dir(&probe).unwrap();
    Journal::create(folder.path(), SETTINGS).unwrap();
    assert!(!has_frames(folder.path()).unwrap() && !probe.exists());
}
