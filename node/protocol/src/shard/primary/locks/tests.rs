//! Compares the lock table with a list of requests that is searched in full.

use super::*;
use crate::computed::DELETE_PREFIX;
use crate::request::{Call, Op, Precondition, internal_request};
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

    fn access(&self, key: &str) -> Option<Access> {
        let Ask::Keys(keys) = self else { return None };
        let accesses = keys.iter().filter(|it| it.0 == key).map(|it| it.1);
        accesses.reduce(|one, other| if one == other { one } else { Access::Exclusive })
    }

    fn conflicts_with(&self, other: &Ask) -> bool {
        match (self, other) {
            // Neither holds a lock, and each deletes whatever the other has left.
            (Ask::Prefix(_), Ask::Prefix(_)) => false,
            (Ask::Prefix(prefix), Ask::Keys(keys)) | (Ask::Keys(keys), Ask::Prefix(prefix)) => {
                keys.iter().any(|(key, _)| key.starts_with(prefix))
            }
            (Ask::Keys(keys), _) => keys.iter().any(|(key, access)| {
                other
                    .access(key)
                    .is_some_and(|it| it == Access::Exclusive || it != *access)
            }),
        }
    }
}

/// The requests in the order of their turns, and whether each holds its locks.
#[derive(Default)]
struct Model(Vec<(Ticket, Ask, bool)>);

impl Model {
    fn is_blocked(&self, locks: &Locks, ask: &Ask, before: usize) -> bool {
        let mut others = self.0.iter().enumerate();
        others.any(|(at, it)| {
            (it.2 || (at < before && !locks.is_parked(it.0))) && it.1.conflicts_with(ask)
        })
    }

    fn next_turn(&self, locks: &Locks) -> Option<usize> {
        let free = (0..self.0.len())
            .filter(|at| !self.0[*at].2 && !self.is_blocked(locks, &self.0[*at].1, *at));
        free.min_by_key(|at| self.0[*at].0)
    }

    /// A reader of one key follows the first reader that waits for that key.
    fn place_for(&self, locks: &Locks, ticket: Ticket, ask: &Ask) -> Option<usize> {
        let [key] = Vec::from_iter(KEYS.iter().filter(|it| ask.access(it).is_some()))[..] else {
            return None;
        };
        let reads =
            |ticket, ask: &Ask| ask.access(key) == Some(Access::Shared) && !locks.is_parked(ticket);
        let first = self.0.iter().position(|it| !it.2 && reads(it.0, &it.1))?;
        (reads(ticket, ask) && locks.prefixes.is_empty()).then_some(first + 1)
    }
}

#[derive(Clone, Debug)]
enum Step {
    Enqueue(Ask),
    Release(Index),
    Grant,
    Postpone,
    SetStuck(Index),
}

fn step() -> impl Strategy<Value = Step> {
    let key = (
        select(&KEYS[..]),
        select(vec![Access::Exclusive, Access::Shared, Access::Add]),
    );
    prop_oneof![
        4 => vec(key, 0..4).prop_map(|keys| Step::Enqueue(Ask::Keys(keys))),
        1 => select(&PREFIXES[..]).prop_map(|prefix| Step::Enqueue(Ask::Prefix(prefix))),
        4 => any::<Index>().prop_map(Step::Release),
        6 => Just(Step::Grant),
        1 => Just(Step::Postpone),
        1 => any::<Index>().prop_map(Step::SetStuck),
    ]
}

fn apply(step: Step, locks: &mut Locks, model: &mut Model) {
    match step {
        Step::Enqueue(ask) => {
            let is_blocked = model.is_blocked(locks, &ask, model.0.len());
            assert_eq!(locks.would_wait(&ask.wanted()), is_blocked);
            let ticket = locks.enqueue(ask.wanted(), 10, true);
            let at = model
                .place_for(locks, ticket, &ask)
                .unwrap_or(model.0.len());
            model.0.insert(at, (ticket, ask, false));
        }
        Step::Release(_) | Step::SetStuck(_) if model.0.is_empty() => {}
        Step::SetStuck(index) => {
            let stuck = Some(index.get(&model.0)).filter(|it| it.2);
            locks.set_stuck(stuck.map(|it| it.0).as_slice());
            for (ticket, ask, is_held) in &model.0 {
                let is_parked = !is_held && stuck.is_some_and(|it| it.1.conflicts_with(ask));
                assert_eq!(locks.is_parked(*ticket), is_parked);
            }
        }
        Step::Release(index) => {
            let (ticket, ..) = model.0.remove(index.index(model.0.len()));
            locks.release(ticket);
            assert!(!locks.requests.contains_key(&ticket));
        }
        Step::Grant | Step::Postpone => {
            let at = model.next_turn(locks);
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
                let held_as = model.0.iter().filter(|it| it.2).find_map(|it| it.1.access(key));
                prop_assert_eq!(locks.holders(key.as_bytes()).map(|it| it.0), held_as);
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
