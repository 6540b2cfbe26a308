//! Tests the lease claims, assignment requests and reports that a process makes for its replicas, and which replica a
//! hand-over applies to.

use crate::replicas::process::{Process, SHARD, assignment, process, put};
use understudy_proto::{
    ClientId, Epoch, LogPosition, NamespaceId, ProcessId, RequestId, Revision, Sequence,
};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::control::message::{self, AssignmentRequest};
use understudy_protocol::replicas::Notice;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::effect::{self, Caller, Input};
use understudy_protocol::shard::message::{Branch, BranchMode, Message};
use understudy_protocol::store::{Batch, NO_GENERATION, StoreChange, StoreError};
use understudy_protocol::time::{Duration, Instant};

#[test]
fn assignment_opens_a_replica_only_on_a_store_that_it_names() {
    let mut process1 = Process::new(process(1, 1));
    let elsewhere = assignment(1, 1, process(2, 1), &[process(3, 1).copy()]);
    assert!(!process1.copies.must_open(SHARD, &elsewhere));
    process1.assign(elsewhere);
    assert!(process1.copies.get(SHARD).is_none());
    let here = assignment(2, 1, process(2, 1), &[process(1, 1).copy()]);
    assert!(process1.copies.must_open(SHARD, &here));
    process1.assign(here.clone());
    assert!(!process1.copies.must_open(SHARD, &here));
}

#[test]
fn primary_claims_its_lease_and_releases_it_when_sealed() {
    let me = process(1, 1);
    let mut primary = Process::new(me);
    let notices = primary.assign(assignment(1, 4, me, &[]));
    assert_eq!(notices[0], Notice::Claim(SHARD, Epoch(4)));
    assert_eq!(primary.copies.claim(SHARD), Some(Epoch(4)));
    let sealed = primary.step(Input::Seal(effect::Seal {
        caller: Caller(1),
        epoch: Epoch(5),
        hand_over: None,
        grace: None,
    }));
    assert_eq!(sealed, vec![Notice::Release(SHARD)]);
    assert_eq!(primary.copies.claim(SHARD), None);
}

#[test]
fn assignment_request_is_sent_once_and_withdrawn_by_the_next_assignment() {
    let (old, new) = (process(1, 1), process(1, 2));
    let mut restarted = Process::new(new);
    restarted.assign(assignment(1, 4, old, &[]));
    let request = AssignmentRequest::NewEpoch {
        shard: SHARD,
        epoch: Epoch(4),
        at_least: Epoch(5),
    };
    let mut requests = restarted.step(Input::Tick);
    restarted.now = restarted.now + Duration::from_millis(300);
    requests.extend(restarted.step(Input::Tick));
    assert_eq!(requests, vec![Notice::Request(request)]);
    // An old assignment does not satisfy the request.
    assert_eq!(restarted.assign(assignment(1, 4, old, &[])), vec![]);
    let notices = restarted.assign(assignment(2, 5, new, &[]));
    assert_eq!(
        notices,
        vec![Notice::Withdraw(request), Notice::Claim(SHARD, Epoch(5))]
    );
}

#[test]
fn a_replica_that_was_deleted_is_reported_as_gone_and_deleted_once() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut deleted = Process::new(me);
    deleted.assign(assignment(1, 4, me, &[]));
    assert_eq!(deleted.reported(), vec![true]);
    assert!(deleted.copies.get(SHARD).unwrap().report().durable > LogPosition::ZERO);
    deleted.assign(assignment(2, 5, other, &[]));
    assert_eq!(deleted.reported(), vec![true]);
    let revision = Revision(2);
    deleted.step(Input::Delete { revision });
    assert_eq!(deleted.reported(), vec![false]);
    // The managers' response arrives twice.
    let batches = deleted.batches;
    deleted.step(Input::Delete { revision });
    assert_eq!(deleted.batches, batches);
    // The promise outlives the replica.
    assert_eq!(
        deleted.copies.get(SHARD).unwrap().report().promise,
        Epoch(5)
    );
    // The shard may be placed here again.
    deleted.assign(assignment(3, 6, me, &[]));
    assert_eq!(deleted.reported(), vec![true]);
    assert_eq!(deleted.copies.claim(SHARD), Some(Epoch(6)));
}

#[test]
fn a_replica_that_an_open_cut_lists_is_reported_though_it_holds_nothing() {
    let mut empty = Process::new(process(1, 1));
    let named = assignment(1, 4, process(2, 1), &[process(1, 1).copy()]);
    empty.assign(named);
    let listed = Assignment {
        own_cuts: vec![Default::default()],
        oldest_open_cut: Some(LogPosition::ZERO),
        ..assignment(2, 5, process(2, 1), &[])
    };
    empty.assign(listed.clone());
    assert_eq!(empty.reported(), vec![true]);
    // A replica that is not even open is reported too, because the open cut waits for its report.
    let mut restarted = Process::new(process(1, 2));
    restarted.assign(listed);
    assert_eq!(restarted.reported(), vec![true]);
    empty.assign(assignment(3, 5, process(2, 1), &[]));
    assert_eq!(empty.reported(), vec![false]);
}

#[test]
fn replicas_of_a_deleted_shard_are_released() {
    let me = process(1, 1);
    let mut primary = Process::new(me);
    primary.assign(assignment(1, 4, me, &[]));
    let notices = primary.assign(Assignment::for_deleted(Revision(2)));
    assert_eq!(notices, vec![Notice::Release(SHARD)]);
    assert_eq!(primary.reported(), vec![true]);
    assert!(primary.copies.get(SHARD).is_some());
    // The managers' revision may be older than what this process has seen.
    primary.step(Input::Delete {
        revision: Revision(1),
    });
    assert_eq!(primary.reported(), vec![false]);
    assert_eq!(primary.store.shards().unwrap(), vec![]);
    assert!(primary.copies.get(SHARD).is_none());
}

/// A store that was declared lost returns after its namespace has grown, so no primary can reconcile its orphans.
#[test]
fn replica_of_a_deleted_shard_is_deleted_despite_its_orphans() {
    let me = process(1, 1);
    let mut old = Process::new(me);
    old.assign(assignment(1, 1, me, &[]));
    old.write(SHARD, 1, vec![put(1)]);
    let record = old.store.open_shard(SHARD).unwrap().last.unwrap();
    let changes = vec![StoreChange::MoveToOrphans {
        generation: NO_GENERATION,
        record,
        epoch_starts: vec![LogPosition::new(1, 1)],
    }];
    let (shard, number) = (SHARD, 1);
    let batch = Batch {
        shard,
        number,
        changes,
    };
    old.store.write(batch).unwrap();
    old.store.sync();

    let mut returned = Process::new(process(1, 2));
    returned.store = old.store;
    let saved = returned.store.open_shard(SHARD).unwrap();
    returned.copies.open(SHARD, saved, returned.now);
    let revision = Revision(2);
    returned.step(Input::Delete { revision });
    assert_eq!(returned.reported(), vec![true], "the shard may still exist");
    returned.assign(Assignment::for_deleted(revision));
    returned.step(Input::Delete { revision });
    assert_eq!(returned.reported(), vec![false]);
    assert_eq!(returned.store.shards().unwrap(), vec![]);
}

/// The process restarted, and follows a manager that has been partitioned since before the shard was placed.
#[test]
fn assignment_from_before_the_placement_keeps_the_promise() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut sealed = Process::new(me);
    sealed.assign(assignment(2, 1, other, &[me.copy()]));
    sealed.step(Input::Seal(effect::Seal {
        caller: Caller(1),
        epoch: Epoch(2),
        hand_over: None,
        grace: None,
    }));
    let mut reopened = Process::new(process(1, 2));
    reopened.store = sealed.store;
    let saved = reopened.store.open_shard(SHARD).unwrap();
    reopened.copies.open(SHARD, saved, reopened.now);
    reopened.assign(Assignment {
        primary: None,
        ..assignment(1, 0, other, &[])
    });
    reopened.reported();
    reopened.assign(assignment(2, 1, other, &[me.copy()]));
    let promise = reopened.store.open_shard(SHARD).unwrap().meta.promise;
    assert_eq!(
        promise,
        Epoch(2),
        "it would bear witness to the old primary"
    );
}

#[test]
fn promise_is_kept_until_the_shard_is_deleted() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut moved = Process::new(me);
    moved.assign(assignment(1, 4, other, &[me.copy()]));
    moved.assign(assignment(2, 4, other, &[]));
    moved.step(Input::Delete {
        revision: Revision(2),
    });
    assert_eq!(moved.store.shards().unwrap(), vec![SHARD]);
    assert_eq!(moved.reported(), vec![false]);
    assert!(moved.copies.get(SHARD).is_some());
    moved.assign(Assignment::for_deleted(Revision(3)));
    assert_eq!(moved.store.shards().unwrap(), vec![]);
    assert_eq!(moved.reported(), vec![false]);
    assert!(moved.copies.get(SHARD).is_none());
}

#[test]
fn failed_primary_requests_a_failover() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut broken = Process::new(me);
    broken.assign(assignment(1, 4, me, &[other.copy()]));
    broken
        .store
        .fail_reads(Some(StoreError::Corrupt("object k".to_string())));
    let id = RequestId {
        client: ClientId(9),
        sequence: Sequence(1),
    };
    let put = Op::Put {
        key: "k".into(),
        value: "v".into(),
    };
    let request = Request::new(id, NamespaceId(1), vec![put], vec![], Sequence(0));
    let notices = broken.step(Input::Write(effect::Write {
        caller: Caller(1),
        request,
        copies: 0,
        deadline: Instant(9_000_000),
        consent: None,
    }));
    assert_eq!(notices, vec![Notice::Release(SHARD)]);
    broken.now = broken.now + Duration::from_millis(300);
    let new_epoch = AssignmentRequest::NewEpoch {
        shard: SHARD,
        epoch: Epoch(4),
        at_least: Epoch(5),
    };
    assert_eq!(broken.step(Input::Tick), vec![Notice::Request(new_epoch)]);
    // When sealed for the failover, the replica reports that it is incomplete.
    let sealed = broken.step(Input::Seal(effect::Seal {
        caller: Caller(2),
        epoch: Epoch(5),
        hand_over: None,
        grace: None,
    }));
    assert_eq!(sealed, vec![]);
    assert_eq!(broken.copies.get(SHARD).unwrap().report().promise, Epoch(5));
    assert!(!broken.copies.get(SHARD).unwrap().report().complete);
    broken.assign(assignment(2, 5, other, &[me.copy()]));
    broken.now = broken.now + Duration::from_millis(300);
    assert_eq!(broken.step(Input::Tick), vec![]);
}

#[test]
fn replica_found_damaged_at_startup_follows_and_is_reported_as_damaged() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut damaged = Process::new(me);
    let saved = damaged.store.open_shard(SHARD).unwrap();
    damaged.copies.open(SHARD, saved, damaged.now);
    let error = StoreError::Corrupt("record 7".to_string());
    damaged.copies.mark_damaged(SHARD, error, damaged.now);
    damaged.assign(assignment(1, 4, other, &[me.copy()]));
    assert_eq!(damaged.copies.due_for_reopen(damaged.now), vec![]);

    damaged.now = damaged.now + Duration::from_millis(300);
    assert_eq!(damaged.copies.due_for_reopen(damaged.now), vec![SHARD]);
    let saved = damaged.store.open_shard(SHARD);
    let reopened = damaged.copies.reopen(SHARD, saved, damaged.now);
    damaged.assign(reopened.expect("its row"));
    let mut notices = Vec::new();
    damaged.copies.take_reports(&mut notices);
    let [Notice::Report(report)] = notices[..] else {
        panic!("{notices:?}");
    };
    assert!(report.damaged && report.promised == Epoch(4), "{report:?}");
    // The replica may be the only one left, so the operator can choose it.
    assert!(damaged.copies.get(SHARD).unwrap().report().complete);
}

#[test]
fn hand_over_applies_only_to_the_primary_of_its_epoch() {
    let (me, other) = (process(1, 1), process(2, 1));
    let request = message::HandOver {
        shard: SHARD,
        epoch: Epoch(4),
        new_epoch: Epoch(5),
        target: other.copy(),
    };
    let hands_over = |process: &Process| {
        let input = process.copies.hand_over(&request, Caller(1), Instant(9));
        input.map(|input| match input {
            Input::Seal(effect::Seal { hand_over, .. }) => hand_over.is_some(),
            other => panic!("not a seal: {other:?}"),
        })
    };
    let mut secondary = Process::new(me);
    assert_eq!(hands_over(&secondary), None);
    secondary.assign(assignment(1, 4, other, &[me.copy()]));
    assert_eq!(hands_over(&secondary), None);
    let mut primary = Process::new(me);
    primary.assign(assignment(1, 4, me, &[other.copy()]));
    assert_eq!(hands_over(&primary), Some(true));
    // A request that is repeated after the promise only returns the promise again.
    primary.step(Input::Seal(effect::Seal {
        caller: Caller(1),
        epoch: Epoch(5),
        hand_over: None,
        grace: None,
    }));
    assert_eq!(hands_over(&primary), Some(false));
}

#[test]
fn a_primary_that_stops_waits_for_a_replica_that_did_not_subscribe_yet() {
    let (me, other) = (process(1, 1), process(2, 1).copy());
    let mut primary = Process::new(me);
    primary.assign(assignment(1, 4, me, &[other]));
    let is_ahead = |primary: &Process| {
        let replica = primary.copies.get(SHARD).unwrap();
        replica.is_ahead_of_replicas(primary.now)
    };
    assert!(is_ahead(&primary));
    // The primary does not wait for ever for a replica that never subscribes.
    primary.pass_a_second();
    primary.pass_a_second();
    assert!(!is_ahead(&primary));
}

#[test]
fn updates_are_counted_by_site_only_where_and_while_it_acts_as_primary() {
    let me = process(1, 1);
    let mut primary = Process::new(me);
    let write = |process: &mut Process, site: &str| {
        (0..20).for_each(|_| process.copies.count_write(SHARD, site, process.now));
        process.now = process.now + Duration::from_millis(1_000);
        process.copies.take_writer_stats(process.now)
    };
    assert!(write(&mut primary, "eu").is_empty(), "no copy");
    primary.assign(assignment(1, 4, me, &[process(2, 1).copy()]));
    let writers = write(&mut primary, "eu");
    assert_eq!((writers[0].shard, writers[0].epoch), (SHARD, Epoch(4)));
    assert_eq!(writers[0].sites, [("eu".to_string(), 250)].into());
    let writers = write(&mut primary, "us");
    let both = [("eu".to_string(), 187), ("us".to_string(), 250)];
    assert_eq!(writers[0].sites, both.into());
    // A new epoch resets the counts, and a secondary counts nothing.
    primary.assign(assignment(2, 5, me, &[process(2, 1).copy()]));
    let writers = write(&mut primary, "us");
    assert_eq!(writers[0].epoch, Epoch(5));
    assert_eq!(writers[0].sites, [("us".to_string(), 250)].into());
    primary.assign(assignment(3, 6, process(2, 1), &[me.copy()]));
    assert!(write(&mut primary, "us").is_empty());
}

#[test]
fn replica_is_closed_only_if_the_assignment_does_not_need_it() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut process1 = Process::new(me);
    let mut notices = Vec::new();
    process1.assign(assignment(1, 1, other, &[me.copy()]));
    assert!(!process1.copies.close(SHARD, &mut notices));
    process1.assign(Assignment {
        own_cuts: vec![Default::default()],
        ..assignment(2, 1, other, &[])
    });
    assert!(!process1.copies.close(SHARD, &mut notices) && notices.is_empty());
    process1.assign(assignment(3, 1, other, &[]));
    assert!(process1.copies.close(SHARD, &mut notices));
    assert!(process1.copies.get(SHARD).is_none());
    match notices[..] {
        [Notice::Report(report)] => assert!(!report.present && report.shard == SHARD),
        _ => panic!("{notices:?}"),
    }
    assert_eq!(
        (process1.reported(), process1.pass_a_second()),
        (Vec::new(), 0)
    );
}

/// The new primary's disk was rolled back. This replica's records after the divergence point were committed, and its
/// own log begins after that point.
#[test]
fn replica_keeps_committed_records_as_orphans() {
    let (me, other) = (process(1, 1), process(2, 1));
    let in_sync = |primary: ProcessId| {
        Some(InSyncSet {
            members: [primary.copy()].into(),
            eligible: Default::default(),
            min: 1,
        })
    };
    let mut replica = Process::new(me);
    replica.assign(Assignment {
        in_sync: in_sync(me),
        ..assignment(1, 4, me, &[])
    });
    const WRITES: u64 = 8;
    (1..=WRITES).for_each(|sequence| replica.write(SHARD, sequence, vec![put(300_000)]));
    replica.pass_a_second();
    replica.pass_a_second();
    let base = replica.copies.get(SHARD).unwrap().log_view().base;
    let cut = LogPosition::new(4, 2);
    assert!(base > cut, "the log begins after {base}");
    replica.assign(Assignment {
        in_sync: in_sync(other),
        ..assignment(2, 5, other, &[me.copy()])
    });
    let branch = Branch {
        epoch: Epoch(5),
        stream: replica.stream,
        cut,
        mode: BranchMode::Rebuild,
    };
    replica.step(Input::Message {
        from: other.node,
        message: Message::Branch(branch),
    });
    let orphans = replica
        .store
        .orphans(SHARD, None, usize::MAX)
        .unwrap()
        .items;
    let orphans: Vec<LogPosition> = orphans.iter().map(|it| it.record.position).collect();
    let after_cut = (3..2 + WRITES).map(|version| LogPosition::new(4, version));
    assert_eq!(orphans, after_cut.collect::<Vec<_>>());
}
