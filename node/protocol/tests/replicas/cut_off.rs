//! Tests every pair of an orphan and a later request under every policy. The result must be that of running the writes
//! that are reported as in effect in the order of their acknowledgement.

mod failover;
mod oracle;

use crate::replicas::process::SHARD;
use failover::{Failover, send};
use oracle::Act::{self, *};
use oracle::Model;
use understudy_protocol::dedup::Fate;
use understudy_protocol::policy::ConflictPolicy::{self, *};
use understudy_protocol::time::Duration;

const SHARED: u64 = 1;
const CUT_OFF: u64 = 2;
const LATER: u64 = 4;
/// A request with an idempotency key.
const KEYED: u64 = 16;

const POLICIES: [ConflictPolicy; 4] = [ReapplyIfUnchanged, Merge, HoldForAPerson, Discard];
const STATES: [&[Act]; 6] = [
    &[Get],
    &[Put],
    &[Put, Expire(500)],
    &[Set("a"), Add],
    &[Set("a"), Add, Expire(500)],
    &[Set("a"), Expire(500)],
];
const REQUESTS: [&[Act]; 19] = [
    &[Get],
    &[Put],
    &[Put, Expire(600)],
    &[Delete],
    &[DeletePrefix],
    &[Set("a")],
    &[Set("b")],
    &[Remove("a")],
    &[Remove("b")],
    &[Remove("n")],
    &[Add],
    &[Add, ExpireIfUnset(700)],
    &[Remove("n"), Add],
    &[Delete, Add],
    &[Append],
    &[Expire(400)],
    &[Expire(800)],
    &[ExpireIfUnset(900)],
    &[Persist],
];

/// Runs `is_right` for every policy, state and request, and lists the cases that fail.
fn for_all(is_right: impl Fn(ConflictPolicy, &[Act], &[Act]) -> Vec<String>) {
    let mut wrong = Vec::new();
    for policy in POLICIES {
        for state in STATES {
            for acts in REQUESTS {
                let cases = is_right(policy, state, acts).into_iter();
                wrong.extend(
                    cases.map(|case| format!("{policy:?}: {state:?}, cut off {acts:?}, {case}")),
                );
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "{} cases:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}

#[test]
fn a_cut_off_write_undoes_no_later_request() {
    for_all(|policy, state, acts| {
        let check = |later: &[Act]| {
            let mut pair = Failover::after(policy, state);
            send(&mut pair.old, CUT_OFF, acts).unwrap();
            send(&mut pair.new, LATER, later).unwrap();
            pair.reconcile();
            let fate = send(&mut pair.new, CUT_OFF, acts).unwrap().fate;
            let start = Model::default().run(SHARED, state);
            let (old, new) = (start.clone().run(CUT_OFF, acts), start.run(LATER, later));
            let (both, actual) = (old.clone().run(LATER, later), pair.state());
            // A merge may keep the expiry time of the branch on which the object lives longer.
            let longer = old.expires.zip(new.expires).map(|(a, b)| a.max(b));
            let is_merged = policy == Merge
                && actual
                    == Model {
                        expires: longer,
                        ..both.clone()
                    };
            let must_apply = matches!(policy, Merge | ReapplyIfUnchanged) && later == [Get]
                || policy == Merge && acts == [Add] && matches!(later, [Add | Set(_)]);
            let is_right = match fate {
                Fate::InEffect => actual == both || is_merged,
                _ => {
                    actual == new && !must_apply && (fate == Fate::Discarded) == (policy == Discard)
                }
            };
            (!is_right).then(|| format!("later {later:?}: {fate:?} with {actual:?}"))
        };
        REQUESTS.into_iter().filter_map(check).collect()
    });
}

#[test]
fn a_retry_replaces_a_cut_off_write_only_if_it_made_its_changes() {
    for_all(|policy, state, first| {
        let check = |second: &[Act]| {
            let mut pair = Failover::after(policy, state);
            let writes = [(CUT_OFF, first), (8, second)];
            for (number, acts) in writes {
                send(&mut pair.old, number, acts).unwrap();
            }
            send(&mut pair.new, 8, second).unwrap();
            pair.reconcile();
            let fates =
                writes.map(|(number, acts)| send(&mut pair.new, number, acts).unwrap().fate);
            let (both, actual) = (
                Model::default()
                    .run(SHARED, state)
                    .run(CUT_OFF, first)
                    .run(8, second),
                pair.state(),
            );
            let end = |it: &Model| it.expires.unwrap_or(u64::MAX);
            let is_kept = actual == both
                || policy == Merge && actual.fields == both.fields && end(&actual) > end(&both);
            (fates == [Fate::InEffect; 2] && !is_kept)
                .then(|| format!("retried {second:?}: {actual:?}"))
        };
        REQUESTS.into_iter().filter_map(check).collect()
    });
}

#[test]
fn a_taken_write_keeps_its_expiry_time_and_revives_nothing() {
    for acts in [
        &[Set("b")][..],
        &[Add],
        &[Append],
        &[Put, Expire(500)],
        &[Add, ExpireIfUnset(900)],
    ] {
        for now_ms in [100, 500] {
            let mut pair = Failover::after(ReapplyIfUnchanged, &[Set("a"), Expire(500)]);
            let orphan = send(&mut pair.old, CUT_OFF, acts).unwrap().pair;
            send(&mut pair.new, LATER, &[Delete]).unwrap();
            pair.reconcile();
            pair.new.wall_ms = now_ms;
            let is_taken = pair.resolve(CUT_OFF, orphan, acts).is_ok();
            let fate = send(&mut pair.new, CUT_OFF, acts).unwrap().fate;
            match now_ms {
                100 => assert_eq!(
                    (is_taken, fate, pair.state().expires),
                    (true, Fate::InEffect, Some(500)),
                    "{acts:?}"
                ),
                _ => assert_eq!(
                    (is_taken, fate, pair.state()),
                    (false, Fate::InConflict, Model::default())
                ),
            }
        }
    }
}

#[test]
fn a_retry_reports_the_operators_decision() {
    for (decision, fate) in [
        (&[][..], Some(Fate::Discarded)),
        (&[Put], Some(Fate::InEffect)),
        (&[Add], None),
    ] {
        let mut pair = Failover::after(HoldForAPerson, &[Get]);
        let orphan = send(&mut pair.old, CUT_OFF, &[Put]).unwrap().pair;
        pair.reconcile();
        pair.resolve(CUT_OFF, orphan, decision).unwrap();
        assert_eq!(
            send(&mut pair.new, CUT_OFF, &[Put]).ok().map(|it| it.fate),
            fate
        );
    }
}

#[test]
fn a_later_write_counts_after_its_object_has_expired() {
    for policy in [ReapplyIfUnchanged, Merge] {
        let mut pair = Failover::after(policy, &[Get]);
        send(&mut pair.old, CUT_OFF, &[Put]).unwrap();
        send(&mut pair.new, LATER, &[Put, Expire(500)]).unwrap();
        pair.new.wall_ms = 600;
        pair.reconcile();
        assert_eq!(pair.state(), Model::default());
    }
}

#[test]
fn a_replaced_primary_treats_its_tail_as_cut_off_before_the_undo() {
    let mut pair = Failover::after(ReapplyIfUnchanged, &[Put]);
    let orphan = send(&mut pair.old, CUT_OFF, &[Put]).unwrap().pair;
    let view = |pair: &Failover| {
        let replica = pair.old.copies.get(SHARD).unwrap();
        (
            replica.check_readable().is_ok(),
            replica.cut_off_tail().map(|(_, upto)| upto),
        )
    };
    assert_eq!(view(&pair), (true, None));
    pair.tell_old_primary();
    assert_eq!(view(&pair), (false, Some(orphan)));
    pair.reconcile();
    assert_eq!(view(&pair), (true, None));
}

#[test]
fn a_renewal_of_an_object_that_is_gone_cannot_be_taken() {
    for acts in [[Persist], [Expire(900)]] {
        let mut pair = Failover::after(HoldForAPerson, &[Put, Expire(500)]);
        let orphan = send(&mut pair.old, CUT_OFF, &acts).unwrap().pair;
        pair.new.wall_ms = 600;
        pair.reconcile();
        assert!(pair.resolve(CUT_OFF, orphan, &acts).is_err());
    }
}

#[test]
fn an_idempotency_key_expires_only_after_its_conflict() {
    let mut pair = Failover::after(HoldForAPerson, &[Get]);
    pair.new.clients.dedup_retention.age = Duration::from_millis(1_000);
    let orphan = send(&mut pair.old, KEYED, &[Add]).unwrap().pair;
    pair.reconcile();
    pair.close_cut_and_wait();
    assert_eq!(
        send(&mut pair.new, KEYED, &[Add]).unwrap().fate,
        Fate::InConflict
    );
    pair.resolve(KEYED, orphan, &[]).unwrap();
    pair.close_cut_and_wait();
    assert!(!send(&mut pair.new, KEYED, &[Add]).unwrap().duplicate);
}

#[test]
fn a_write_is_taken_into_a_renewed_object_but_not_into_a_new_one() {
    for (later_ms, is_taken) in [(100, true), (600, false)] {
        let mut pair = Failover::after(HoldForAPerson, &[Set("a"), Expire(500)]);
        let orphan = send(&mut pair.old, CUT_OFF, &[Add]).unwrap().pair;
        pair.new.wall_ms = later_ms;
        send(&mut pair.new, LATER, &[Add, Expire(900)]).unwrap();
        pair.new.wall_ms = 600;
        pair.reconcile();
        assert_eq!(pair.resolve(CUT_OFF, orphan, &[Add]).is_ok(), is_taken);
        assert_eq!(pair.state().expires, Some(900));
    }
}
