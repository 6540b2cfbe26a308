//! Tests what a relay sends in hand-written examples, and that a subscriber behind a random chain of relays always
//! holds exactly the objects that the log gives at the subscriber's position.
//!
//! A *fork* is a forced promotion that discards the newest log records. A subscriber that had those records is *cut
//! off* (`cut_off`, printed as `cut`). The bool argument of `relay.update` says whether the upstream server reported
//! such a fork.

use super::*;
use crate::subscriber::machine::{Action, Machine};

/// The tests need no values, so an object is represented by the log position of the record that wrote it.
impl Versioned for LogPosition {
    fn written_at(&self) -> LogPosition {
        *self
    }

    fn size_bytes(&self) -> u64 {
        10
    }
}

type Relay = RelayState<LogPosition>;

fn at(version: u64) -> LogPosition {
    LogPosition::new(1, version)
}

/// The prefixes are separated by commas.
fn scope(prefixes: &'static str) -> Scope {
    Scope::new(prefixes.split(',').map(Bytes::from)).unwrap()
}

/// All objects were written in epoch 1.
fn cache(
    prefixes: &'static str,
    position: LogPosition,
    objects: &[(&'static str, u64)],
) -> Saved<LogPosition> {
    let mut saved = Saved {
        scope: Some(scope(prefixes)),
        ..Saved::default()
    };
    saved.newest.at = position;
    for (key, version) in objects {
        saved.newest.objects.insert(Bytes::from(*key), at(*version));
    }
    saved
}

/// Describes what the relay sends, such as `whole +a =b -c`: a full state with `a` sent, `b` unchanged and `c` deleted.
/// `has` is the version and scope of the state that the subscriber already holds, if any.
fn describe_sent(
    relay: &Relay,
    prefixes: &'static str,
    has: Option<(u64, &'static str)>,
) -> String {
    let has = has.map(|(version, prefixes)| (at(version), scope(prefixes)));
    let has = has.as_ref().map(|(at, scope)| (*at, scope));
    let Some(catch_up) = relay.catch_up(&scope(prefixes), has) else {
        return "not served".to_string();
    };
    let mut items = Vec::from_iter(catch_up.cut_off.then(|| "cut".to_string()));
    catch_up.send(u64::MAX, |part| {
        let text = |sign: &str, key: &Bytes| format!("{sign}{}", String::from_utf8_lossy(key));
        items.extend(part.whole.then(|| "whole".to_string()));
        items.extend(part.objects.iter().map(|(key, _)| text("+", key)));
        items.extend(part.unchanged.iter().map(|key| text("=", key)));
        items.extend(part.deleted.iter().map(|key| text("-", key)));
        true
    });
    items.join(" ")
}

#[test]
fn a_delta_starts_only_at_a_state_that_the_relay_had_and_in_the_same_scope() {
    let mut relay = Relay::default();
    assert_eq!(describe_sent(&relay, "", None), "not served");
    let first = cache("", at(10), &[("a", 3), ("ab", 9), ("b", 4), ("c", 5)]);
    assert!(relay.update(&first, false).is_none());
    assert!(relay.update(&first, false).is_none());
    let second = cache("", at(12), &[("a", 3), ("ab", 11), ("c", 5), ("d", 12)]);
    let changes = relay.update(&second, false).unwrap().changes.unwrap();
    assert!(changes.iter().map(|(key, _)| key).eq(["ab", "b", "d"]));
    for (prefixes, has, expected) in [
        ("", None, "whole +a +ab +c +d"),
        ("", Some((10, "")), "+ab +d -b"),
        ("a", Some((10, "a")), "+ab"),
        ("", Some((12, "")), ""),
        // The state at 11 may have a key that the relay never saw.
        ("", Some((11, "")), "whole +d =a =ab =c"),
        ("", Some((4, "")), "whole +ab +c +d =a"),
        ("", Some((12, "a")), "whole +c +d =a =ab"),
        ("a", Some((12, "")), "whole =a =ab"),
        ("c", Some((12, "a")), "whole +c"),
        ("", Some((13, "")), "not served"),
    ] {
        assert_eq!(
            describe_sent(&relay, prefixes, has),
            expected,
            "{prefixes:?} {has:?}"
        );
    }
}

#[test]
fn a_relay_serves_only_the_scope_of_its_cache() {
    for next in [10, 12] {
        let mut relay = Relay::default();
        relay.update(&cache("a", at(10), &[("a", 3)]), false);
        assert_eq!(describe_sent(&relay, "a", None), "whole +a");
        assert_eq!(describe_sent(&relay, "a,b", None), "not served");
        let wider = cache("a,b", at(next), &[("a", 3)]);
        assert!(relay.update(&wider, false).unwrap().changes.is_none());
        // The subscriber got its state at 10 from another server. If the relay's scope widened only at 12, that state
        // could hold a key under `b` that was deleted at 11, unseen by the relay. So a full state is needed.
        let expected = if next == 10 { "" } else { "whole =a" };
        assert_eq!(describe_sent(&relay, "a,b", Some((10, "a,b"))), expected);
        relay.update(&cache("b", at(13), &[]), false);
        assert_eq!(describe_sent(&relay, "a", Some((10, "a"))), "not served");
    }
}

#[test]
fn a_fork_ends_all_deltas_even_if_the_upstream_server_does_not_report_it() {
    for (is_reported, version, written) in [(true, 25, 19), (false, 25, 3), (false, 20, 19)] {
        let mut relay = Relay::default();
        relay.update(&cache("", at(20), &[("a", 19)]), false);
        let forked = cache("", LogPosition::new(2, version), &[("a", written)]);
        let step = relay.update(&forked, is_reported).unwrap();
        assert!(step.changes.is_none());
        assert_eq!(describe_sent(&relay, "", Some((20, ""))), "cut whole +a");
    }
}

/// A subscriber, which is also a relay for all others.
struct Member {
    scope: Scope,
    machine: Machine<LogPosition>,
    relay: Relay,
}

impl Member {
    fn start(scope: Scope, saved: Saved<LogPosition>) -> Member {
        let mut relay = Relay::default();
        relay.update(&saved, false);
        Member {
            machine: Machine::new(scope.clone(), saved),
            scope,
            relay,
        }
    }

    /// Passes each part to the state machine (`told`), and reports that the application's check passed (`checked`) and
    /// that the state is durable (`kept`). Then updates the member's own relay.
    fn receive(&mut self, catch_up: CatchUp<LogPosition>) {
        let cut_off = catch_up.cut_off;
        catch_up.send(25, |part| {
            if let Some(Action::Check(_)) = self.machine.told(part).unwrap() {
                self.machine.checked(Ok(()));
                self.machine.kept();
            }
            true
        });
        self.relay.update(self.machine.saved(), cut_off);
    }
}

/// A reproducible random number below the bound.
fn random_below(seed: &mut u64, bound: usize) -> usize {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    (*seed >> 33) as usize % bound
}

/// Appends a record to the log of states, sometimes after a forced promotion that cuts off the newest ones.
fn append(log: &mut Vec<State<LogPosition>>, seed: &mut u64) {
    let mut epoch = log.last().unwrap().at.epoch.0.max(1);
    if random_below(seed, 10) == 0 {
        epoch += 1;
        log.truncate(log.len().saturating_sub(random_below(seed, 5)).max(1));
    }
    let mut state = log.last().unwrap().clone();
    state.at = LogPosition::new(epoch, log.len() as u64);
    let key = ["a1", "a2", "b1", "b2", "c"][random_below(seed, 5)];
    match random_below(seed, 3) {
        0 => drop(state.objects.remove(key.as_bytes())),
        _ => state.objects.insert(Bytes::from(key), state.at),
    }
    log.push(state);
}

#[test]
fn subscribers_have_the_state_of_the_log_through_gaps_forks_chains_and_changed_scopes() {
    const SCOPES: [&str; 6] = ["", "", "", "a", "a,b", "b"];
    for run in 0..200 {
        let seed = &mut { run };
        let (mut log, mut states) = (vec![State::default()], vec![State::default()]);
        let start = |_| Member::start(scope(""), Saved::default());
        let mut members: Vec<Member> = (0..4).map(start).collect();
        for _ in 0..300 {
            let number = random_below(seed, members.len());
            let member = &members[number];
            let catch_up = match random_below(seed, 20) {
                0 => {
                    let scope = scope(SCOPES[random_below(seed, SCOPES.len())]);
                    members[number] = Member::start(scope, member.machine.saved().clone());
                    continue;
                }
                1..=7 => {
                    append(&mut log, seed);
                    states.extend(log.last().cloned());
                    continue;
                }
                // The upstream is a relay that has just started with the newest state, and knows of no fork. `shown`,
                // the state that an application uses, does not matter to a relay.
                8..=11 => {
                    let saved = Saved {
                        scope: Some(scope("")),
                        newest: log.last().unwrap().clone(),
                        shown: None,
                    };
                    let upstream = Member::start(scope(""), saved).relay;
                    upstream.catch_up(&member.scope, member.machine.has())
                }
                _ => {
                    let upstream = &members[random_below(seed, members.len())].relay;
                    upstream.catch_up(&member.scope, member.machine.has())
                }
            };
            let (Some(catch_up), member) = (catch_up, &mut members[number]) else {
                continue;
            };
            member.receive(catch_up);
            let actual = &member.machine.saved().newest;
            let expected = states.iter().find(|state| state.at == actual.at).unwrap();
            let expected = expected.objects.iter();
            let expected = expected.filter(|(key, _)| member.scope.holds(key));
            assert!(actual.objects.iter().eq(expected), "run {run}: {actual:?}");
        }
    }
}
