//! Tests the journal against a list of the written frames, with power cuts at any moment and with corrupt blocks.

use super::*;
use crate::wal::RecoveryError;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs;
use tempfile::TempDir;

const SETTINGS: Settings = Settings {
    file_bytes: 8 * BLOCK_BYTES as u64,
    block_bytes: None,
};

/// The on-disk contents of the journal's files.
#[derive(Clone)]
struct Image([Vec<u8>; 3]);

const NAMES: [&str; 3] = [FILES[0], FILES[1], REACHED_FILE];

impl Image {
    fn of(dir: &Path) -> Image {
        Image(NAMES.map(|name| fs::read(dir.join(name)).unwrap()))
    }

    fn without_reached(mut self) -> Image {
        self.0[2].clear();
        self
    }

    /// Simulates a power cut during a write: any subset of the sectors survives, with the old or the new file length.
    fn torn(mut self, after: &Image, rng: &mut ChaCha8Rng) -> Image {
        let kept = [0.0, 0.5, 0.95, 1.0][rng.random_range(0..4)];
        for (file, after) in self.0.iter_mut().zip(&after.0).take(2) {
            if rng.random() {
                file.resize(after.len(), 0);
            }
            for (old, new) in file.chunks_mut(512).zip(after.chunks(512)) {
                if rng.random_bool(kept) {
                    old.copy_from_slice(new);
                }
            }
        }
        self
    }

    fn start(&self, flushed: Checkpoint) -> Result<Fixture, RecoveryError> {
        self.start_with(flushed, SETTINGS)
    }

    fn start_with(
        &self,
        flushed: Checkpoint,
        settings: Settings,
    ) -> Result<Fixture, RecoveryError> {
        let dir = tempfile::tempdir().unwrap();
        for (name, bytes) in NAMES.iter().zip(&self.0) {
            fs::write(dir.path().join(name), bytes).unwrap();
        }
        let mut replay = Replay::begin(dir.path(), flushed)?;
        let (mut frames, mut applied) = (Vec::new(), flushed);
        while let Some((payload, mark)) = replay.next_frame()? {
            frames.push(payload);
            applied = mark;
        }
        Ok(Fixture {
            journal: replay.finish(settings)?,
            dir,
            flushed,
            applied,
            frames,
        })
    }
}

/// A journal, with the state that its store would keep.
struct Fixture {
    journal: Journal,
    dir: TempDir,
    flushed: Checkpoint,
    /// The checkpoint in the store's memory.
    applied: Checkpoint,
    /// The payloads after the flushed checkpoint.
    frames: Vec<Vec<u8>>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with(SETTINGS)
    }

    fn with(settings: Settings) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::create(dir.path(), settings).unwrap();
        Fixture {
            flushed: journal.checkpoint(),
            applied: journal.checkpoint(),
            journal,
            dir,
            frames: Vec::new(),
        }
    }

    fn image(&self) -> Image {
        Image::of(self.dir.path())
    }

    fn rotate_if_full(&mut self) -> bool {
        self.journal.is_full() && self.journal.rotate(self.flushed).unwrap()
    }

    fn add(&mut self, payload: Vec<u8>) {
        self.rotate_if_full();
        self.applied = self.journal.write(&payload).unwrap();
        self.frames.push(payload);
    }

    fn flush(&mut self) {
        self.flushed = self.applied;
        self.frames.clear();
    }
}

fn is_damaged<T>(result: Result<T, RecoveryError>) -> bool {
    matches!(result, Err(RecoveryError::Damaged(_)))
}

fn payload(rng: &mut ChaCha8Rng) -> Vec<u8> {
    let most = [50, BLOCK_BYTES, 5 * BLOCK_BYTES][rng.random_range(0..3)];
    let mut bytes = vec![0; rng.random_range(1..=most)];
    rng.fill(&mut bytes[..]);
    bytes
}

#[test]
fn a_power_cut_loses_at_most_the_frame_being_written() {
    let (mut rotations, mut cuts) = (0, [0; 2]);
    for seed in 0..8 {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let settings = Settings {
            block_bytes: [None, Some(512), Some(16 << 10), Some(64 << 10)][seed as usize % 4],
            ..SETTINGS
        };
        let mut written = Fixture::with(settings);
        for _ in 0..120 {
            rotations += u32::from(written.rotate_if_full());
            match rng.random_range(0..20) {
                0..=3 => written.flush(),
                4 => written.journal.shrink(written.flushed).unwrap(),
                5 => written.journal.probe().unwrap(),
                6 => {
                    // The frame reaches the disk, but its sync fails.
                    written.journal.try_frame(&payload(rng)).unwrap();
                    written.add(payload(rng));
                }
                7..=9 => {
                    let (before, last) = (written.image(), payload(rng));
                    written.journal.write(&last).unwrap();
                    let left = before.torn(&written.image(), rng);
                    let started = left.start_with(written.flushed, settings).unwrap();
                    let has_last = started.frames.len() > written.frames.len();
                    written.frames.extend(has_last.then_some(last));
                    assert!(started.frames == written.frames, "seed {seed}");
                    cuts[usize::from(has_last)] += 1;
                    written = started;
                }
                _ => written.add(payload(rng)),
            }
        }
    }
    assert!(
        rotations > 30 && cuts.iter().all(|it| *it > 20),
        "{rotations} {cuts:?}"
    );
}

/// Returns a journal with frames in both files, written over those of earlier rotations.
fn after_rotations() -> Fixture {
    let mut written = Fixture::new();
    for number in 0..29_u8 {
        written.add(vec![number; 3_000 + 3_000 * usize::from(number % 2)]);
        if number % 4 == 0 && number < 22 {
            written.flush();
        }
    }
    assert_ne!(written.flushed.file, written.applied.file);
    written
}

#[test]
fn a_corrupt_block_never_silently_shortens_the_journal() {
    let written = after_rotations();
    let intact = written.image();
    let mut refused = 0;
    for file in 0..2 {
        // The rest are zeros that were never needed.
        for block in 0..12 {
            for at in [3, 9, 100].map(|at| block * BLOCK_BYTES + at) {
                let mut image = intact.clone();
                image.0[file][at] ^= 0x10;
                match image.start(written.flushed) {
                    Err(RecoveryError::Damaged(_)) => refused += 1,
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
fn without_the_reached_file_a_later_frame_proves_durability() {
    let written = after_rotations();
    let mut image = written.image().without_reached();
    image.0[written.flushed.file][written.flushed.offset as usize + 100] ^= 1;
    assert!(is_damaged(image.start(written.flushed)));
}

#[test]
fn a_truncated_or_missing_file_is_damage() {
    let written = after_rotations();
    for file in 0..2 {
        let mut image = written.image();
        image.0[file].clear();
        assert!(is_damaged(image.start(written.flushed)));
    }
    let Fixture {
        journal,
        dir,
        flushed,
        ..
    } = written;
    drop(journal);
    fs::remove_file(dir.path().join(FILES[1])).unwrap();
    assert!(is_damaged(Replay::begin(dir.path(), flushed)));
}

/// A user stores another journal's file as a value.
#[test]
fn a_payload_is_never_mistaken_for_a_frame() {
    let other = after_rotations().image().0[0].clone();
    let mut written = Fixture::new();
    written.add([&[0; BLOCK_BYTES - frame::HEADER_BYTES][..], &other].concat());
    let started = written.image().start(written.flushed).unwrap();
    assert!(started.frames == written.frames);
}

#[test]
fn a_frame_may_be_larger_than_a_file_and_than_one_write() {
    let mut written = Fixture::new();
    for length in [(1 << 20) - frame::HEADER_BYTES, 3 << 20, 1] {
        written.add((0..length).map(|at| (at % 251) as u8).collect());
    }
    let started = written.image().start(written.flushed).unwrap();
    assert!(started.frames == written.frames);
}

#[test]
fn probes_use_no_space_and_flushed_frames_free_theirs() {
    let mut written = Fixture::new();
    let bytes = |written: &Fixture| written.image().0[..2].concat().len();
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
fn a_checkpoint_round_trips_and_invalid_bytes_are_rejected() {
    let mark = after_rotations().applied;
    assert_eq!(Checkpoint::decode(&mark.encode()), Some(mark));
    for bytes in [&[][..], &[0; 25], &[0xff; 25], &mark.encode()[1..]] {
        assert_eq!(Checkpoint::decode(bytes), None);
    }
}

#[test]
fn no_journal_is_created_where_the_probe_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let probe = dir.path().join(PROBE);
    fs::create_dir(&probe).unwrap();
    assert!(Journal::create(dir.path(), SETTINGS).is_err());
    assert!(!dir.path().join(FILES[0]).exists());

    fs::remove_dir(&probe).unwrap();
    Journal::create(dir.path(), SETTINGS).unwrap();
    assert!(!has_frames(dir.path()).unwrap() && !probe.exists());
}
