//! Reads times, which are numbers or RFC 3339 dates.

use super::event::InputError;
use super::number::Stamp;
use super::value::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The notation of a history's times. Times in different notations cannot be compared.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Clock {
    Number,
    Date,
    LocalDate,
}

impl Clock {
    /// Returns a time with its notation. The stamp of a date is in seconds.
    pub fn read(value: &Value) -> Option<(Clock, Stamp)> {
        let date = |clock, text: &str| {
            let date = OffsetDateTime::parse(text, &Rfc3339).ok()?;
            Some((clock, Stamp::seconds_from_ns(date.unix_timestamp_nanos())))
        };
        match value {
            Value::Tagged(tagged) if tagged.0 == "inst" => Clock::read(&tagged.1),
            Value::Text(text) if text.contains(':') => {
                date(Clock::Date, text).or_else(|| date(Clock::LocalDate, &format!("{text}Z")))
            }
            _ => Some((Clock::Number, Stamp::of(value)?)),
        }
    }

    /// Stores the first notation in `first`, and refuses any other.
    pub fn require_same(self, first: &mut Option<Clock>, line: u64) -> Result<(), InputError> {
        let first = *first.get_or_insert(self);
        if first == self {
            return Ok(());
        }
        let (this, earlier) = (self.name(), first.name());
        let what = format!("the time is {this}, but an earlier time is {earlier}");
        Err(InputError::at(line, what))
    }

    fn name(self) -> &'static str {
        match self {
            Clock::Number => "a number",
            Clock::Date => "a date with a time zone",
            Clock::LocalDate => "a date without a time zone",
        }
    }
}
