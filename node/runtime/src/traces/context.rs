//! The trace context of a call, in the format of the `traceparent` header (<https://www.w3.org/TR/trace-context>).

use std::fmt;

/// The header, and the key of a call's metadata.
pub const TRACEPARENT: &str = "traceparent";

/// Identifies a span, and says whether its trace is sampled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TraceContext {
    /// Not 0.
    pub trace: u128,
    /// Not 0.
    pub span: u64,
    pub sampled: bool,
}

impl TraceContext {
    /// Returns a context for work that must not be traced.
    pub fn unsampled() -> TraceContext {
        TraceContext {
            trace: rand::random::<u128>().max(1),
            span: rand::random::<u64>().max(1),
            sampled: false,
        }
    }

    /// Returns `None` for an invalid header, which the receiver has to ignore.
    pub fn parse(text: &str) -> Option<TraceContext> {
        let mut parts = text.split('-');
        let mut next = |length: usize| {
            let part = parts.next()?;
            let is_hex = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            (part.len() == length && part.bytes().all(is_hex)).then_some(part)
        };
        let (version, trace, span, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
        // Later versions may have more.
        if version == "ff" || (version == "00" && parts.next().is_some()) {
            return None;
        }
        let trace = u128::from_str_radix(trace, 16).ok()?;
        let span = u64::from_str_radix(span, 16).ok()?;
        let flags = u8::from_str_radix(flags, 16).ok()?;
        (trace != 0 && span != 0).then_some(TraceContext {
            trace,
            span,
            sampled: flags & 1 == 1,
        })
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = u8::from(self.sampled);
        write!(f, "00-{:032x}-{:016x}-{flags:02x}", self.trace, self.span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_round_trips_and_invalid_ones_are_ignored() {
        let text = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let context = TraceContext::parse(text).unwrap();
        assert_eq!(context.to_string(), text);
        assert!(context.sampled);
        let changed = |from: &str, to: &str| TraceContext::parse(&text.replacen(from, to, 1));
        assert!(!changed("-01", "-00").unwrap().sampled);
        assert_eq!(changed("00-", "cc-"), Some(context));
        assert_eq!(changed("-01", "-01-what comes later"), None);
        assert!(TraceContext::parse(&format!("{text}-later").replacen("00", "01", 1)).is_some());
        let zeros = "0".repeat(16);
        for (from, to) in [
            ("00-", "ff-"),
            ("4bf92", "4BF92"),
            ("4bf92", "+bf92"),
            ("4bf9", "é9"),
            ("-01", ""),
            ("00f067aa0ba902b7", &zeros),
            ("4bf92f3577b34da6a3ce929d0e0e4736", &zeros.repeat(2)),
        ] {
            assert_eq!(changed(from, to), None, "{from} as {to}");
        }
        assert_eq!(TraceContext::parse(""), None);
    }
}
