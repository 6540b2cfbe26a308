//! Validates the absolute times in requests.

use std::ops::RangeInclusive;
use understudy_proto::failure::Failure;

/// As seconds, these times are in the years 2001 to 5138. As milliseconds, they are in 1970 to 1973.
const LIKELY_SECONDS: RangeInclusive<u64> = 1_000_000_000..=100_000_000_000;

/// Refuses a time in milliseconds since 1970 that was probably given in seconds. Other past times are valid.
pub fn check_unix_ms(field: &str, ms: u64) -> Result<(), Failure> {
    if !LIKELY_SECONDS.contains(&ms) {
        return Ok(());
    }
    let why = format!(
        "the time {ms} looks like seconds since 1970, but must be in milliseconds: multiply it by 1000"
    );
    Err(Failure::field(field, why))
}
