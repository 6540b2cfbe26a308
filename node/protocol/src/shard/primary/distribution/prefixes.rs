//! The union of the key prefixes of many subscriber scopes, for a fast test of whether any scope contains a key.

use crate::record::conflict::is_reserved;
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::large_file::is_apart;
use understudy_proto::scope::Scope;

#[derive(Debug, Default)]
pub struct Prefixes {
    prefixes: BTreeSet<Bytes>,
    lengths: BTreeSet<usize>,
}

impl<'a> FromIterator<&'a Scope> for Prefixes {
    fn from_iter<S: IntoIterator<Item = &'a Scope>>(scopes: S) -> Prefixes {
        let mut all = Prefixes::default();
        scopes.into_iter().for_each(|scope| all.add(scope));
        all
    }
}

impl Prefixes {
    pub fn is_empty(&self) -> bool {
        self.prefixes.is_empty()
    }

    pub fn add(&mut self, scope: &Scope) {
        for prefix in scope.prefixes() {
            if !self.prefixes.contains(prefix) {
                self.lengths.insert(prefix.len());
                self.prefixes.insert(prefix.clone());
            }
        }
    }

    pub fn contains_key(&self, key: &[u8]) -> bool {
        let mut lengths = self.lengths.range(..=key.len());
        is_subscribable(key) && lengths.any(|at| self.prefixes.contains(&key[..*at]))
    }
}

/// Whether a key can be in a scope. Conflicts and parts of large files are in no scope.
fn is_subscribable(key: &[u8]) -> bool {
    !is_reserved(key) && !is_apart(key)
}

/// Whether the scope contains any of the keys, which must be sorted.
pub fn any_in_scope(keys: &[Bytes], scope: &Scope) -> bool {
    scope.prefixes().iter().any(|prefix| {
        let first = keys.partition_point(|key| key < prefix);
        let mut within = keys[first..]
            .iter()
            .take_while(|key| key.starts_with(prefix));
        within.any(|key| is_subscribable(key))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn union_and_sorted_search_agree_with_the_scopes() {
        let scope = |prefixes: &[&'static str]| {
            Scope::new(prefixes.iter().map(|prefix| Bytes::from(*prefix))).unwrap()
        };
        let scopes = [scope(&["host/a/", "all/"]), scope(&["host/b"])];
        let mut all = Prefixes::default();
        scopes.iter().for_each(|scope| all.add(scope));
        for key in [
            "all/x", "all/", "all", "host/a/1", "host/b", "host/bc", "host/c", "",
        ] {
            let key = Bytes::from(key);
            let expected = scopes.iter().any(|scope| scope.holds(&key));
            assert_eq!(all.contains_key(&key), expected, "{key:?}");
            let keys = [Bytes::from("0"), key.clone(), Bytes::from("zz")];
            if key.is_empty() {
                continue;
            }
            let concerned = scopes.iter().any(|scope| any_in_scope(&keys, scope));
            assert_eq!(concerned, expected, "{key:?}");
        }
        assert!(any_in_scope(&[Bytes::from("any")], &scope(&[""])));
        assert!(!any_in_scope(&[], &scope(&[""])));
        // Parts of large files are in no scope.
        let part = Bytes::from(".understudy/parts/x");
        all.add(&scope(&[""]));
        assert!(!all.contains_key(&part) && all.contains_key(b"x"));
        assert!(!any_in_scope(std::slice::from_ref(&part), &scope(&[""])));
        assert!(any_in_scope(&[part, Bytes::from("x")], &scope(&[""])));
    }
}
