//! Formats the value of a limit in the largest unit that divides it, so that no value is rounded.

const DAY_MS: u64 = 24 * 3_600_000;
const SIZES: &[(u64, &str)] = &[
    (1 << 40, "TiB"),
    (1 << 30, "GiB"),
    (1 << 20, "MiB"),
    (1 << 10, "KiB"),
    (1, "bytes"),
];
/// Some limits count a year with its share of leap days, and others without.
const DURATIONS: &[(u64, &str)] = &[
    (365 * DAY_MS + DAY_MS / 4, "year"),
    (365 * DAY_MS, "year"),
    (3_600_000, "hour"),
    (60_000, "minute"),
    (1_000, "second"),
    (1, "millisecond"),
];

/// The constant's name says whether its value is a timestamp, a duration, a size or a count.
pub fn readable(name: &str, value: u64) -> String {
    let has = |word| name.split('_').any(|part| part == word);
    if name.contains("_AT_MS") {
        format!("end of the year {}", year_ending_at(value))
    } else if has("MS") {
        match in_largest_unit(value, DURATIONS) {
            (1, unit) => format!("1 {unit}"),
            (count, unit) => format!("{} {unit}s", with_commas(count)),
        }
    } else if has("BYTES") {
        let (count, unit) = in_largest_unit(value, SIZES);
        format!("{} {unit}", with_commas(count))
    } else {
        with_commas(value)
    }
}

fn in_largest_unit(value: u64, units: &[(u64, &'static str)]) -> (u64, &'static str) {
    let unit = units.iter().find(|(size, _)| value.is_multiple_of(*size));
    let (size, name) = unit.expect("the smallest unit is 1");
    (value / size, name)
}

fn with_commas(number: u64) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", with_commas(number / 1_000), number % 1_000),
    }
}

fn year_ending_at(unix_ms: u64) -> u64 {
    let days_through = |year: u64| 365 * year + year / 4 - year / 100 + year / 400;
    (1970..=9999)
        .find(|year| (days_through(*year) - days_through(1969)) * DAY_MS == unix_ms + 1)
        .expect("the timestamp is the last millisecond of a year")
}

#[test]
fn values_get_exact_units() {
    for (name, value, expected) in [
        ("KEY_BYTES_MAX", 4_096, "4 KiB"),
        ("KEY_BYTES_MAX", 4_097, "4,097 bytes"),
        ("STREAMS_MAX", 1_000_000, "1,000,000"),
        ("AGE_MS", 60_000, "1 minute"),
        ("AGE_MS", 90_000, "90 seconds"),
        ("AGE_MS", 3_650 * DAY_MS, "10 years"),
        ("AGE_MS", 36_525 * DAY_MS, "100 years"),
        ("EXPIRES_AT_MS", 978_307_199_999, "end of the year 2000"),
    ] {
        assert_eq!(readable(name, value), expected);
    }
}
