//! The commands that multiply a namespace's shards.

use super::*;
use crate::cluster_control::builders::with_mode;

fn begin(name: &str, shards: u32, may_separate_keys: bool) -> Command {
    Command::Grow(GrowthStep::Begin {
        name: name.to_string(),
        shards,
        may_separate_keys,
    })
}

fn cancel(only: Option<Growth>) -> Command {
    let name = "main".to_string();
    Command::Grow(GrowthStep::Cancel { name, only })
}

fn namespace(harness: &TablesHarness) -> Namespace {
    harness.tables.namespace_by_name("main").unwrap().clone()
}

/// Returns a switch of the one old shard at its current revision. Every heir may become a primary.
fn switch(harness: &TablesHarness, heirs: &[ProcessId]) -> Command {
    let old = namespace(harness);
    let heirs = Vec::from_iter(heirs.iter().map(|it| it.copy()));
    let parent = SealedParent {
        revision: harness.tables.shard(old.first_shard).unwrap().revision,
        primaries: heirs.clone(),
        heirs,
    };
    let (namespace, parents) = (old.id, vec![parent]);
    Command::Grow(GrowthStep::Switch { namespace, parents })
}

/// A shard that grows to two, and whose failover to epoch 2 has begun.
fn sealed() -> (TablesHarness, ShardId, Vec<ProcessId>) {
    let (mut harness, shard, nodes) = placed();
    harness.run(begin("main", 2, true)).unwrap();
    harness.begin_failover(shard, Epoch(2));
    (harness, shard, nodes)
}

#[track_caller]
fn assert_refused(harness: &mut TablesHarness, command: Command, reason: &str) {
    let revision = harness.tables.revision();
    let refusal = harness.run(command).unwrap_err().to_string();
    assert!(refusal.contains(reason), "{refusal}");
    assert_eq!(harness.tables.revision(), revision);
}

#[test]
fn a_growth_that_would_break_an_application_is_refused_with_the_reason() {
    let mut harness = TablesHarness::default();
    harness.create("main", 4).unwrap();
    harness.create("etcd", 1).unwrap();
    let in_sync = with_mode(ReplicationMode::InSync);
    harness.create_with("flags", 1, in_sync).unwrap();
    for (command, reason) in [
        (begin("other", 8, true), "other"),
        (begin("main", 2, true), "does not shrink"),
        (begin("main", 6, true), "multiple of the current 4"),
        (begin("main", 1 << 30, true), "at most"),
        (begin("main", 8, false), "--separate-keys"),
        (begin("etcd", 2, true), "keeps its one shard"),
        (begin("flags", 2, true), "distribution"),
    ] {
        assert_refused(&mut harness, command, reason);
    }
}

#[test]
fn a_repeated_begin_changes_nothing_and_another_size_is_refused() {
    let (mut harness, _, _) = placed();
    harness.run(begin("main", 1, false)).unwrap();
    assert_eq!(namespace(&harness).growth, None);
    harness.run(begin("main", 2, true)).unwrap();
    let growing = namespace(&harness);
    harness.run(begin("main", 2, true)).unwrap();
    assert_eq!(namespace(&harness), growing);
    assert_refused(&mut harness, begin("main", 4, true), "already growing");
}

#[test]
fn a_cancellation_ends_only_its_growth_and_the_ids_are_not_reused() {
    let (mut harness, shard, _) = sealed();
    let first = namespace(&harness).growth;
    harness.run(cancel(first)).unwrap();
    assert_eq!(harness.tables.shard(shard).unwrap().children, None);
    assert_refused(&mut harness, cancel(None), "no growth to cancel");

    harness.run(begin("main", 2, true)).unwrap();
    assert_eq!(namespace(&harness).growth.unwrap().first_shard, ShardId(4));
    assert_refused(&mut harness, cancel(first), "no growth to cancel");
}

#[test]
fn the_switch_replaces_the_namespace_and_its_rows() {
    let (mut harness, shard, nodes) = sealed();
    let cluster = understudy_proto::ClusterId(1);
    harness.run(Command::Found { cluster }).unwrap();
    let (old, command) = (namespace(&harness), switch(&harness, &nodes));
    harness.run(command.clone()).unwrap();

    let (new, tables) = (namespace(&harness), &harness.tables);
    assert_eq!((new.shards, new.growth), (2, None));
    assert!(new.id > old.id && new.fingerprint_id() == old.id);
    assert!(tables.shard_is_deleted(shard) && tables.namespace(old.id).is_none());
    assert_eq!(invariants::violations(tables), Vec::<String>::new());
    for (index, epoch) in [(0, Epoch(1_000)), (1, Epoch(2_000))] {
        let row = tables.shard(new.layout().shard(index)).unwrap();
        assert_eq!(
            (row.epoch, row.primary),
            (epoch, Some(nodes[index as usize]))
        );
        assert_eq!(row.heirs.len(), 3);
        assert!(
            !new.is_epoch_of_sibling(index, epoch) && new.is_epoch_of_sibling(1 - index, epoch)
        );
        assert!(!new.is_epoch_of_sibling(index, Epoch(1)));
    }
    assert_eq!(Tables::decode(&tables.encode()).as_ref(), Ok(tables));
    let recovered = understudy_protocol::tables::recovery::recover(
        tables.clone(),
        &[],
        "m/",
        1_800_000_000_000,
    );
    assert!(recovered.unwrap().tables.shard_is_deleted(shard));
    assert_refused(&mut harness, command, "not growing");
    assert_refused(&mut harness, cancel(None), "no growth to cancel");
}

#[test]
fn a_promotion_or_a_cancellation_defeats_a_delayed_switch() {
    let (mut harness, shard, nodes) = sealed();
    let delayed = switch(&harness, &nodes);
    harness.promote(shard, Epoch(2), nodes[0], LogPosition::new(1, 4), &nodes);
    let current = switch(&harness, &nodes);
    assert_refused(&mut harness, current, "not being sealed");
    harness.begin_failover(shard, Epoch(3));
    assert!(matches!(harness.run(delayed), Err(Refusal::Changed { .. })));

    let delayed = switch(&harness, &nodes);
    harness.run(cancel(None)).unwrap();
    assert_refused(&mut harness, delayed.clone(), "not growing");
    harness.run(begin("main", 2, true)).unwrap();
    assert!(matches!(harness.run(delayed), Err(Refusal::Changed { .. })));
}

#[test]
fn the_heirs_must_be_candidates_and_include_the_primary() {
    let (mut harness, shard, nodes) = sealed();
    let without_primary = switch(&harness, &nodes[1..]);
    assert_refused(&mut harness, without_primary, "may lack writes");
    let copy = nodes[2].copy();
    harness.change(shard, RowOp::MarkJoining { copy }).unwrap();
    let with_joining = switch(&harness, &nodes);
    assert_refused(&mut harness, with_joining, "may lack writes");
    harness.run(switch(&harness, &nodes[..2])).unwrap();
}
