//! Tests the subscriber's state machine step by step, without I/O.

use super::*;
use crate::subscriber::contents::Contents;
use understudy_proto::{ClientId, Sequence};

type TextMachine = Machine<&'static str>;

const UPDATE: RequestId = RequestId {
    client: ClientId(1),
    sequence: Sequence(1),
};

fn scope(prefix: &'static str) -> Scope {
    Scope::new([Bytes::from(prefix)]).unwrap()
}

fn at(version: u64) -> LogPosition {
    LogPosition::new(1, version)
}

fn part(version: u64, whole: bool, objects: &[(&'static str, &'static str)]) -> Part<&'static str> {
    Part {
        through: at(version),
        objects: objects
            .iter()
            .map(|(key, value)| (Bytes::from(*key), *value))
            .collect(),
        deleted: Vec::new(),
        unchanged: Vec::new(),
        whole,
        more: false,
    }
}

fn texts(state: Option<&State<&'static str>>) -> String {
    let objects = state
        .map(|state| &state.objects)
        .into_iter()
        .flat_map(Contents::iter);
    let shown = objects.map(|(key, value)| format!("{}={value}", String::from_utf8_lossy(key)));
    shown.collect::<Vec<_>>().join(" ")
}

/// Receives and stores a state, with this verdict from the application.
fn receive(machine: &mut TextMachine, part: Part<&'static str>, verdict: Result<(), String>) {
    let Some(Action::Check(_)) = machine.told(part).unwrap() else {
        panic!("it is to be checked");
    };
    assert!(matches!(machine.checked(verdict), Action::Keep(_)));
    machine.kept();
}

/// A machine that has accepted a full state of these objects at version 3.
fn showing(prefix: &'static str, objects: &[(&'static str, &'static str)]) -> TextMachine {
    let mut machine = TextMachine::new(scope(prefix), Saved::default());
    receive(&mut machine, part(3, true, objects), Ok(()));
    machine
}

/// Accepts and stores an open update.
fn accept(machine: &mut TextMachine, offer: Offer<&'static str>) {
    machine.offered(offer).unwrap();
    machine.checked(Ok(()));
    machine.kept();
}

#[test]
fn a_rejected_state_is_not_shown_and_the_next_state_is_checked() {
    let mut machine = showing("", &[("a", "1"), ("b", "1")]);
    assert_eq!(texts(machine.shown()), "a=1 b=1");
    receive(
        &mut machine,
        part(4, false, &[("a", "bad")]),
        Err("no".to_string()),
    );
    assert_eq!(texts(machine.shown()), "a=1 b=1");
    assert_eq!(machine.rejected(), Some("no"));
    assert_eq!(
        machine.told(part(4, false, &[])),
        Ok(None),
        "it was asked about that"
    );
    // After a restart, the application may be a different version.
    let saved = machine.saved().clone();
    let mut restarted = TextMachine::new(scope(""), saved);
    assert_eq!(texts(restarted.shown()), "a=1 b=1");
    assert!(matches!(restarted.try_again(), Some(Action::Check(_))));
    restarted.checked(Err("no".to_string()));
    assert_eq!(restarted.kept(), None);
    let mut gone = part(5, false, &[]);
    gone.deleted = vec!["a".into(), "never there".into()];
    receive(&mut restarted, gone, Ok(()));
    assert_eq!(texts(restarted.shown()), "b=1");
    assert_eq!(
        (restarted.rejected(), restarted.shown().unwrap().at),
        (None, at(5))
    );
    restarted.passed(at(9));
    assert_eq!(restarted.shown().unwrap().at, at(9));
    assert!(
        restarted.told(part(8, false, &[])).is_err(),
        "it never goes back"
    );
}

#[test]
fn a_full_state_in_parts_applies_with_its_last_part() {
    let mut machine = TextMachine::new(scope(""), Saved::default());
    assert!(
        machine.told(part(1, false, &[])).is_err(),
        "there is nothing to change"
    );
    receive(
        &mut machine,
        part(3, true, &[("a", "1"), ("b", "1"), ("c", "1")]),
        Ok(()),
    );
    let mut first = part(9, true, &[("b", "2")]);
    first.more = true;
    assert_eq!(machine.told(first.clone()), Ok(None));
    // A broken stream discards the partial state.
    machine.disconnected();
    assert_eq!(texts(machine.shown()), "a=1 b=1 c=1");
    assert_eq!(machine.told(first), Ok(None));
    let mut last = part(9, true, &[]);
    last.unchanged = vec!["c".into()];
    machine.told(last).unwrap();
    let Action::Keep(Mark::State { removed, .. }) = machine.checked(Ok(())) else {
        panic!("it is to be kept");
    };
    assert_eq!(removed, ["a"]);
    machine.kept();
    assert_eq!(texts(machine.shown()), "b=2 c=1");
    let mut unknown = part(9, true, &[]);
    unknown.unchanged = vec!["x".into()];
    assert!(machine.told(unknown).is_err());
}

#[test]
fn a_held_back_state_is_released_or_merged_into_the_next_one() {
    let mut machine = showing("", &[("a", "1")]);
    let hold = |machine: &mut TextMachine, mut part: Part<&'static str>| {
        part.more = true;
        assert_eq!(machine.told(part), Ok(None));
        machine.hold_back();
    };
    hold(&mut machine, part(5, true, &[("b", "1"), ("c", "1")]));
    machine.passed(at(6));
    assert_eq!(texts(machine.shown()), "a=1");
    let mut next = part(7, false, &[("b", "2")]);
    next.deleted = vec!["c".into()];
    hold(&mut machine, next);
    assert_eq!(texts(machine.held_back()), "b=2");
    assert!(matches!(machine.release(), Some(Action::Check(_))));
    let Action::Keep(Mark::State {
        at: kept, removed, ..
    }) = machine.checked(Ok(()))
    else {
        panic!("it is to be kept");
    };
    // `c` was put into the cache, and never belonged to a state.
    assert_eq!((kept, removed), (at(7), vec!["a".into(), "c".into()]));
    machine.kept();
    assert_eq!(
        (texts(machine.shown()), machine.release()),
        ("b=2".into(), None)
    );

    // A deleted key is created again, and a full state lists its last received version as unchanged.
    let mut gone = part(8, false, &[("x", "1")]);
    gone.deleted = vec!["b".into()];
    hold(&mut machine, gone);
    hold(&mut machine, part(9, false, &[("b", "3")]));
    let mut whole = part(10, true, &[("y", "1")]);
    whole.unchanged = vec!["b".into()];
    assert!(matches!(machine.told(whole), Ok(Some(Action::Check(_)))));
    let Action::Keep(Mark::State { put, removed, .. }) = machine.checked(Ok(())) else {
        panic!("it is to be kept");
    };
    assert_eq!((put, removed), (3, vec!["x".into()]));
    machine.kept();
    assert_eq!(texts(machine.shown()), "b=3 y=1");
}

#[test]
fn after_a_scope_change_no_incomplete_state_is_shown() {
    let machine = showing("a", &[("a", "1"), ("ab", "1")]);
    let saved = machine.saved().clone();
    let mut narrower = TextMachine::new(scope("ab"), saved.clone());
    assert!(narrower.shown().is_some());
    // The narrower scope has a different state at the same position, which is checked again after each restart.
    let mut rest = part(3, true, &[]);
    rest.unchanged = vec!["ab".into()];
    receive(&mut narrower, rest, Err("no".to_string()));
    let mut restarted = TextMachine::new(scope("ab"), narrower.saved().clone());
    assert!(!restarted.shows_newest() && restarted.try_again().is_some());
    let mut wider = TextMachine::new(scope(""), saved);
    assert_eq!(wider.shown(), None);
    assert_eq!(wider.try_again(), None);
    assert!(
        wider.told(part(4, false, &[("b", "1")])).is_err(),
        "others may be missing"
    );
    let mut whole = part(4, true, &[("b", "1")]);
    whole.unchanged = vec!["a".into(), "ab".into()];
    receive(&mut wider, whole, Ok(()));
    assert_eq!(texts(wider.shown()), "a=1 ab=1 b=1");
}

#[test]
fn an_open_update_is_accepted_once_durable_and_shown_once_it_took_effect() {
    let mut machine = showing("", &[("a", "1")]);
    let offer = || Offer {
        update: UPDATE,
        opened: at(4),
        changes: vec![("a".into(), None), ("b".into(), Some("2"))],
    };
    let answer = |declined: Option<&str>| Action::Answer {
        update: UPDATE,
        opened: at(4),
        declined: declined.map(str::to_string),
    };
    let Ok(Some(Action::Check(state))) = machine.offered(offer()) else {
        panic!("it is to be checked");
    };
    assert_eq!(texts(Some(&state)), "b=2");
    assert_eq!(machine.checked(Err("no".to_string())), answer(Some("no")));
    machine.offered(offer()).unwrap();
    machine.checked(Ok(()));
    assert_eq!(
        machine.not_kept("the disk is full"),
        Some(answer(Some("the disk is full")))
    );
    assert!(
        machine.settled(UPDATE, at(9), true).is_err(),
        "it was declined"
    );

    machine.offered(offer()).unwrap();
    assert_eq!(
        machine.checked(Ok(())),
        Action::Keep(Mark::Offer {
            update: UPDATE,
            put: 1,
            deleted: vec!["a".into()]
        })
    );
    assert_eq!(machine.kept(), Some(answer(None)));
    assert_eq!(texts(machine.shown()), "a=1", "it is open");
    assert_eq!(machine.settled(UPDATE, at(6), false), Ok(None));
    assert_eq!(texts(machine.shown()), "a=1", "it was declined elsewhere");

    accept(&mut machine, offer());
    let kept = machine.settled(UPDATE, at(9), true).unwrap();
    assert_eq!(
        kept,
        Some(Action::Keep(Mark::Taken {
            update: UPDATE,
            at: at(9),
            shown: true
        }))
    );
    assert!(matches!(machine.kept(), Some(Action::Show(_))));
    assert_eq!(texts(machine.shown()), "b=2");
    assert_eq!(machine.saved().newest.at, at(9));
}

/// A subscriber that joins while an update is open is offered that update, and also receives other changes meanwhile.
#[test]
fn an_update_that_took_effect_is_checked_again_if_the_state_changed() {
    let mut machine = showing("", &[("a", "1")]);
    let offer = Offer {
        update: UPDATE,
        opened: at(4),
        changes: vec![("b".into(), Some("2"))],
    };
    accept(&mut machine, offer.clone());
    receive(&mut machine, part(5, false, &[("c", "3")]), Ok(()));
    machine.complete(UPDATE, |_| "two");
    let Ok(Some(Action::Check(state))) = machine.settled(UPDATE, at(6), true) else {
        panic!("both together are to be checked");
    };
    assert_eq!(texts(Some(&state)), "a=1 b=two c=3");
    let kept = machine.checked(Err("not both".to_string()));
    let mark = Mark::Taken {
        update: UPDATE,
        at: at(6),
        shown: false,
    };
    assert_eq!(kept, Action::Keep(mark));
    assert_eq!(machine.kept(), None);
    assert_eq!(texts(machine.shown()), "a=1 c=3");
    assert_eq!(machine.rejected(), Some("not both"));

    // A full state also resets the open updates.
    accept(&mut machine, offer);
    receive(&mut machine, part(7, true, &[("a", "1")]), Ok(()));
    assert_eq!(machine.accepted().count(), 0);
    assert!(machine.settled(UPDATE, at(8), true).is_err());
    assert_eq!(machine.settled(UPDATE, at(8), false), Ok(None));
}

#[test]
fn a_state_that_lacks_an_unchanged_object_is_requested_again_from_the_start() {
    let mut machine = showing("", &[("a", "1")]);
    let mut listed = part(5, true, &[]);
    listed.unchanged = vec!["a".into(), "b".into()];
    assert!(machine.told(listed).is_err());
    machine.disconnected();
    assert_eq!(machine.has(), Some((LogPosition::ZERO, &scope(""))));
    assert!(machine.told(part(2, true, &[])).is_err(), "it is older");
    let complete = part(5, true, &[("a", "1"), ("b", "1")]);
    receive(&mut machine, complete, Ok(()));
    assert_eq!(texts(machine.shown()), "a=1 b=1");
    assert_eq!(machine.has(), Some((at(5), &scope(""))));
}

#[test]
fn a_stream_of_another_scope_does_not_move_the_saved_position() {
    let machine = showing("", &[("b", "1")]);
    let mut narrower = TextMachine::new(scope("a"), machine.saved().clone());
    narrower.passed(at(9));
    assert_eq!(narrower.has(), Some((at(3), &scope(""))));
}
