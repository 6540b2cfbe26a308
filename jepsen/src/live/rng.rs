//! The independent streams of random numbers in a live run.

pub use understudy_forecast::dice::SeededRng;

/// The purpose of a stream. `understudy_jepsen::dice::Purpose` publishes these numbers.
#[derive(Clone, Copy, Debug)]
#[repr(u64)]
pub enum Purpose {
    /// The kinds, times and targets of faults.
    Faults = 1 << 32,
    /// The fate of individual packets.
    Packets = (1 << 32) + 10,
    /// One stream per worker, starting here.
    Workers = 1 << 33,
}

impl From<Purpose> for u64 {
    fn from(purpose: Purpose) -> u64 {
        purpose as u64
    }
}
