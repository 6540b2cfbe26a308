//! What a process claims, asks and reports for its copies, and who is meant by a hand-over.

use crate::process::{Process, SHARD, process, put, row};
use understudy_proto::{
    ClientId, Epoch, LogPosition, NamespaceId, ProcessId, RequestId, Revision, Sequence,
};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::control::message::{self, Ask};
use understudy_protocol::copies::Notice;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::effect::{self, Caller, Input};
use understudy_protocol::shard::message::{Branch, BranchMode, Message};
use understudy_protocol::store::StoreError;
use understudy_protocol::time::{Duration, Instant};

#[test]
fn a_row_opens_a_copy_only_where_it_names_one() {
    let mut process1 = Process::new(process(1, 1));
    let elsewhere = row(1, 1, process(2, 1), &[process(3, 1).copy()]);
    assert!(!process1.copies.lacks(SHARD, &elsewhere));
    process1.assign(elsewhere);
    assert!(process1.copies.get(SHARD).is_none());
    let here = row(2, 1, process(2, 1), &[process(1, 1).copy()]);
    assert!(process1.copies.lacks(SHARD, &here));
    process1.assign(here.clone());
    assert!(!process1.copies.lacks(SHARD, &here));
}

#[test]
fn it_claims_what_it_acts_as_and_gives_up_what_it_was_sealed_for() {
    let me = process(1, 1);
    let mut primary = Process::new(me);
    let notices = primary.assign(row(1, 4, me, &[]));
    assert_eq!(notices[0], Notice::Claim(SHARD, Epoch(4)));
    assert_eq!(primary.copies.claim(SHARD), Some(Epoch(4)));
    let sealed = primary.step(Input::Seal(effect::Seal {
        caller: Caller(1),
        epoch: Epoch(5),
        hand_over: None,
        grace: None,
    }));
    assert_eq!(sealed, vec![Notice::GiveUp(SHARD)]);
    assert_eq!(primary.copies.claim(SHARD), None);
}

#[test]
fn a_wish_is_told_once_and_withdrawn_by_the_next_row() {
    let (before, now) = (process(1, 1), process(1, 2));
    let mut restarted = Process::new(now);
    restarted.assign(row(1, 4, before, &[]));
    let ask = Ask::NewEpoch {
        shard: SHARD,
        epoch: Epoch(4),
        at_least: Epoch(5),
    };
    let mut asked = restarted.step(Input::Tick);
    restarted.now = restarted.now + Duration::from_millis(300);
    asked.extend(restarted.step(Input::Tick));
    assert_eq!(asked, vec![Notice::Ask(ask)]);
    // An old row answers nothing.
    assert_eq!(restarted.assign(row(1, 4, before, &[])), vec![]);
    let notices = restarted.assign(row(2, 5, now, &[]));
    assert_eq!(
        notices,
        vec![Notice::Withdraw(ask), Notice::Claim(SHARD, Epoch(5))]
    );
}

#[test]
fn a_copy_that_was_deleted_is_reported_as_gone_and_deleted_once() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut deleted = Process::new(me);
    deleted.assign(row(1, 4, me, &[]));
    assert_eq!(deleted.reported(), vec![true]);
    assert!(deleted.copies.get(SHARD).unwrap().report().durable > LogPosition::ZERO);
    deleted.assign(row(2, 5, other, &[]));
    assert_eq!(deleted.reported(), vec![true]);
    let revision = Revision(2);
    deleted.step(Input::Delete { revision });
    assert_eq!(deleted.reported(), vec![false]);
    // The managers' answer was on its way twice.
    let batches = deleted.batches;
    deleted.step(Input::Delete { revision });
    assert_eq!(deleted.batches, batches);
    // What it promised outlives the copy.
    assert_eq!(
        deleted.copies.get(SHARD).unwrap().report().promise,
        Epoch(5)
    );
    // And it may be placed here again.
    deleted.assign(row(3, 6, me, &[]));
    assert_eq!(deleted.reported(), vec![true]);
    assert_eq!(deleted.copies.claim(SHARD), Some(Epoch(6)));
}

#[test]
fn a_copy_that_an_open_cut_lists_is_reported_though_it_holds_nothing() {
    let mut empty = Process::new(process(1, 1));
    let named = row(1, 4, process(2, 1), &[process(1, 1).copy()]);
    empty.assign(named);
    let listed = Assignment {
        open_cut_lists_me: true,
        oldest_open_cut: Some(LogPosition::ZERO),
        ..row(2, 5, process(2, 1), &[])
    };
    empty.assign(listed.clone());
    assert_eq!(empty.reported(), vec![true]);
    // So is one that is not even open: the cut waits for what it has to tell.
    let mut restarted = Process::new(process(1, 2));
    restarted.assign(listed);
    assert_eq!(restarted.reported(), vec![true]);
    empty.assign(row(3, 5, process(2, 1), &[]));
    assert_eq!(empty.reported(), vec![false]);
}

#[test]
fn the_copies_of_a_deleted_shard_are_let_go() {
    let me = process(1, 1);
    let mut primary = Process::new(me);
    primary.assign(row(1, 4, me, &[]));
    let notices = primary.assign(Assignment::of_nobody(Revision(2)));
    assert_eq!(notices, vec![Notice::GiveUp(SHARD)]);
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

/// The process was started again, and follows a manager that has been cut off since before the shard was placed.
#[test]
fn a_row_from_before_the_placement_takes_no_promise_away() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut sealed = Process::new(me);
    sealed.assign(row(2, 1, other, &[me.copy()]));
    sealed.step(Input::Seal(effect::Seal {
        caller: Caller(1),
        epoch: Epoch(2),
        hand_over: None,
        grace: None,
    }));
    let mut again = Process::new(process(1, 2));
    again.store = sealed.store;
    let saved = again.store.open_shard(SHARD).unwrap();
    again.copies.open(SHARD, saved, again.now);
    again.assign(Assignment {
        primary: None,
        ..row(1, 0, other, &[])
    });
    again.reported();
    again.assign(row(2, 1, other, &[me.copy()]));
    let kept = again.store.open_shard(SHARD).unwrap().meta.promise;
    assert_eq!(kept, Epoch(2), "it would bear witness to the old primary");
}

#[test]
fn what_a_copy_promised_is_kept_as_long_as_its_shard() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut moved = Process::new(me);
    moved.assign(row(1, 4, other, &[me.copy()]));
    moved.assign(row(2, 4, other, &[]));
    moved.step(Input::Delete {
        revision: Revision(2),
    });
    assert_eq!(moved.store.shards().unwrap(), vec![SHARD]);
    assert_eq!(moved.reported(), vec![false]);
    assert!(moved.copies.get(SHARD).is_some());
    moved.assign(Assignment::of_nobody(Revision(3)));
    assert_eq!(moved.store.shards().unwrap(), vec![]);
    assert_eq!(moved.reported(), vec![false]);
    assert!(moved.copies.get(SHARD).is_none());
}

#[test]
fn a_broken_primary_asks_that_another_copy_takes_over() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut broken = Process::new(me);
    broken.assign(row(1, 4, me, &[other.copy()]));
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
    assert_eq!(notices, vec![Notice::GiveUp(SHARD)]);
    broken.now = broken.now + Duration::from_millis(300);
    let ask = Ask::NewEpoch {
        shard: SHARD,
        epoch: Epoch(4),
        at_least: Epoch(5),
    };
    assert_eq!(broken.step(Input::Tick), vec![Notice::Ask(ask)]);
    // Sealed for the failover, it tells that it has no complete copy.
    let sealed = broken.step(Input::Seal(effect::Seal {
        caller: Caller(2),
        epoch: Epoch(5),
        hand_over: None,
        grace: None,
    }));
    assert_eq!(sealed, vec![]);
    assert_eq!(broken.copies.get(SHARD).unwrap().report().promise, Epoch(5));
    assert!(!broken.copies.get(SHARD).unwrap().report().complete);
    broken.assign(row(2, 5, other, &[me.copy()]));
    broken.now = broken.now + Duration::from_millis(300);
    assert_eq!(broken.step(Input::Tick), vec![]);
}

#[test]
fn a_copy_that_a_start_found_damaged_follows_and_is_told_to_be_damaged() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut damaged = Process::new(me);
    let saved = damaged.store.open_shard(SHARD).unwrap();
    damaged.copies.open(SHARD, saved, damaged.now);
    let error = StoreError::Corrupt("record 7".to_string());
    damaged.copies.found_damaged(SHARD, error, damaged.now);
    damaged.assign(row(1, 4, other, &[me.copy()]));
    assert_eq!(damaged.copies.to_open_again(damaged.now), vec![]);

    damaged.now = damaged.now + Duration::from_millis(300);
    assert_eq!(damaged.copies.to_open_again(damaged.now), vec![SHARD]);
    let saved = damaged.store.open_shard(SHARD);
    let again = damaged.copies.open_again(SHARD, saved, damaged.now);
    damaged.assign(again.expect("its row"));
    let mut notices = Vec::new();
    damaged.copies.reports(&mut notices);
    let [Notice::Report(report)] = notices[..] else {
        panic!("{notices:?}");
    };
    assert!(report.damaged && report.promised == Epoch(4), "{report:?}");
    // It may be all that is left, so a person can choose it.
    assert!(damaged.copies.get(SHARD).unwrap().report().complete);
}

#[test]
fn only_the_primary_of_that_epoch_is_meant_by_a_hand_over() {
    let (me, other) = (process(1, 1), process(2, 1));
    let wanted = message::HandOver {
        shard: SHARD,
        epoch: Epoch(4),
        new_epoch: Epoch(5),
        target: other.copy(),
    };
    let meant = |process: &Process| {
        let input = process.copies.hand_over(&wanted, Caller(1), Instant(9));
        input.map(|input| match input {
            Input::Seal(effect::Seal { hand_over, .. }) => hand_over.is_some(),
            other => panic!("not a seal: {other:?}"),
        })
    };
    let mut secondary = Process::new(me);
    assert_eq!(meant(&secondary), None);
    secondary.assign(row(1, 4, other, &[me.copy()]));
    assert_eq!(meant(&secondary), None);
    let mut primary = Process::new(me);
    primary.assign(row(1, 4, me, &[other.copy()]));
    assert_eq!(meant(&primary), Some(true));
    // Asked again after its promise, it only tells it again.
    primary.step(Input::Seal(effect::Seal {
        caller: Caller(1),
        epoch: Epoch(5),
        hand_over: None,
        grace: None,
    }));
    assert_eq!(meant(&primary), Some(false));
}

#[test]
fn a_primary_that_stops_waits_for_a_copy_that_did_not_subscribe_yet() {
    let (me, other) = (process(1, 1), process(2, 1).copy());
    let mut primary = Process::new(me);
    primary.assign(row(1, 4, me, &[other]));
    let is_ahead = |primary: &Process| {
        let copy = primary.copies.get(SHARD).unwrap();
        copy.is_ahead_of_copies(primary.now)
    };
    assert!(is_ahead(&primary));
    // Nobody waits for one that never comes.
    primary.pass_a_second();
    primary.pass_a_second();
    assert!(!is_ahead(&primary));
}

#[test]
fn updates_are_counted_by_site_only_where_and_while_it_acts_as_primary() {
    let me = process(1, 1);
    let mut primary = Process::new(me);
    let write = |process: &mut Process, site: &str| {
        (0..20).for_each(|_| process.copies.wrote(SHARD, site, process.now));
        process.now = process.now + Duration::from_millis(1_000);
        process.copies.writers(process.now)
    };
    assert!(write(&mut primary, "eu").is_empty(), "no copy");
    primary.assign(row(1, 4, me, &[process(2, 1).copy()]));
    let told = write(&mut primary, "eu");
    assert_eq!((told[0].shard, told[0].epoch), (SHARD, Epoch(4)));
    assert_eq!(told[0].sites, [("eu".to_string(), 250)].into());
    let told = write(&mut primary, "us");
    let both = [("eu".to_string(), 187), ("us".to_string(), 250)];
    assert_eq!(told[0].sites, both.into());
    // Another epoch begins anew, and a secondary counts nothing.
    primary.assign(row(2, 5, me, &[process(2, 1).copy()]));
    let told = write(&mut primary, "us");
    assert_eq!(told[0].epoch, Epoch(5));
    assert_eq!(told[0].sites, [("us".to_string(), 250)].into());
    primary.assign(row(3, 6, process(2, 1), &[me.copy()]));
    assert!(write(&mut primary, "us").is_empty());
}

#[test]
fn a_copy_is_let_go_only_where_no_row_wants_anything_of_it() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut process1 = Process::new(me);
    let mut notices = Vec::new();
    process1.assign(row(1, 1, other, &[me.copy()]));
    assert!(!process1.copies.close(SHARD, &mut notices));
    process1.assign(Assignment {
        open_cut_lists_me: true,
        ..row(2, 1, other, &[])
    });
    assert!(!process1.copies.close(SHARD, &mut notices) && notices.is_empty());
    process1.assign(row(3, 1, other, &[]));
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

/// The new primary's disk went back to an earlier state. What this copy has beyond it was committed, and its log begins later.
#[test]
fn a_copy_gives_back_what_it_knows_to_be_committed() {
    let (me, other) = (process(1, 1), process(2, 1));
    let in_sync = |primary: ProcessId| {
        Some(InSyncSet {
            members: [primary.copy()].into(),
            eligible: Default::default(),
            min: 1,
        })
    };
    let mut copy = Process::new(me);
    copy.assign(Assignment {
        in_sync: in_sync(me),
        ..row(1, 4, me, &[])
    });
    const WRITES: u64 = 8;
    (1..=WRITES).for_each(|sequence| copy.write(SHARD, sequence, vec![put(300_000)]));
    copy.pass_a_second();
    copy.pass_a_second();
    let base = copy.copies.get(SHARD).unwrap().log_view().base;
    let cut = LogPosition::new(4, 2);
    assert!(base > cut, "the log begins after {base}");
    copy.assign(Assignment {
        in_sync: in_sync(other),
        ..row(2, 5, other, &[me.copy()])
    });
    let branch = Branch {
        epoch: Epoch(5),
        stream: copy.stream,
        cut,
        mode: BranchMode::Rebuild,
    };
    copy.step(Input::Message {
        from: other.node,
        message: Message::Branch(branch),
    });
    let orphans = copy.store.orphans(SHARD, None, usize::MAX).unwrap().items;
    let orphans: Vec<LogPosition> = orphans.iter().map(|it| it.record.pair).collect();
    let after_cut = (3..2 + WRITES).map(|version| LogPosition::new(4, version));
    assert_eq!(orphans, after_cut.collect::<Vec<_>>());
}
