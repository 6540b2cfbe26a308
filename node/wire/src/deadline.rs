//! The deadline of a request, from its `deadline_ms` field or from the gRPC call's timeout.

use std::time::Duration;
use tonic::Request;
use tonic::codegen::http::HeaderMap;
use understudy_proto::limits::{DEADLINE_MS_DEFAULT, DEADLINE_MS_MAX};

/// Returns a request's deadline, with the default and the maximum applied.
#[inline]
pub fn deadline_ms(requested: u32) -> u64 {
    match requested {
        0 => DEADLINE_MS_DEFAULT,
        requested => u64::from(requested).min(DEADLINE_MS_MAX),
    }
}

/// Returns the timeout of a gRPC call, with the default and the maximum applied.
pub fn call_timeout<T>(request: &Request<T>) -> Duration {
    let requested = grpc_timeout(request.metadata().as_ref());
    let default = Duration::from_millis(DEADLINE_MS_DEFAULT);
    requested
        .unwrap_or(default)
        .min(Duration::from_millis(DEADLINE_MS_MAX))
}

/// Returns the timeout in the `grpc-timeout` header, if there is a valid one.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get("grpc-timeout")?.to_str().ok()?)
}

/// Parses the `grpc-timeout` header: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3_600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_is_read_from_the_call() {
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(parse_timeout("123456789S"), None);
        assert_eq!(parse_timeout("S"), None);
        assert_eq!(parse_timeout(""), None);
        let request = Request::new(());
        assert_eq!(
            call_timeout(&request),
            Duration::from_millis(DEADLINE_MS_DEFAULT)
        );
    }
}
