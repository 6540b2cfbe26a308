//! Tests request ids, and compares `Marks` (the requests that have a response) with a plain set over many response
//! orders.

use std::collections::BTreeSet;
use understudy_client::request_ids::{Marks, RequestIds};
use understudy_client::{ClientId, RequestId, Sequence};

/// A small deterministic random generator, so that the test needs no dependency.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

#[test]
fn marks_track_the_longest_answered_prefix_in_any_order() {
    for seed in 0..200 {
        let mut rng = Lcg(seed);
        let (mut marks, mut model) = (Marks::default(), BTreeSet::new());
        for _ in 0..150 {
            let number = 1 + rng.below(60);
            marks.answer(number);
            model.insert(number);
            let upto = (1..).take_while(|n| model.contains(n)).last().unwrap_or(0);
            assert_eq!(marks.upto(), upto, "seed {seed}: {model:?}");
            for n in 1..=61 {
                assert_eq!(marks.is_answered(n), model.contains(&n), "seed {seed}: {n}");
            }
        }
    }
}

#[test]
fn sequence_numbers_are_unique_and_start_at_one() {
    let client = ClientId::from_parts(5, 5);
    let mut ids = RequestIds::new(client);
    let first = ids.take();
    assert_eq!(first.to_string(), format!("{client}:1"));
    ids.note_used(Sequence(10));
    assert_eq!(ids.take().sequence, Sequence(11));
    ids.note_used(Sequence(3));
    assert_eq!(ids.take().sequence, Sequence(12));
}

#[test]
fn open_request_holds_the_mark_and_foreign_ids_do_not_move_it() {
    let mut ids = RequestIds::new(ClientId::from_parts(5, 5));
    let (first, second) = (ids.take(), ids.take());
    ids.answer(second);
    assert_eq!(ids.answered_upto(), 0);
    ids.answer(RequestId {
        client: ClientId::from_parts(6, 6),
        sequence: Sequence(1),
    });
    assert_eq!(ids.answered_upto(), 0);
    ids.answer(first);
    assert_eq!(ids.answered_upto(), 2);
}

#[test]
fn resumed_client_id_continues_and_reports_nothing_as_answered() {
    let mut ids = RequestIds::resume(ClientId::from_parts(5, 5), 8);
    let id = ids.take();
    assert_eq!(id.sequence, Sequence(8));
    ids.answer(id);
    assert_eq!(ids.answered_upto(), 0);
    assert!(ids.resumed());
}

#[test]
fn a_reserved_id_counts_as_unused_until_a_write_may_have_run() {
    let mut ids = RequestIds::new(ClientId(7));
    let id = ids.reserve();
    assert!(ids.begin_write(id));
    ids.on_not_run(id);
    assert!(ids.begin_write(id));
    // A second write overlaps the first, and may run although the first does not.
    assert!(!ids.begin_write(id));
    ids.on_not_run(id);
    assert!(!ids.begin_write(id));

    let id = ids.reserve();
    let client = ClientId(8);
    assert!(!ids.begin_write(RequestId { client, ..id }));
    ids.answer(id);
    assert!(!ids.begin_write(id));
}

#[test]
fn a_client_id_is_full_before_later_writes_displace_an_unknown_outcome() {
    let client = ClientId::from_slice(&[7; 16]).unwrap();
    for (mut ids, is_replaceable) in [
        (RequestIds::new(client), true),
        (RequestIds::resume(client, 1), false),
    ] {
        let (running, unknown) = (ids.take(), ids.take());
        ids.on_unknown(unknown);
        for _ in 1..5_000 {
            assert!(!ids.is_full());
            let later = ids.take();
            ids.answer(later);
        }
        assert_eq!(ids.is_full(), is_replaceable);
        ids.answer(unknown);
        assert!(!ids.is_full(), "{running} is open, but its call still runs");
    }
}
