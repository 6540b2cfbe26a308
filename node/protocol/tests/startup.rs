//! Tests the startup check. Corruption of a stored replica is found and repaired from the last records of the log, or
//! reported as unrepairable. The check never undoes later writes.

use bytes::Bytes;
use proptest::prelude::*;
use understudy_proto::limits::START_CHECK_BYTES_MAX;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId, Version};
use understudy_protocol::object::Object;
use understudy_protocol::record::Format;
use understudy_protocol::request::Op;
use understudy_protocol::startup::{StartupFindings, Window, check};
use understudy_protocol::store::{Batch, StoreChange, StoreError, Stored};
use understudy_protocol::testing::{History, MemoryStore, Part};

const SHARD: ShardId = ShardId(3);

/// A stored replica, and the history that says what it should contain.
struct StoredReplica {
    history: History,
    store: MemoryStore,
    batches: u64,
}

impl StoredReplica {
    fn new() -> StoredReplica {
        let mut replica = StoredReplica {
            history: History::new(SHARD),
            store: MemoryStore::new(),
            batches: 0,
        };
        replica.history.format = Format::Short;
        let start = replica.history.start_epoch();
        replica.write(start);
        replica
    }

    fn run(&mut self, ops: Vec<Op>) {
        let changes = self.history.run(ops, vec![]);
        self.write(changes);
    }

    fn put(&mut self, key: &'static str, value: &'static str) {
        let changes = self.history.put(key, value);
        self.write(changes);
    }

    fn write(&mut self, changes: Vec<StoreChange>) {
        self.batches += 1;
        let batch = Batch {
            shard: SHARD,
            number: self.batches,
            changes,
        };
        self.store.write(batch).unwrap();
        self.store.sync();
    }

    fn check(&mut self, records_max: usize) -> Result<StartupFindings, StoreError> {
        let saved = self.store.open_shard(SHARD).unwrap();
        let window = Window {
            records_max,
            bytes_max: usize::MAX,
        };
        check(SHARD, &saved, &self.store, window)
    }

    /// Runs the check, applies its repairs, and asserts that the replica then matches the log.
    fn repair(&mut self, records_max: usize) -> StartupFindings {
        let findings = self.check(records_max).unwrap();
        assert!(!findings.must_rebuild(), "{findings:?}");
        self.batches = 0;
        self.write(findings.repairs.clone());
        let after = self.check(records_max).unwrap();
        assert_eq!((after.repairs, after.mismatches), (vec![], vec![]));
        for (key, object) in &self.history.objects {
            let stored = self.store.object(SHARD, 0, key).unwrap();
            assert_eq!(stored.as_ref(), Some(object), "{key:?}");
        }
        let all = self.store.objects_after(SHARD, 0, None, usize::MAX);
        assert_eq!(all.unwrap().items.len(), self.history.objects.len());
        findings
    }

    fn lose(&mut self, key: &str) {
        assert!(self.store.lose_object(SHARD, 0, key.as_bytes()));
    }

    /// Overwrites an object's bytes with an earlier version.
    fn roll_back(&mut self, key: &'static str, old: &Object) {
        let part = Part::Object(0, Bytes::from(key));
        let bytes = old.encode().to_vec();
        assert!(self.store.damage(SHARD, &part, |b| *b = bytes.clone()));
    }

    fn object(&self, key: &str) -> Object {
        self.history.objects[key.as_bytes()].clone()
    }
}

fn add(key: &'static str, delta: i64) -> Op {
    Op::Add {
        key: key.into(),
        name: "n".into(),
        delta,
        no_result: false,
    }
}

fn expire(key: &'static str, at_ms: u64) -> Op {
    Op::Expire {
        key: key.into(),
        after_ms: 0,
        at_ms,
        only_if_unset: false,
    }
}

fn append(key: &'static str, data: &'static str) -> Op {
    Op::Append {
        key: key.into(),
        name: "list".into(),
        data: data.into(),
    }
}

fn set(key: &'static str, name: &'static str, value: &'static str) -> Op {
    Op::SetComponent {
        key: key.into(),
        name: name.into(),
        value: value.into(),
    }
}

#[test]
fn intact_replica_needs_no_repair() {
    let mut replica = StoredReplica::new();
    replica.put("x", "1");
    replica.run(vec![add("c", 5), append("x", "tail")]);
    replica.run(vec![Op::Delete { key: "x".into() }]);
    let findings = replica.check(100).unwrap();
    assert_eq!(findings.examined, 4);
    assert_eq!((findings.repairs, findings.mismatches), (vec![], vec![]));
}

#[test]
fn a_lost_object_is_set_to_the_last_write_and_never_to_an_older_one() {
    let mut replica = StoredReplica::new();
    replica.put("x", "1");
    let first = replica.object("x");
    replica.put("x", "2");
    replica.put("y", "other");
    replica.lose("x");
    let findings = replica.repair(100);
    assert_eq!(findings.mismatches[0].last, LogPosition::new(1, 3));
    // The same holds if the older value is stored instead, and if the check sees only the later record.
    replica.roll_back("x", &first);
    replica.repair(100);
    replica.lose("x");
    replica.repair(2);
}

#[test]
fn write_outside_the_checked_window_is_not_undone() {
    let mut replica = StoredReplica::new();
    replica.put("x", "1");
    replica.put("x", "2");
    for _ in 0..5 {
        replica.put("y", "more");
    }
    let findings = replica.repair(3);
    assert_eq!((findings.examined, findings.repairs), (3, vec![]));
}

#[test]
fn resurrected_object_is_deleted_again() {
    let mut replica = StoredReplica::new();
    replica.put("x", "1");
    let old = replica.object("x");
    replica.put("x", "2");
    replica.run(vec![Op::Delete { key: "x".into() }]);
    replica.write(vec![StoreChange::PutObject {
        generation: 0,
        key: "x".into(),
        object: Some(old),
    }]);
    replica.repair(100);
}

#[test]
fn additions_and_appends_are_replayed_on_the_stored_object() {
    let mut replica = StoredReplica::new();
    replica.run(vec![add("c", 5), append("c", "a")]);
    let stale = replica.object("c");
    replica.run(vec![add("c", 6), append("c", "b")]);
    replica.run(vec![add("c", 7), append("c", "c"), set("c", "s", "v")]);
    replica.roll_back("c", &stale);
    replica.repair(100);
    // The record that created the object is outside the window, but the stored object is the one that the next record
    // found.
    replica.roll_back("c", &stale);
    replica.repair(2);
    // That record is inside the window, so the stored object is not needed.
    replica.lose("c");
    replica.repair(100);
}

#[test]
fn object_that_the_window_does_not_determine_is_not_guessed() {
    let mut replica = StoredReplica::new();
    replica.put("x", "1");
    replica.run(vec![set("x", "a", "old")]);
    replica.run(vec![set("x", "b", "new")]);
    replica.lose("x");
    let findings = replica.check(1).unwrap();
    assert!(findings.must_rebuild() && findings.repairs.is_empty());
    assert!(!findings.mismatches[0].repaired);
    replica.repair(100);
}

#[test]
fn a_lost_object_is_noticed_if_its_last_write_only_removed_the_expiry_time() {
    let mut replica = StoredReplica::new();
    replica.put("a", "1");
    replica.run(vec![expire("a", 0)]);
    replica.lose("a");
    assert!(replica.check(1).unwrap().must_rebuild());
}

#[test]
fn corrupt_value_is_repaired_in_the_object_that_names_its_writer() {
    let mut replica = StoredReplica::new();
    replica.run(vec![set("x", "a", "old"), set("x", "b", "old")]);
    replica.run(vec![set("x", "a", "new")]);
    let mut damaged = replica.object("x");
    let at = damaged.find(b"a").unwrap();
    damaged.components[at].value = understudy_protocol::object::Value::Counter(9);
    replica.roll_back("x", &damaged);
    replica.repair(1);
    let part = Part::Object(0, Bytes::from("x"));
    replica
        .store
        .damage(SHARD, &part, |bytes| bytes.truncate(3));
    replica.repair(100);
}

#[test]
fn corrupt_dedup_entry_is_repaired_and_a_missing_one_may_have_expired() {
    let mut replica = StoredReplica::new();
    replica.put("x", "1");
    replica.put("x", "2");
    let id = |sequence| RequestId {
        client: ClientId(u128::from(SHARD.0) + 1),
        sequence: Sequence(sequence),
    };
    let entry = replica.store.dedup(SHARD, 0, id(1)).unwrap();
    let part = Part::Dedup(0, id(1));
    replica.store.damage(SHARD, &part, |bytes| bytes[5] ^= 1);
    assert_eq!(replica.repair(100).dedup_repaired, 1);
    assert_eq!(replica.store.dedup(SHARD, 0, id(1)), Ok(entry));
    replica.store.damage(SHARD, &part, |bytes| bytes.clear());
    assert_eq!(replica.repair(100).dedup_repaired, 1);
    replica.write(vec![StoreChange::PutDedup {
        generation: 0,
        id: id(2),
        entry: None,
    }]);
    assert_eq!(replica.repair(100).dedup_repaired, 0);
}

#[test]
fn a_damaged_log_is_an_error() {
    let mut replica = StoredReplica::new();
    for _ in 0..5 {
        replica.put("x", "1");
    }
    let part = Part::Record(0, Version(3));
    let mut damaged = replica.store.clone();
    assert!(damaged.damage(SHARD, &part, |bytes| bytes[40] ^= 1));
    replica.store = damaged;
    assert!(matches!(replica.check(100), Err(StoreError::Corrupt(_))));
    assert!(replica.check(3).is_ok(), "the record is outside the window");

    // Replace the record with one from another history.
    let mut other = StoredReplica::new();
    other.put("x", "1");
    other.put("x", "other");
    let foreign = other.history.records[2].bytes.to_vec();
    replica
        .store
        .damage(SHARD, &part, |bytes| *bytes = foreign.clone());
    let error = replica.check(100).unwrap_err().to_string();
    assert!(error.contains("record 4: it follows 1.3"), "{error}");
}

#[test]
fn replicas_share_the_startup_read_budget_and_each_checks_its_tail() {
    let one = Window::per_replica(1);
    assert_eq!((one.records_max, one.bytes_max), (1_000, 8 << 20));
    assert_eq!(Window::per_replica(0), one);
    let many = Window::per_replica(1_000);
    assert_eq!(
        (many.records_max, many.bytes_max),
        (100, START_CHECK_BYTES_MAX / 1_000)
    );
    let very_many = Window::per_replica(100_000);
    assert_eq!(
        (very_many.records_max, very_many.bytes_max),
        (16, 64 * 1024)
    );

    // The newest record is always checked, however large it is.
    let mut replica = StoredReplica::new();
    replica.put("x", "1");
    replica.put("x", "2");
    let saved = replica.store.open_shard(SHARD).unwrap();
    let narrow = Window {
        records_max: usize::MAX,
        bytes_max: 1,
    };
    assert_eq!(
        check(SHARD, &saved, &replica.store, narrow)
            .unwrap()
            .examined,
        1
    );
}

#[test]
fn an_end_that_contradicts_the_epochs_is_an_error() {
    let mut replica = StoredReplica::new();
    replica.put("x", "1");
    let start = replica.history.start_epoch();
    replica.write(start[1..].to_vec());
    let error = replica.check(100).unwrap_err().to_string();
    assert!(error.contains("its epoch began at 1.1"), "{error}");
}

fn op() -> impl Strategy<Value = Op> {
    let key = || prop_oneof![Just("x"), Just("y")];
    prop_oneof![
        key().prop_map(|key| Op::Put {
            key: key.into(),
            value: "v".into()
        }),
        key().prop_map(|key| Op::Delete { key: key.into() }),
        key().prop_map(|key| set(key, "a", "1")),
        key().prop_map(|key| Op::RemoveComponent {
            key: key.into(),
            name: "a".into()
        }),
        (key(), -2..3i64).prop_map(|(key, delta)| add(key, delta)),
        key().prop_map(|key| append(key, "data")),
        (key(), 0..3u64).prop_map(|(key, at_ms)| expire(key, at_ms)),
    ]
}

proptest! {
    /// For any history, and any earlier value stored in place of an object: with the entire log in the window, the
    /// object is repaired exactly. With a part of the log, it is repaired exactly or reported. An intact replica is
    /// left alone.
    #[test]
    fn any_rolled_back_object_is_repaired_or_reported(
        requests in proptest::collection::vec(proptest::collection::vec(op(), 1..4), 1..10),
        back_to in 0..10usize,
        records_max in 1..12usize,
        upgrade_at in 0..10usize,
    ) {
        let mut copy = StoredReplica::new();
        let mut times = vec![];
        for ops in requests {
            copy.history.format = if times.len() < upgrade_at { Format::Whole } else { Format::Short };
            times.push(copy.history.objects.clone());
            copy.run(ops);
        }
        prop_assert_eq!(copy.check(records_max).unwrap().repairs, vec![]);
        prop_assert_eq!(copy.check(records_max).unwrap().mismatches, vec![]);
        let then = times[back_to.min(times.len() - 1)].get(&b"x"[..]).cloned();
        copy.write(vec![StoreChange::PutObject {
            generation: 0,
            key: "x".into(),
            object: then.clone(),
        }]);
        let findings = copy.check(records_max).unwrap();
        let right = copy.history.objects.get(&b"x"[..]).cloned();
        for repair in &findings.repairs {
            if let StoreChange::PutObject { object, .. } = repair {
                prop_assert_eq!(object, &right);
            }
        }
        prop_assert_eq!(then == right && !findings.mismatches.is_empty(), false);
        copy.repair(usize::MAX);
    }
}
