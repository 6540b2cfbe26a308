//! The scope of a subscriber: the key prefixes of a namespace that it wants, in order of precedence.

use crate::failure::Failure;
use crate::large_file::is_apart;
use crate::limits::{KEY_BYTES_MAX, SCOPE_PREFIXES_MAX};
use bytes::Bytes;

/// 1 to 64 distinct key prefixes. An empty prefix matches all keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope(Vec<Bytes>);

impl Scope {
    pub fn new(prefixes: impl IntoIterator<Item = Bytes>) -> Result<Scope, Failure> {
        let mut scope: Vec<Bytes> = Vec::new();
        for prefix in prefixes {
            if prefix.len() > KEY_BYTES_MAX {
                return Err(Failure::too_large("scope", prefix.len(), KEY_BYTES_MAX));
            }
            if !scope.contains(&prefix) {
                scope.push(prefix);
            }
            if scope.len() > SCOPE_PREFIXES_MAX {
                let why = format!("a scope has at most {SCOPE_PREFIXES_MAX} key prefixes");
                return Err(Failure::field("scope", why));
            }
        }
        match scope.is_empty() {
            true => Err(Failure::field("scope", "a scope has at least one prefix")),
            false => Ok(Scope(scope)),
        }
    }

    pub fn prefixes(&self) -> &[Bytes] {
        &self.0
    }

    /// Whether a subscriber with this scope gets the object. Parts of large files are excluded: they come with the
    /// objects that refer to them.
    pub fn holds(&self, key: &[u8]) -> bool {
        self.matches_prefix(key) && !is_apart(key)
    }

    fn matches_prefix(&self, key: &[u8]) -> bool {
        self.0.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Whether this scope contains every key that `other` contains.
    pub fn covers(&self, other: &Scope) -> bool {
        other.0.iter().all(|prefix| self.matches_prefix(prefix))
    }

    /// Returns the fewest prefixes that cover the same keys, sorted. Each key of the scope matches exactly one of them.
    pub fn apart(&self) -> Vec<Bytes> {
        let mut sorted = self.0.clone();
        sorted.sort();
        let mut disjoint: Vec<Bytes> = Vec::new();
        for prefix in sorted {
            // In sorted order, the prefixes that a prefix covers follow it directly.
            if !disjoint.last().is_some_and(|last| prefix.starts_with(last)) {
                disjoint.push(prefix);
            }
        }
        disjoint
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(prefixes: &[&'static str]) -> Result<Scope, Failure> {
        Scope::new(prefixes.iter().map(|prefix| Bytes::from(*prefix)))
    }

    #[test]
    fn a_scope_keeps_its_order_and_covers_each_key_once() {
        let scope = scope(&["host/web-17/", "all/", "host/", "all/"]).unwrap();
        assert_eq!(scope.prefixes(), ["host/web-17/", "all/", "host/"]);
        assert_eq!(scope.apart(), ["all/", "host/"]);
        assert!(scope.holds(b"host/a") && scope.holds(b"all/") && !scope.holds(b"al"));
        let narrow = self::scope(&["all/x", "host/b"]).unwrap();
        assert!(scope.covers(&narrow) && scope.covers(&scope) && !narrow.covers(&scope));
    }

    #[test]
    fn an_empty_or_oversized_scope_is_rejected() {
        assert!(scope(&[]).is_err());
        assert!(scope(&[""]).unwrap().holds(b"anything"));
        assert!(!scope(&[""]).unwrap().holds(b".understudy/parts/x"));
        let many = |count: usize| (0..count).map(|n| Bytes::from(n.to_string()));
        assert!(Scope::new(many(SCOPE_PREFIXES_MAX)).is_ok());
        assert!(Scope::new(many(SCOPE_PREFIXES_MAX + 1)).is_err());
        assert!(Scope::new([Bytes::from(vec![b'a'; KEY_BYTES_MAX + 1])]).is_err());
    }
}
