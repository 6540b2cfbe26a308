//! Conditional requests on one object (RFC 9110, section 13): `If-Match` and `If-None-Match`. An object's entity tag
//! is the log position of its last write, `"EPOCH.VERSION"`.

use axum::http::{HeaderMap, StatusCode};
use understudy_proto::LogPosition;
use understudy_proto::failure::Failure;
use understudy_proto::v1::precondition::Kind;
use understudy_wire as wire;

/// The maximum number of entity tags in one header.
const TAGS_MAX: usize = 100;

/// Two preconditions that never hold together. A write with them gets an ordinary, repeatable `condition_failed`.
const NEVER: [Kind; 2] = [Kind::Absent(true), Kind::Absent(false)];

pub fn entity_tag(position: LogPosition) -> String {
    format!("\"{position}\"")
}

/// The states of an object that a header matches.
#[derive(Debug, PartialEq)]
enum Tags {
    /// `*`, which matches any object that exists.
    Any,
    /// The listed tags, without those that cannot match any object.
    Positions(Vec<LogPosition>),
}

impl Tags {
    fn matches(&self, current: Option<LogPosition>) -> bool {
        current.is_some_and(|current| match self {
            Tags::Any => true,
            Tags::Positions(positions) => positions.contains(&current),
        })
    }
}

/// The conditional headers of a request.
#[derive(Debug, Default)]
pub struct Conditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

impl Conditions {
    pub fn parse(headers: &HeaderMap) -> Result<Conditions, Failure> {
        Ok(Conditions {
            if_match: parse_tags(headers, "If-Match", Comparison::Strong)?,
            if_none_match: parse_tags(headers, "If-None-Match", Comparison::Weak)?,
        })
    }

    /// Returns the status of a read of an object in the state `current`: 200 if the conditions hold, else 412 or 304.
    pub fn read_status(&self, current: Option<LogPosition>) -> StatusCode {
        match (&self.if_match, &self.if_none_match) {
            (Some(tags), _) if !tags.matches(current) => StatusCode::PRECONDITION_FAILED,
            (_, Some(tags)) if tags.matches(current) => StatusCode::NOT_MODIFIED,
            _ => StatusCode::OK,
        }
    }

    pub fn hold(&self, current: Option<LogPosition>) -> bool {
        self.read_status(current) == StatusCode::OK
    }

    /// Converts the headers to preconditions of a write. Preconditions cannot express "one of these tags" or "not this
    /// tag". For such a header, the error is its name, and the write needs [`Conditions::preconditions_at`].
    pub fn preconditions(&self) -> Result<Vec<Kind>, &'static str> {
        let mut kinds = match &self.if_match {
            None => Vec::new(),
            Some(Tags::Any) => vec![Kind::Absent(false)],
            Some(Tags::Positions(positions)) => match positions.as_slice() {
                [] => return Ok(NEVER.to_vec()),
                [only] => return Ok(self.preconditions_at(Some(*only))),
                _ => return Err("If-Match"),
            },
        };
        match &self.if_none_match {
            Some(Tags::Any) => kinds.push(Kind::Absent(true)),
            Some(Tags::Positions(positions)) if !positions.is_empty() => {
                return Err("If-None-Match");
            }
            _ => {}
        }
        Ok(kinds)
    }

    /// Returns preconditions that hold only if the object is in the state `current`, and the headers accept that state.
    pub fn preconditions_at(&self, current: Option<LogPosition>) -> Vec<Kind> {
        match current {
            _ if !self.hold(current) => NEVER.to_vec(),
            Some(position) => vec![Kind::Pair(wire::log_position(position))],
            None => vec![Kind::Absent(true)],
        }
    }
}

/// A weak tag (`W/"..."`) matches only under the weak comparison.
#[derive(Clone, Copy, PartialEq)]
enum Comparison {
    Strong,
    Weak,
}

/// Parses all lines of a header as one list.
fn parse_tags(
    headers: &HeaderMap,
    name: &str,
    comparison: Comparison,
) -> Result<Option<Tags>, Failure> {
    let lines = headers.get_all(name).iter();
    let lines: Vec<&[u8]> = lines.map(|line| line.as_bytes()).collect();
    if lines.is_empty() {
        return Ok(None);
    }
    let list = lines.join(&b',');
    let list = String::from_utf8_lossy(&list);
    if list.trim() == "*" {
        return Ok(Some(Tags::Any));
    }
    let invalid = || {
        let why = format!(
            "the header {name} has to be *, or 1 to {TAGS_MAX} entity tags in quotes, such as \"1.2\""
        );
        Failure::field(name, why)
    };
    let separators = [' ', '\t', ','];
    let mut rest = list.trim_start_matches(separators);
    let mut positions = Vec::new();
    for _ in 0..TAGS_MAX {
        let after_weak = rest.strip_prefix("W/");
        let quoted = after_weak.unwrap_or(rest).strip_prefix('"');
        let (tag, tail) = quoted
            .and_then(|quoted| quoted.split_once('"'))
            .ok_or_else(invalid)?;
        if after_weak.is_none() || comparison == Comparison::Weak {
            // Tags are compared as text, so "01.2" does not match "1.2".
            let position = tag.parse::<LogPosition>().ok();
            positions.extend(position.filter(|position| position.to_string() == tag));
        }
        rest = tail.trim_start_matches(separators);
        if rest.is_empty() {
            // The log position 0.0 is before the first record, so no object has it.
            positions.retain(|position| *position != LogPosition::ZERO);
            positions.dedup();
            return Ok(Some(Tags::Positions(positions)));
        }
        if !tail.trim_start().starts_with(',') {
            break;
        }
    }
    Err(invalid())
}

#[cfg(test)]
mod tests {
    use super::super::headers::header_map;
    use super::*;

    fn conditions(pairs: &[(&str, &str)]) -> Conditions {
        Conditions::parse(&header_map(pairs)).unwrap()
    }

    #[test]
    fn if_match_compares_strongly_and_if_none_match_weakly() {
        let current = Some(LogPosition::new(1, 2));
        let status = |pairs: &[(&str, &str)]| conditions(pairs).read_status(current).as_u16();
        for (value, if_match, if_none_match) in [
            ("*", 200, 304),
            (r#""1.2""#, 200, 304),
            (r#"W/"1.2""#, 412, 304),
            (r#""a,b" ,, "1.2""#, 200, 304),
            (r#""1.3", "01.2""#, 412, 200),
        ] {
            assert_eq!(status(&[("If-Match", value)]), if_match, "{value}");
            assert_eq!(
                status(&[("If-None-Match", value)]),
                if_none_match,
                "{value}"
            );
        }
        assert_eq!(
            status(&[("If-Match", "\"x\""), ("If-Match", "\"1.2\"")]),
            200
        );
        assert_eq!(
            status(&[("If-Match", "\"x\""), ("If-None-Match", "*")]),
            412
        );
    }

    #[test]
    fn a_malformed_list_of_tags_is_refused() {
        let many = "\"1.2\",".repeat(TAGS_MAX + 1);
        for value in ["", "1.2", "\"1.2", "*, \"1.2\"", "\"1.2\" \"1.3\"", &many] {
            let refused = Conditions::parse(&header_map(&[("If-Match", value)]));
            assert_eq!(
                refused.unwrap_err().metadata["field"],
                "If-Match",
                "{value}"
            );
        }
    }

    #[test]
    fn headers_become_preconditions_where_those_can_express_them() {
        let kinds = |name, value| conditions(&[(name, value)]).preconditions();
        let position = Kind::Pair(wire::log_position(LogPosition::new(1, 2)));
        assert_eq!(conditions(&[]).preconditions(), Ok(vec![]));
        assert_eq!(kinds("If-Match", "*"), Ok(vec![Kind::Absent(false)]));
        assert_eq!(kinds("If-Match", r#""1.2", "x""#), Ok(vec![position]));
        assert_eq!(kinds("If-Match", r#"W/"1.2""#), Ok(NEVER.to_vec()));
        assert_eq!(kinds("If-Match", r#""1.2", "1.3""#), Err("If-Match"));
        assert_eq!(kinds("If-None-Match", "*"), Ok(vec![Kind::Absent(true)]));
        assert_eq!(kinds("If-None-Match", r#""x""#), Ok(vec![]));
        assert_eq!(kinds("If-None-Match", r#""1.2""#), Err("If-None-Match"));
    }
}
