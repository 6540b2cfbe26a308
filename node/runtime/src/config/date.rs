//! Parses dates and times in settings.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Parses `2027-01-31` (the start of that day in UTC) or `2027-01-31T18:00:00Z`. Returns `None` for an empty text.
pub fn parse_time(text: &str) -> Result<Option<OffsetDateTime>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let mut timestamp = match text.contains(['T', 't', ' ']) {
        true => text.to_string(),
        false => format!("{text}T00:00:00Z"),
    };
    // ISO 8601 also has the offsets `+0100`, which `date +%z` prints, and `+01`.
    match timestamp.as_bytes() {
        [.., b'+' | b'-', _, _, b'0'..=b'9', b'0'..=b'9'] => {
            timestamp.insert(timestamp.len() - 2, ':')
        }
        [.., b'+' | b'-', _, _] => timestamp.push_str(":00"),
        _ => {}
    }
    let parsed = OffsetDateTime::parse(&timestamp, &Rfc3339);
    parsed
        .map(Some)
        .map_err(|_| format!("'{text}' is not a date, write 2027-01-31 or 2027-01-31T18:00:00Z"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_is_midnight_utc_and_a_time_keeps_its_offset() {
        let seconds = |text: &str| parse_time(text).unwrap().unwrap().unix_timestamp();
        assert_eq!(seconds("1970-01-02"), 86_400);
        assert_eq!(seconds("1970-01-02T00:00:01Z"), 86_401);
        assert_eq!(seconds("1970-01-02T01:00:00+01:00"), 86_400);
        assert_eq!(parse_time(""), Ok(None));
        for wrong in ["tomorrow", "2027-13-01", "2027-01-31T18:00", "31.1.2027"] {
            assert!(parse_time(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn offsets_need_no_colon() {
        let expected = parse_time("2027-01-31T18:00:00Z").unwrap();
        for time in ["18:00:00+0000", "16:30:00-0130", "20:00:00+02"] {
            assert_eq!(parse_time(&format!("2027-01-31T{time}")), Ok(expected));
        }
    }
}
