//! The volatile write cache of a disk.
//!
//! A write changes the image at once, so reads need not look here. The cache remembers what each sector held before, until
//! the next flush. A power loss restores some of these sectors, which tears and reorders the unflushed writes.

use crate::rng::SeededRng;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// The capacity is 64 MiB. Beyond it the oldest sectors become durable, as in a real cache.
const SECTORS_MAX: usize = (64 << 20) / SECTOR_BYTES;
/// Writes below this offset are durable at once. ext4's superblock has one checksum for two sectors, so the file system
/// could not be mounted after a torn write there.
const SUPERBLOCK_END: u64 = 4_096;
/// Each power loss draws one of these probabilities for the loss of an unflushed sector.
const LOSS_PERMILLES: [u32; 3] = [250, 500, 750];

#[derive(Debug, Default)]
pub struct Cache {
    state: Mutex<State>,
    switched_off: Condvar,
}

#[derive(Debug, Default)]
struct State {
    power: Power,
    /// In the order of the writes. A sector appears once for each write.
    unflushed: VecDeque<OldSector>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Power {
    #[default]
    On,
    /// Writes still reach the cache, but no flush completes.
    Failing,
    Off,
}

#[derive(Debug)]
struct OldSector {
    offset: u64,
    content: Box<[u8]>,
}

/// The numbers of sectors that a power loss found in the cache, and that it discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheLoss {
    pub unflushed: usize,
    pub lost: usize,
}

impl Cache {
    /// Writes whole sectors.
    pub fn write(&self, image: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.lock();
        state.check_power()?;
        let mut old = vec![0; data.len()];
        image.read_exact_at(&mut old, offset)?;
        let offsets = (offset..).step_by(SECTOR_BYTES);
        for (offset, content) in offsets.zip(old.chunks(SECTOR_BYTES).map(Box::from)) {
            if offset >= SUPERBLOCK_END {
                state.unflushed.push_back(OldSector { offset, content });
            }
        }
        let excess = state.unflushed.len().saturating_sub(SECTORS_MAX);
        state.unflushed.drain(..excess);
        image.write_all_at(data, offset)
    }

    /// Makes all writes durable. The image itself needs no sync, because it does not outlive the run.
    pub fn flush(&self) -> io::Result<()> {
        let mut state = self
            .switched_off
            .wait_while(self.lock(), |state| state.power == Power::Failing)
            .unwrap_or_else(PoisonError::into_inner);
        state.check_power()?;
        state.unflushed.clear();
        Ok(())
    }

    /// Blocks every flush until [`Cache::switch_off`], which must follow.
    pub fn block_flushes(&self) {
        self.lock().power = Power::Failing;
    }

    /// Discards a random part of the unflushed sectors. Writes and flushes fail until [`Cache::switch_on`].
    pub fn switch_off(&self, image: &File, rng: &mut SeededRng) -> io::Result<CacheLoss> {
        let mut state = self.lock();
        state.power = Power::Off;
        self.switched_off.notify_all();
        let permille = *rng.pick(&LOSS_PERMILLES);
        let mut loss = CacheLoss::default();
        for sector in state.unflushed.drain(..).rev() {
            loss.unflushed += 1;
            if rng.permille(permille) {
                image.write_all_at(&sector.content, sector.offset)?;
                loss.lost += 1;
            }
        }
        Ok(loss)
    }

    pub fn switch_on(&self) {
        self.lock().power = Power::On;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn check_power(&self) -> io::Result<()> {
        match self.power {
            Power::Off => Err(rustix::io::Errno::IO.into()),
            Power::On | Power::Failing => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Purpose;
    use std::collections::BTreeSet;

    const BYTES: usize = 1 << 18;

    fn disk() -> (Cache, File, SeededRng) {
        let image = tempfile::tempfile().unwrap();
        image.set_len(BYTES as u64).unwrap();
        let rng = SeededRng::new(1, Purpose::Faults, 0);
        (Cache::default(), image, rng)
    }

    #[test]
    fn each_sector_keeps_the_flushed_write_or_a_later_one() {
        let (cache, image, mut rng) = disk();
        cache.write(&image, 0, &vec![1; BYTES]).unwrap();
        cache.flush().unwrap();
        cache.write(&image, 0, &vec![2; BYTES]).unwrap();
        cache.write(&image, 0, &vec![3; BYTES]).unwrap();
        cache.switch_off(&image, &mut rng).unwrap();
        cache.write(&image, 0, &vec![4; BYTES]).unwrap_err();

        let mut bytes = vec![0; BYTES];
        image.read_exact_at(&mut bytes, 0).unwrap();
        let sectors: BTreeSet<&[u8]> = bytes.chunks(SECTOR_BYTES).collect();
        let versions = [1, 2, 3].map(|byte| [byte; SECTOR_BYTES]);
        assert_eq!(Vec::from_iter(sectors), versions);
        assert!(bytes.starts_with(&[3; SUPERBLOCK_END as usize]));
    }

    #[test]
    fn a_blocked_flush_fails_and_saves_nothing() {
        let (cache, image, mut rng) = disk();
        cache.block_flushes();
        cache.write(&image, SUPERBLOCK_END, &[1; 4_096]).unwrap();
        std::thread::scope(|scope| {
            let flush = scope.spawn(|| cache.flush());
            std::thread::sleep(std::time::Duration::from_millis(20));
            assert_eq!(cache.switch_off(&image, &mut rng).unwrap().unflushed, 8);
            flush.join().unwrap().unwrap_err();
        });
        cache.switch_on();
        cache.flush().unwrap();
    }

    #[test]
    fn the_cache_has_a_limit() {
        let (cache, image, mut rng) = disk();
        for _ in 0..300 {
            cache.write(&image, 0, &vec![1; BYTES]).unwrap();
        }
        let loss = cache.switch_off(&image, &mut rng).unwrap();
        assert_eq!(loss.unflushed, SECTORS_MAX);
    }
}
