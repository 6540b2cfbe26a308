//! Loads an index in random order, and compares it with a copy of all keys at each revision.

use super::random::Rng;
use crate::Keys;
use crate::index::{KeyIndex, Selection, Summary, View};
use crate::messages::etcdserverpb::RangeRequest;
use bytes::Bytes;
use std::collections::BTreeMap;

const KEYS: u64 = 24;

fn key(number: u64) -> Bytes {
    format!("k{number:02}").into()
}

/// The state at each revision.
struct States(Vec<BTreeMap<Bytes, Summary>>);

impl States {
    fn newest(&self) -> usize {
        self.0.len() - 1
    }

    fn write(&mut self, rng: &mut Rng) {
        let (mut state, modified) = (self.0[self.newest()].clone(), self.0.len() as i64);
        let summary = Summary {
            created: modified,
            modified,
            version: 1,
            lease: 0,
            value_bytes: 1,
        };
        match rng.below(3) {
            0 => state.remove(&key(rng.below(KEYS))),
            _ => state.insert(key(rng.below(KEYS)), summary),
        };
        self.0.push(state);
    }

    fn feed(&self, index: &mut KeyIndex, revision: usize) {
        for key in (0..KEYS).map(key) {
            let [before, after] = [revision - 1, revision].map(|at| self.0[at].get(&key).copied());
            if before != after {
                index.add_change(&key, revision as i64, before, after);
            }
        }
    }
}

#[test]
fn the_index_has_every_revision_however_it_was_loaded() {
    for seed in 0..100 {
        let (mut rng, mut states) = (Rng(seed), States(vec![BTreeMap::new()]));
        (0..60).for_each(|_| states.write(&mut rng));
        let mut index = KeyIndex::new(states.newest() as i64);
        for _ in 0..20 {
            states.write(&mut rng);
            states.feed(&mut index, states.newest());
            index.forget_before((states.newest() as u64 - rng.below(30)) as i64);
            let revision = states.newest() - rng.below(20) as usize;
            if index.oldest() > revision as i64 {
                let mut older = KeyIndex::new(revision as i64);
                (revision + 1..=index.oldest() as usize).for_each(|at| states.feed(&mut older, at));
                index.prepend(older);
            }
            let first = rng.below(KEYS);
            index.unload(&key(first), &key(first + 1 + rng.below(8)));
            let keys = Keys::Range(key(rng.below(KEYS)), key(rng.below(KEYS)));
            while let Some((from, to)) = index.first_gap(&keys) {
                let mut scanned = states.0[states.newest()].clone();
                scanned.retain(|key, _| from <= *key && *key < to);
                // This write overtakes the scan.
                states.write(&mut rng);
                states.feed(&mut index, states.newest());
                index.add_scan(&from, &to, scanned.into_iter());
            }
            let (hits, _) =
                index.select(&keys, &View::at(revision as i64), &RangeRequest::default());
            let expected = states.0[revision]
                .iter()
                .filter(|(key, _)| keys.contains(key));
            assert!(
                hits.iter().map(|hit| (&hit.key, &hit.summary)).eq(expected),
                "seed {seed}"
            );
            for hit in hits {
                let differs = |at: &usize| states.0[*at].get(&hit.key) != Some(&hit.summary);
                let replaced_at = (revision..=states.newest()).find(differs);
                assert_eq!(
                    hit.replaced_at,
                    replaced_at.map(|at| at as i64),
                    "seed {seed}"
                );
            }
        }
        index.forget_before(states.newest() as i64);
        assert_eq!(index.history_bytes(), 0);
    }
}

#[test]
fn a_selection_from_pieces_equals_one_from_the_whole_range() {
    for seed in 0..2_000 {
        let (mut rng, mut states) = (Rng(seed), States(vec![BTreeMap::new()]));
        let mut index = KeyIndex::new(0);
        for revision in 1..=40 {
            states.write(&mut rng);
            states.feed(&mut index, revision);
        }
        let request = RangeRequest {
            limit: rng.below(6) as i64,
            sort_order: rng.below(3) as i32,
            sort_target: rng.below(4) as i32,
            min_mod_revision: (rng.below(2) * rng.below(30)) as i64,
            ..RangeRequest::default()
        };
        let (view, mut selection, mut from) = (View::at(40), Selection::new(&request), 0);
        while from < KEYS {
            let to = from + 1 + rng.below(9);
            selection.add(&index, &Keys::Range(key(from), key(to)), &view);
            from = to;
        }
        let whole = index.select(&Keys::Range(key(0), key(KEYS)), &view, &request);
        let [actual, expected] = [selection.finish(&request), whole]
            .map(|(hits, more)| (Vec::from_iter(hits.into_iter().map(|it| it.key)), more));
        assert_eq!(actual, expected, "seed {seed}");
    }
}
