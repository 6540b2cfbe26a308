//! The one place that reads the lease clock: `CLOCK_BOOTTIME`, which goes on while the machine is suspended.
//!
//! Through libc, because tests bend libc's `clock_gettime` to make clocks drift and jump. Also how far that clock has run
//! ahead of `CLOCK_MONOTONIC`, which tells that the machine slept.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use understudy_protocol::time::{Duration, Instant};

/// Now, on the clock by which leases are counted.
pub fn now() -> Instant {
    Instant(read(libc::CLOCK_BOOTTIME))
}

/// How long this machine has been suspended since it was started.
pub fn suspended() -> Duration {
    // In this order the difference can only come out too small, never too large.
    let boot = read(libc::CLOCK_BOOTTIME);
    Duration(boot.saturating_sub(read(libc::CLOCK_MONOTONIC)))
}

/// What all threads of this process had of the processors.
pub fn processor_time() -> Duration {
    Duration(read(libc::CLOCK_PROCESS_CPUTIME_ID))
}

/// Milliseconds since 1970 on this machine's wall clock; nothing is decided by it alone.
pub fn unix_ms() -> u64 {
    unix_us() / 1_000
}

/// The same in microseconds.
pub fn unix_us() -> u64 {
    #[expect(clippy::disallowed_methods)]
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_micros() as u64)
}

/// Such a moment as people read it: to the second, in UTC.
pub fn utc(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms / 1_000).map(OffsetDateTime::from_unix_timestamp);
    let text = time
        .ok()
        .and_then(Result::ok)
        .and_then(|time| time.format(&Rfc3339).ok());
    text.unwrap_or_else(|| format!("{unix_ms} ms after 1970"))
}

/// A clock in microseconds.
#[allow(unsafe_code)] // The standard library offers no CLOCK_BOOTTIME, and rustix goes round libc.
fn read(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `time` is a valid, exclusively borrowed timespec for the duration of the call.
    #[expect(clippy::disallowed_methods)]
    let result = unsafe { libc::clock_gettime(clock, &mut time) };
    assert_eq!(result, 0, "Linux has had this clock since 2.6.39");
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_read_moments_in_utc() {
        assert_eq!(utc(1_795_371_851_940), "2026-11-22T18:24:11Z");
        assert!(utc(u64::MAX).ends_with("after 1970"));
    }

    #[test]
    fn the_clock_does_not_go_back() {
        let first = now();
        assert!(now() >= first);
        assert!(suspended() <= suspended() + Duration::from_millis(1_000));
    }
}
