//! Tests the rules for merging and for expiring objects, on two branches of a log in memory.

use super::*;
use crate::evaluate::perform;
use crate::outcome::OpResult;
use crate::request::Precondition;
use understudy_proto::{ClientId, NamespaceId, RequestId};

const KEY: Bytes = Bytes::from_static(b"cart");

/// One branch of the log. Epoch 1 is shared, epoch 2 is orphaned, and epoch 3 is the new primary's.
#[derive(Default)]
struct Branch {
    objects: BTreeMap<Bytes, Object>,
    marks: Marks,
    /// The position of each merged record, and that of its orphan.
    merged: BTreeMap<LogPosition, LogPosition>,
    version: u64,
    now_ms: u64,
}

impl Branch {
    fn with(shared: &[Op]) -> Branch {
        let mut branch = Branch::default();
        branch.run(1, shared);
        branch
    }

    fn run(&mut self, epoch: u64, ops: &[Op]) -> RequestBody {
        self.version += 1;
        let position = LogPosition::new(epoch, self.version);
        let id = RequestId {
            client: ClientId(epoch.into()),
            sequence: Sequence(self.version),
        };
        let request = Request::new(id, NamespaceId(1), ops.to_vec(), Vec::new(), Sequence(0));
        let (mut body, written) = perform(request, position, |key| self.object(key)).unwrap();
        self.store(written);
        self.marks.add_request(&body, position);
        body.changes.retain(|it| !ttl::is_index_key(&it.key));
        body
    }

    fn store(&mut self, written: Written) {
        for (key, object) in written.after {
            match object {
                Some(object) => self.objects.insert(key, object),
                None => self.objects.remove(&key),
            };
        }
    }

    /// Merges the orphan, and returns its results on this branch.
    fn merge(&mut self, orphan: &RequestBody) -> Option<Outcome> {
        self.version += 1;
        let position = LogPosition::new(3, self.version);
        let merged = merge(orphan, position, &self.marks, self).unwrap()?;
        let mut body = orphan.clone();
        (body.changes, body.earlier) = (
            merged.changes,
            vec![LogPosition::new(2, orphan.id.sequence.0)],
        );
        self.marks.add_request(&body, position);
        self.merged.insert(position, body.earlier[0]);
        self.store(merged.written);
        Some(merged.outcome)
    }
}

impl History for Branch {
    fn object(&self, key: &Bytes) -> Result<Option<Object>, StoreError> {
        Ok(self.objects.get(key).cloned())
    }

    fn is_shared(&self, here: LogPosition) -> bool {
        here.epoch.0 == 1
    }

    fn is_same_write(&self, seen: LogPosition, here: LogPosition) -> Result<bool, StoreError> {
        Ok(seen == here || self.merged.get(&here) == Some(&seen))
    }

    fn was_seen(&self, here: LogPosition) -> Result<bool, StoreError> {
        Ok(self.is_shared(here) || self.merged.contains_key(&here))
    }

    fn may_have_reached(&self, at_ms: u64) -> bool {
        self.now_ms >= at_ms
    }
}

fn add(name: &'static str, delta: i64) -> Op {
    let (key, name) = (KEY, name.into());
    Op::Add {
        no_result: false,
        key,
        name,
        delta,
    }
}

fn set(name: &'static str, value: &'static str) -> Op {
    let (key, name, value) = (KEY, name.into(), value.into());
    Op::SetComponent { key, name, value }
}

fn remove(name: &'static str) -> Op {
    let (key, name) = (KEY, name.into());
    Op::RemoveComponent { key, name }
}

fn put(value: &'static str) -> Op {
    let (key, value) = (KEY, value.into());
    Op::Put { key, value }
}

fn delete() -> Op {
    Op::Delete { key: KEY }
}

fn expire(at_ms: u64, only_if_unset: bool) -> Op {
    Op::Expire {
        key: KEY,
        after_ms: at_ms,
        at_ms,
        only_if_unset,
    }
}

fn counter(value: i64) -> Option<Outcome> {
    Some(Outcome::Applied(
        [OpResult::Counter(value)].into_iter().collect(),
    ))
}

/// Returns the orphan, and the new branch after one request for each operation in `later`.
fn diverge(shared: &[Op], orphan: &[Op], later: &[Op]) -> (RequestBody, Branch) {
    let mut here = Branch::with(shared);
    for op in later {
        here.run(3, std::slice::from_ref(op));
    }
    (Branch::with(shared).run(2, orphan), here)
}

fn merges(shared: &[Op], orphan: &[Op], later: &[Op]) -> bool {
    let (orphan, mut here) = diverge(shared, orphan, later);
    here.merge(&orphan).is_some()
}

#[test]
fn an_addition_is_merged_with_its_result_on_this_branch() {
    let (orphan, mut here) = diverge(&[add("a", 1)], &[add("a", 2)], &[add("a", 10)]);
    assert_eq!(Some(orphan.outcome.clone()), counter(3));
    assert_eq!(here.merge(&orphan), counter(13));
    assert!(merges(&[], &[add("a", 1)], &[add("a", 1)]));
    assert!(merges(
        &[],
        &[add("a", 1), Op::Get { key: KEY }],
        &[add("b", 1)]
    ));
}

#[test]
fn other_changes_need_an_unchanged_component() {
    let shared = [set("a", "0"), set("b", "0")];
    assert!(merges(&shared, &[set("a", "1")], &[set("b", "2")]));
    assert!(merges(&shared, &[remove("a")], &[remove("b")]));
    assert!(!merges(&shared, &[set("a", "1")], &[set("a", "0")]));
    assert!(!merges(&shared, &[set("c", "1")], &[set("c", "2")]));
}

#[test]
fn a_merge_removes_no_component_that_the_orphan_did_not_see() {
    for orphan in [put("v"), delete(), remove("b")] {
        assert!(!merges(&[add("a", 1)], &[orphan], &[add("b", 1)]));
    }
}

#[test]
fn a_merge_revives_nothing_that_a_client_removed() {
    let shared = [add("a", 1), add("z", 1)];
    assert!(!merges(&shared, &[add("a", 1)], &[remove("a")]));
    assert!(!merges(
        &shared,
        &[add("a", 1)],
        &[remove("a"), add("a", 5)]
    ));
    assert!(!merges(
        &shared,
        &[add("b", 1)],
        &[add("b", 1), remove("b")]
    ));

    assert!(!merges(&shared, &[add("b", 1)], &[delete(), add("a", 1)]));
    assert!(!merges(&[put("1")], &[add("b", 1)], &[put("2")]));
}

#[test]
fn a_merge_obeys_the_limits_of_a_new_request() {
    assert!(!merges(&[], &[add("a", 1)], &[add("a", i64::MAX)]));
    assert!(!merges(&[], &[add("a", 1)], &[set("a", "text")]));
}

#[test]
fn a_request_with_a_condition_is_not_merged() {
    let (mut orphan, mut here) = diverge(&[], &[add("a", 1)], &[add("a", 1)]);
    let (key, absent) = (KEY, true);
    orphan
        .preconditions
        .push(Precondition::Absent { key, absent });
    assert_eq!(here.merge(&orphan), None);
}

#[test]
fn a_chain_of_orphans_is_merged_in_order() {
    let (mut old, mut here) = (Branch::with(&[]), Branch::with(&[]));
    here.run(3, &[add("n", 10)]);
    for op in [
        add("n", 1),
        set("s", "1"),
        set("s", "2"),
        remove("s"),
        add("s", 1),
    ] {
        assert!(here.merge(&old.run(2, &[op])).is_some());
    }
    assert_eq!(here.merge(&old.run(2, &[add("n", 1)])), counter(12));
    // The orphan removed a counter of 2, which is 12 here.
    assert_eq!(here.merge(&old.run(2, &[remove("n")])), None);
}

#[test]
fn a_merge_keeps_the_later_expiry_time_and_one_index_entry() {
    let cases = [
        (vec![add("a", 1)], 200, Some(200)),
        (vec![add("a", 1), expire(300, true)], 200, Some(200)),
        (vec![add("a", 1), expire(150, false)], 200, Some(200)),
        (vec![add("a", 1), expire(300, false)], 200, Some(300)),
        (vec![add("a", 1), expire(300, false)], 0, None),
    ];
    for (ops, renewed_to, expected) in cases {
        let shared = [add("a", 1), expire(100, false)];
        let (orphan, mut here) = diverge(&shared, &ops, &[expire(renewed_to, false)]);
        assert!(here.merge(&orphan).is_some());
        assert_eq!(here.objects[&KEY].expires_at_ms(), expected);
        let entries: Vec<_> = here
            .objects
            .keys()
            .filter_map(ttl::parse_index_key)
            .collect();
        assert_eq!(entries, Vec::from_iter(expected.map(|at_ms| (at_ms, KEY))));
    }
}

#[test]
fn an_addition_does_not_reach_the_successor_of_an_expired_counter() {
    let window = |at_ms| [add("n", 1), expire(at_ms, true)];
    let shortened = (&[add("n", 1)][..], &[expire(100, false)][..]);
    for (shared, later) in [(&window(100)[..], &[][..]), (&[], &[]), shortened] {
        let (orphan, mut here) = diverge(shared, &window(100), later);
        here.objects.clear();
        here.now_ms = 150;
        here.run(3, &window(250));
        assert_eq!(here.merge(&orphan), None);
    }
}

#[test]
fn a_merge_does_not_shorten_the_life_of_later_writes() {
    let later = [add("b", 1)];
    assert!(!merges(&[add("a", 1)], &[expire(100, false)], &later));
    let expiring = [add("a", 1), expire(200, false)];
    assert!(!merges(&expiring, &[expire(100, false)], &later));
    assert!(merges(&expiring, &[expire(300, false)], &later));
    assert!(merges(&expiring, &[expire(0, false)], &later));
}

#[test]
fn a_merge_does_not_shorten_the_life_of_the_orphan() {
    let later = [add("a", 1), expire(100, false)];
    assert!(!merges(&[], &[add("b", 1)], &later));
    assert!(!merges(&[], &[add("a", 1), expire(900, true)], &later));
    assert!(merges(&[], &[add("a", 1), expire(90, true)], &later));
    assert!(merges(&[], &[add("a", 1), expire(900, false)], &later));
}
