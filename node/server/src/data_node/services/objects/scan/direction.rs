//! The direction of a scan, which determines the order of its keys and the form of its page tokens.
//!
//! The token of a forward scan is the last key returned. The token of a reverse scan has a reserved prefix before that
//! key. No user key has this prefix, so a token always shows its direction.

use bytes::Bytes;
use std::cmp::Ordering;
use understudy_proto::failure::Failure;
use understudy_proto::v1;

const REVERSE_PREFIX: &[u8] = &[0xff, 0xff, b'r'];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Forward,
    Reverse,
}

impl Direction {
    pub fn of(request: &v1::ScanRequest) -> Direction {
        match request.reverse {
            true => Direction::Reverse,
            false => Direction::Forward,
        }
    }

    /// Compares two keys by the order in which the scan returns them.
    pub fn compare(self, left: &[u8], right: &[u8]) -> Ordering {
        match self {
            Direction::Forward => left.cmp(right),
            Direction::Reverse => right.cmp(left),
        }
    }

    /// Returns the token for the page that follows the key `last`.
    pub fn token(self, last: Bytes) -> Bytes {
        match self {
            Direction::Forward => last,
            Direction::Reverse => [REVERSE_PREFIX, &last[..]].concat().into(),
        }
    }

    /// Returns the last key of the previous page, or `None` for the empty token.
    pub fn parse_token(self, token: &Bytes) -> Result<Option<Bytes>, Failure> {
        if token.is_empty() {
            return Ok(None);
        }
        let why = match (self, token.starts_with(REVERSE_PREFIX)) {
            (Direction::Forward, false) => return Ok(Some(token.clone())),
            (Direction::Reverse, true) => return Ok(Some(token.slice(REVERSE_PREFIX.len()..))),
            (Direction::Forward, true) => {
                "the page token is from a reverse scan; set `reverse` for every page"
            }
            (Direction::Reverse, false) => {
                "the page token is not from a reverse scan; a scan cannot change its direction"
            }
        };
        Err(Failure::field("page_token", why))
    }
}

#[cfg(test)]
mod tests {
    use super::Direction::{Forward, Reverse};
    use super::*;
    use understudy_protocol::record::conflict::is_reserved;

    #[test]
    fn a_page_token_is_valid_only_in_its_own_direction() {
        assert!(is_reserved(REVERSE_PREFIX));
        let key = Bytes::from_static(b"\xffkey");
        for (direction, other) in [(Forward, Reverse), (Reverse, Forward)] {
            let token = direction.token(key.clone());
            assert_eq!(direction.parse_token(&token), Ok(Some(key.clone())));
            assert_eq!(direction.parse_token(&Bytes::new()), Ok(None));
            assert!(other.parse_token(&token).is_err());
        }
    }
}
