//! Tests that sessions expire as fast as they are created.

use super::*;
use crate::cluster_control::builders::raise_clock;
use understudy_proto::limits::SESSION_HORIZON_MS as DAY;

/// A hundred one-shot programs a second, such as commands in scripts, create 6,000 client ids a minute.
#[test]
fn sessions_end_as_fast_as_they_begin() {
    let mut harness = LeaderHarness::new();
    let raise = |from_ms, to_ms| raise_clock(from_ms, to_ms, false);
    harness.apply(raise(0, DAY));
    for n in 0..10 * 6_000 {
        let client = ClientId::from_parts(DAY, n);
        let registered = harness.apply(Command::RegisterSession { client });
        registered.response.unwrap();
    }
    // All clients are idle for over a day. Ten minutes' worth of sessions must end within ten minutes.
    harness.apply(raise(DAY, 3 * DAY));
    for _ in 0..10 * 60 {
        harness.now = harness.now + Duration::from_millis(1_000);
        harness.step(Input::QuorumAcked { sent: harness.now });
        for n in 1..=3 {
            let mut request = harness.heartbeat(n);
            request.term = harness.term;
            harness.send(request);
        }
        harness.step(Input::Tick { wall_ms: 0 });
    }
    let open = harness.tables.sessions().values();
    let open = open.filter(|row| row.state == SessionState::Open).count();
    assert_eq!(open, 0);
}

#[test]
fn new_leader_ends_sessions_only_after_every_node_reported_all_activity() {
    let mut harness = LeaderHarness::new();
    let day = understudy_proto::limits::SESSION_HORIZON_MS;
    let raise = |from_ms, to_ms| raise_clock(from_ms, to_ms, false);
    harness.apply(raise(0, day));
    let [silent, active] = [1, 2].map(|n| ClientId::from_parts(day, n));
    for client in [silent, active] {
        harness.apply(Command::RegisterSession { client });
    }
    harness.apply(raise(day, 3 * day));
    harness.elect();
    let state = |harness: &LeaderHarness, client| harness.tables.session(client).unwrap().state;
    let beat = |harness: &mut LeaderHarness, n, active: Vec<ClientId>| {
        let mut request = harness.heartbeat(n);
        request.active = active;
        request.term = harness.term;
        harness.send(request);
        harness.step(Input::Tick { wall_ms: 0 });
    };
    beat(&mut harness, 1, Vec::new());
    beat(&mut harness, 2, Vec::new());
    harness.beat(3);
    harness.step(Input::Tick { wall_ms: 0 });
    assert_eq!(
        state(&harness, silent),
        SessionState::Open,
        "n3 has not heard yet who leads"
    );
    let many = (0..CLIENTS_PER_HEARTBEAT_MAX as u128).map(|n| ClientId::from_parts(day, 10 + n));
    beat(&mut harness, 3, many.collect());
    assert_eq!(
        state(&harness, silent),
        SessionState::Open,
        "it has more to tell"
    );
    beat(&mut harness, 3, vec![active]);
    assert_eq!(state(&harness, silent), SessionState::Closed);
    assert_eq!(state(&harness, active), SessionState::Open);
}
