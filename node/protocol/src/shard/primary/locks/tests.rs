//! Compares the lock table with a list of requests that is searched in full.

use super::*;
use crate::request::{Call, Precondition, internal_request};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use understudy_proto::LogPosition;

const KEYS: [&str; 4] = ["a", "ab", "b", "c"];
const PREFIXES: [&str; 4] = ["", "a", "ab", "d"];

/// What a request asks for. A key may occur several times.
#[derive(Clone, Debug)]
enum Ask {
    Keys(Vec<(&'static str, Access)>),
    Prefix(&'static str),
}

impl Ask {
    fn wanted(&self) -> Wanted {
        match self {
            Ask::Keys(keys) => {
                let keys = Vec::from_iter(keys.iter().map(|it| (Bytes::from(it.0), it.1)));
                Wanted::of_keys(keys.iter().map(|(key, access)| (key, *access)))
            }
            Ask::Prefix(prefix) => Wanted::Prefix(Bytes::from(*prefix)),
        }
    }

    fn has(&self, key: &str, access: Access) -> bool {
        matches!(self, Ask::Keys(keys) if keys.contains(&(key, access)))
    }

    fn conflicts_with(&self, other: &Ask) -> bool {
        match (self, other) {
            // Neither holds a lock, and each deletes whatever the other has left.
            (Ask::Prefix(_), Ask::Prefix(_)) => false,
            (Ask::Prefix(prefix), Ask::Keys(keys)) | (Ask::Keys(keys), Ask::Prefix(prefix)) => {
                keys.iter().any(|(key, _)| key.starts_with(prefix))
            }
            (Ask::Keys(keys), _) => keys.iter().any(|(key, access)| {
                other.has(key, Access::Exclusive)
                    || (*access == Access::Exclusive && other.has(key, Access::Shared))
            }),
        }
    }
}

/// The requests in the order of their arrival, and whether each holds its locks.
#[derive(Default)]
struct Model(Vec<(Ticket, Ask, bool)>);

impl Model {
    fn is_blocked(&self, ask: &Ask, before: usize) -> bool {
        self.0[..before].iter().any(|it| it.1.conflicts_with(ask))
    }

    fn next_turn(&self) -> Option<usize> {
        (0..self.0.len()).find(|at| !self.0[*at].2 && !self.is_blocked(&self.0[*at].1, *at))
    }

    fn holder(&self, key: &str, access: Access) -> Option<Ticket> {
        let holder = self.0.iter().find(|it| it.2 && it.1.has(key, access));
        holder.map(|it| it.0)
    }
}

#[derive(Clone, Debug)]
enum Step {
    Enqueue(Ask),
    Release(Index),
    Grant,
    Postpone,
}

fn step() -> impl Strategy<Value = Step> {
    let key = (
        select(&KEYS[..]),
        select(vec![Access::Exclusive, Access::Shared]),
    );
    prop_oneof![
        4 => vec(key, 0..4).prop_map(|keys| Step::Enqueue(Ask::Keys(keys))),
        1 => select(&PREFIXES[..]).prop_map(|prefix| Step::Enqueue(Ask::Prefix(prefix))),
        4 => any::<Index>().prop_map(Step::Release),
        6 => Just(Step::Grant),
        1 => Just(Step::Postpone),
    ]
}

fn apply(step: Step, locks: &mut Locks, model: &mut Model) {
    match step {
        Step::Enqueue(ask) => {
            let is_blocked = model.is_blocked(&ask, model.0.len());
            assert_eq!(locks.would_wait(&ask.wanted()), is_blocked);
            model.0.push((locks.enqueue(ask.wanted(), 10), ask, false));
        }
        Step::Release(_) if model.0.is_empty() => {}
        Step::Release(index) => {
            let (ticket, ..) = model.0.remove(index.index(model.0.len()));
            locks.release(ticket);
            assert!(!locks.requests.contains_key(&ticket));
        }
        Step::Grant | Step::Postpone => {
            let at = model.next_turn();
            assert!(at.is_none() || locks.has_candidates());
            assert_eq!(locks.next_turn(), at.map(|at| model.0[at].0));
            let Some(at) = at else { return };
            let (ticket, ask, is_held) = &mut model.0[at];
            match (step, ask) {
                (Step::Postpone, _) => locks.postpone(vec![*ticket]),
                (_, Ask::Prefix(_)) => locks.release(model.0.remove(at).0),
                (_, Ask::Keys(_)) => {
                    locks.hold(*ticket);
                    *is_held = true;
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1_000,
        rng_seed: RngSeed::Fixed(77),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_table_grants_what_the_model_grants(steps in vec(step(), 0..80)) {
        let (mut locks, mut model) = (Locks::default(), Model::default());
        for step in steps {
            apply(step, &mut locks, &mut model);
            prop_assert_eq!(locks.len(), model.0.len());
            for key in KEYS {
                let writer = model.holder(key, Access::Exclusive);
                let holder = writer.or(model.holder(key, Access::Shared));
                prop_assert_eq!(locks.writer(key.as_bytes()), writer);
                prop_assert_eq!(locks.is_held(key.as_bytes()), holder.is_some());
            }
        }
        model.0.iter().for_each(|it| locks.release(it.0));
        prop_assert!(locks.is_empty() && locks.queues.is_empty() && locks.prefixes.is_empty());
        prop_assert_eq!(locks.bytes(), 0);
    }
}

#[test]
fn a_request_locks_what_it_writes_exclusively_and_no_reserved_key() {
    let [both, read, tested] = ["both", "read", "tested"].map(Bytes::from);
    let reserved = Bytes::from_static(b"\xff\xffc");
    let mut ops = Vec::from_iter([&both, &read].map(|key| Op::Get { key: key.clone() }));
    ops.extend([&both, &reserved].map(|key| Op::Delete { key: key.clone() }));
    let mut request = internal_request(LogPosition::ZERO, ops);
    request.preconditions.push(Precondition::Absent {
        key: tested.clone(),
        absent: true,
    });
    let expected = [
        (both, Access::Exclusive),
        (read, Access::Shared),
        (tested, Access::Shared),
    ];
    assert_eq!(Wanted::of(&request).keys(), expected);
}

#[test]
fn a_function_other_than_the_prefix_deletion_waits_for_all_keys() {
    for (function, expected) in [(DELETE_PREFIX, "input"), ("other", "")] {
        let mut request = internal_request(LogPosition::ZERO, Vec::new());
        request.call = Some(Box::new(Call {
            function: function.into(),
            input: "input".into(),
            first_attempt: true,
        }));
        assert!(matches!(Wanted::of(&request), Wanted::Prefix(prefix) if prefix == expected));
    }
}
