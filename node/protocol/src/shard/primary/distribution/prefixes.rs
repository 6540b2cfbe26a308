//! Key prefixes of many scopes together, to tell at once whether a key is in one of them.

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

    pub fn holds(&self, key: &[u8]) -> bool {
        let mut lengths = self.lengths.range(..=key.len());
        is_shown(key) && lengths.any(|at| self.prefixes.contains(&key[..*at]))
    }
}

/// Conflicts and parts of large files are in nobody's scope.
fn is_shown(key: &[u8]) -> bool {
    !is_reserved(key) && !is_apart(key)
}

/// Whether one of the keys, which are in their order, is in the scope.
pub fn concerns(keys: &[Bytes], scope: &Scope) -> bool {
    scope.prefixes().iter().any(|prefix| {
        let first = keys.partition_point(|key| key < prefix);
        let mut within = keys[first..]
            .iter()
            .take_while(|key| key.starts_with(prefix));
        within.any(|key| is_shown(key))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ways_tell_what_a_scope_says() {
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
            let wanted = scopes.iter().any(|scope| scope.holds(&key));
            assert_eq!(all.holds(&key), wanted, "{key:?}");
            let keys = [Bytes::from("0"), key.clone(), Bytes::from("zz")];
            if key.is_empty() {
                continue;
            }
            let concerned = scopes.iter().any(|scope| concerns(&keys, scope));
            assert_eq!(concerned, wanted, "{key:?}");
        }
        assert!(concerns(&[Bytes::from("any")], &scope(&[""])));
        assert!(!concerns(&[], &scope(&[""])));
        // Parts of large files are nobody's by themselves.
        let part = Bytes::from(".understudy/parts/x");
        all.add(&scope(&[""]));
        assert!(!all.holds(&part) && all.holds(b"x"));
        assert!(!concerns(std::slice::from_ref(&part), &scope(&[""])));
        assert!(concerns(&[part, Bytes::from("x")], &scope(&[""])));
    }
}
