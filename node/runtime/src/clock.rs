//! The only module that reads the lease clock, `CLOCK_BOOTTIME`, which keeps running while the machine is suspended.
//!
//! The clock is read through libc, because tests intercept libc's `clock_gettime` to make clocks drift and jump. The
//! clock's lead over `CLOCK_MONOTONIC` shows how long the machine was suspended.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use understudy_protocol::time::{Duration, Instant};

/// Returns the current time on the lease clock.
pub fn now() -> Instant {
    Instant(read(libc::CLOCK_BOOTTIME))
}

/// How long this machine has been suspended since it was started.
pub fn suspended() -> Duration {
    // In this order the difference can only come out too small, never too large.
    let boot = read(libc::CLOCK_BOOTTIME);
    Duration(boot.saturating_sub(read(libc::CLOCK_MONOTONIC)))
}

/// Returns the CPU time of all threads of this process.
pub fn processor_time() -> Duration {
    Duration(read(libc::CLOCK_PROCESS_CPUTIME_ID))
}

/// Returns milliseconds since 1970 on this machine's wall clock. No decision depends on this clock alone.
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

/// Formats a wall clock time in UTC, to the second.
pub fn utc(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms / 1_000).map(OffsetDateTime::from_unix_timestamp);
    let text = time
        .ok()
        .and_then(Result::ok)
        .and_then(|time| time.format(&Rfc3339).ok());
    text.unwrap_or_else(|| format!("{unix_ms} ms after 1970"))
}

/// Reads a clock, in microseconds.
#[allow(unsafe_code)] // The standard library offers no CLOCK_BOOTTIME, and rustix bypasses libc.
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
    fn times_are_formatted_in_utc() {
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
