//! Admits new work only at a low rate while the process is near its memory limit.
//!
//! The rate is never zero. The memory may be held by something that does not shrink, such as too many shards, and the
//! node must then still serve. Each kind of work has its own allowance, so that bulk data cannot starve small writes,
//! and a rebuild cannot starve the records that a writer waits for.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};

/// The throttle of this process. Only a data node ever turns it on.
pub static THROTTLE: Throttle = Throttle::off();

/// The rate for each kind of work, which any working disk and link absorb.
const BYTES_PER_SECOND: f64 = 2.0 * 1024.0 * 1024.0;
/// The most allowance that is saved.
const BURST_BYTES: i64 = 512 * 1024;
const KINDS: usize = Work::Chunk as usize + 1;

#[derive(Clone, Copy, Debug)]
pub enum Work {
    SmallWrite,
    LargeWrite,
    LazyRecords,
    InSyncRecords,
    /// A part of a snapshot or a delta.
    Chunk,
}

#[derive(Debug)]
pub struct Throttle {
    is_on: AtomicBool,
    /// Bytes by kind of work. Work of any size is admitted while its allowance is positive, and may overdraw it.
    allowances: [AtomicI64; KINDS],
}

impl Throttle {
    pub const fn off() -> Throttle {
        Throttle {
            is_on: AtomicBool::new(false),
            allowances: [const { AtomicI64::new(0) }; KINDS],
        }
    }

    /// Turns the throttle on or off, and adds the allowance for the time since the last call.
    pub fn update(&self, is_on: bool, elapsed: Duration) {
        let earned = (BYTES_PER_SECOND * elapsed.as_secs_f64()) as i64;
        for allowance in &self.allowances {
            allowance.fetch_add(earned.min(BURST_BYTES - allowance.load(Relaxed)), Relaxed);
        }
        self.is_on.store(is_on, Relaxed);
    }

    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Whether such work would be refused now.
    pub fn is_exhausted(&self, work: Work) -> bool {
        self.is_on() && self.allowances[work as usize].load(Relaxed) <= 0
    }

    #[inline]
    pub fn admit(&self, work: Work, bytes: usize) -> Result<(), Failure> {
        if !self.is_on() {
            return Ok(());
        }
        if self.is_exhausted(work) {
            let why = "this node is near its memory limit (memory_bytes); retry later";
            return Err(Failure::no(Reason::Overloaded, why));
        }
        self.allowances[work as usize].fetch_sub(bytes as i64, Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_work_continues_at_a_low_rate() {
        let throttle = Throttle::off();
        assert!(throttle.admit(Work::LargeWrite, 1 << 30).is_ok());
        throttle.update(false, Duration::from_secs(3_600));
        let mut admitted = 0;
        for _ in 0..100 {
            throttle.update(true, Duration::from_millis(100));
            while throttle.admit(Work::LargeWrite, 4 << 20).is_ok() {
                admitted += 4;
            }
            assert!(throttle.admit(Work::SmallWrite, 1_000).is_ok());
        }
        assert!((20..=24).contains(&admitted), "{admitted} MiB");
        throttle.update(false, Duration::ZERO);
        assert!(throttle.admit(Work::LargeWrite, 4 << 20).is_ok());
    }
}
