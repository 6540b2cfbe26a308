//! Parses numbers without rounding, so that two different numbers never become the same value.

use super::value::Value;

/// The decimal places of a [`Stamp`]. With 18, every 64-bit time still fits.
const STAMP_PLACES: u32 = 18;
const STAMP_ONE: i128 = 10_i128.pow(STAMP_PLACES);

/// Parses a decimal number. One that neither `i64` nor `f64` can represent becomes a symbol in a canonical spelling.
pub(super) fn parse(text: &str) -> Option<Value> {
    let unsigned = without_sign(text);
    // A leading zero means octal in Clojure, and is invalid in EDN and JSON.
    if matches!(unsigned.as_bytes(), [b'0', b'0'..=b'9', ..]) {
        return None;
    }
    if let Ok(integer) = text.parse() {
        return Some(Value::Int(integer));
    }
    let exact = Decimal::parse(text)?;
    if is_digits(unsigned) {
        return Some(Value::Symbol(text.trim_start_matches('+').into()));
    }
    let float: f64 = text.parse().ok()?;
    if Decimal::parse(&format!("{float:e}")).as_ref() == Some(&exact) {
        return Some(Value::Float(float.to_bits()));
    }
    let (first, rest) = exact.digits.split_at(1);
    let point = if rest.is_empty() { "" } else { "." };
    let exponent = exact.exponent + rest.len() as i64;
    let canonical = format!("{}{first}{point}{rest}e{exponent}", exact.sign);
    Some(Value::Symbol(canonical.into()))
}

pub(super) fn without_sign(text: &str) -> &str {
    match text.as_bytes() {
        [b'+' | b'-', ..] => &text[1..],
        _ => text,
    }
}

pub(super) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// The number `digits` × 10^`exponent`.
#[derive(PartialEq)]
struct Decimal {
    sign: &'static str,
    /// Has no leading or trailing zeros, and is empty for zero.
    digits: String,
    exponent: i64,
}

impl Decimal {
    fn parse(text: &str) -> Option<Decimal> {
        let unsigned = without_sign(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all = format!("{integer}{fraction}");
        if integer.is_empty() || !is_digits(&all) {
            return None;
        }
        let trimmed = all.trim_end_matches('0');
        let shift = integer.len() as i64 - trimmed.len() as i64;
        let exponent = i64::from(exponent.parse::<i32>().ok()?) + shift;
        Some(Decimal {
            sign: if text.starts_with('-') { "-" } else { "" },
            digits: trimmed.trim_start_matches('0').to_string(),
            exponent: if trimmed.is_empty() { 0 } else { exponent },
        })
    }
}

/// The unit of a history's times.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum TimeUnit {
    S,
    Ms,
    Us,
    Ns,
}

/// A time or index in fixed point. A float would merge neighbouring nanoseconds of a Unix time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Stamp(i128);

impl Stamp {
    /// Returns `None` unless the value is a number in range.
    pub fn of(value: &Value) -> Option<Stamp> {
        let decimal = match value {
            Value::Int(integer) => return Some(Stamp(i128::from(*integer) * STAMP_ONE)),
            Value::Float(_) | Value::Symbol(_) => Decimal::parse(&value.to_string())?,
            // Some JSON encoders quote 64-bit integers.
            Value::Text(text) => Decimal::parse(text)?,
            _ => return None,
        };
        let shift = decimal.exponent + i64::from(STAMP_PLACES);
        let length = (decimal.digits.len() as i64 + shift.min(0)).max(0) as usize;
        let digits = format!("{}0{}", decimal.sign, &decimal.digits[..length]);
        let scale = 10_i128.checked_pow(shift.max(0).try_into().ok()?)?;
        digits.parse::<i128>().ok()?.checked_mul(scale).map(Stamp)
    }

    pub fn seconds_from_ns(ns: i128) -> Stamp {
        Stamp(ns * (STAMP_ONE / 1_000_000_000))
    }

    pub fn is_integer(self) -> bool {
        self.0 % STAMP_ONE == 0
    }

    pub fn to_ns(self, unit: TimeUnit) -> Option<i64> {
        let unit_ns = match unit {
            TimeUnit::S => 1_000_000_000,
            TimeUnit::Ms => 1_000_000,
            TimeUnit::Us => 1_000,
            TimeUnit::Ns => 1,
        };
        (self.0 / (STAMP_ONE / unit_ns)).try_into().ok()
    }
}
