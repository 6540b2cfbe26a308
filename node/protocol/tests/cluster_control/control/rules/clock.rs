//! Tests that the tables' clock keeps time, and that sessions expire as fast as they are created.

use super::*;
use crate::builders::raise_clock;
use understudy_proto::limits::SESSION_HORIZON_MS as DAY;

/// The leader ticks, receives heartbeats, and has its proposals applied at once.
#[test]
fn the_tables_clock_keeps_time_while_one_manager_leads() {
    let mut harness = LeaderHarness::new();
    let began = harness.now;
    let wall = |now: Instant| 1_800_000_000_000 + now.since(began).as_millis();
    for tick in 0..3_600 * 50_u64 {
        harness.now = harness.now + Duration::from_millis(20);
        let wall_ms = wall(harness.now);
        if tick % 5 == 0 {
            harness.step(Input::QuorumAcked { sent: harness.now });
            for n in 1..=3 {
                let mut request = harness.heartbeat(n);
                request.wall_ms = wall_ms;
                harness.send(request);
            }
        }
        harness.step(Input::Tick { wall_ms });
    }
    let behind = wall(harness.now).abs_diff(harness.tables.clock_ms());
    assert!(behind < 2_000, "{behind} ms after an hour");
}

/// If commands are applied late, the delay is not lost, and the clock never runs ahead of the measured time.
#[test]
fn a_late_raise_of_the_clock_costs_no_time() {
    let mut harness = LeaderHarness::new();
    harness.step(Input::Tick { wall_ms: 30_000 });
    let began = harness.now;
    let mut late: Vec<Command> = Vec::new();
    for tick in 1..=6_000_u64 {
        harness.now = harness.now + Duration::from_millis(20);
        let (mut out, input) = (Vec::new(), Input::Tick { wall_ms: 0 });
        harness
            .controller
            .step(harness.now, &harness.tables, input, &mut out);
        late.extend(out.into_iter().filter_map(|action| match action {
            Action::Propose(command @ Command::RaiseClock { .. }) => Some(command),
            _ => None,
        }));
        if tick % 37 == 0 {
            for command in std::mem::take(&mut late) {
                let _ = harness.apply(command);
            }
        }
        let measured = 30_000 + harness.now.since(began).as_millis();
        assert!(harness.tables.clock_ms() <= measured);
    }
    let measured = 30_000 + harness.now.since(began).as_millis();
    assert!(measured - harness.tables.clock_ms() < 3_000);
}

/// A hundred one-shot programs a second, such as commands in scripts, create 6,000 client ids a minute.
#[test]
fn sessions_end_as_fast_as_they_begin() {
    let mut harness = LeaderHarness::new();
    let raise = |from_ms, to_ms| raise_clock(from_ms, to_ms, false);
    harness.apply(raise(0, DAY));
    for n in 0..10 * 6_000 {
        let client = ClientId::from_parts(DAY, n);
        let registered = harness.apply(Command::RegisterSession { client });
        registered.answer.unwrap();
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

#[test]
fn a_new_leader_steps_the_tables_clock_only_near_the_nodes_median() {
    let mut harness = LeaderHarness::new();
    let hour = 3_600_000;
    let mut warned = Vec::new();
    for _ in 0..3 {
        warned.extend(harness.step(Input::Tick { wall_ms: hour }));
        harness.now = harness.now + Duration::from_millis(10);
    }
    let far = |a: &&Action| matches!(a, Action::Warn(Warning::ClockFar { wall_ms, .. }) if *wall_ms == hour);
    assert_eq!(warned.iter().filter(far).count(), 1, "said once");
    assert_eq!(harness.tables.clock_ms(), 0);
    harness.step(Input::Tick { wall_ms: 30_000 });
    assert_eq!(harness.tables.clock_ms(), 30_000);
    harness.step(Input::Tick { wall_ms: hour });
    harness.now = harness.now + Duration::from_millis(2_000);
    harness.step(Input::Tick { wall_ms: hour });
    let clock = harness.tables.clock_ms();
    assert!(
        (30_001..=32_000).contains(&clock),
        "{clock}: raised by what was measured"
    );
}

/// Returns the time that the leader sends with its response to the next heartbeat.
fn sent_clock_ms(harness: &mut LeaderHarness) -> u64 {
    match harness.beat(1) {
        Some(HeartbeatOutcome::Taken(taken)) => taken.clock_ms,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_leader_sends_no_time_until_it_has_made_its_step() {
    let mut harness = LeaderHarness::new();
    assert_eq!(sent_clock_ms(&mut harness), 0);
    harness.step(Input::Tick { wall_ms: 30_000 });
    assert_eq!(sent_clock_ms(&mut harness), 30_000);

    // The tables' clock stands still for the ten seconds without a leader.
    harness.now = harness.now + Duration::from_millis(10_000);
    harness.elect();
    for n in 1..=3 {
        harness.beat(n);
    }
    assert_eq!(sent_clock_ms(&mut harness), 0);
    harness.step(Input::Tick { wall_ms: 3_600_000 });
    assert_eq!(
        sent_clock_ms(&mut harness),
        0,
        "the wall clock is too far off"
    );
    harness.step(Input::Tick { wall_ms: 40_000 });
    assert_eq!(sent_clock_ms(&mut harness), 40_000);
}

#[test]
fn the_sent_time_includes_the_delay_of_the_step() {
    let mut harness = LeaderHarness::new();
    let (mut out, input) = (Vec::new(), Input::Tick { wall_ms: 30_000 });
    harness
        .controller
        .step(harness.now, &harness.tables, input, &mut out);
    harness.now = harness.now + Duration::from_millis(200);
    harness.step(Input::QuorumAcked { sent: harness.now });
    assert_eq!(sent_clock_ms(&mut harness), 0, "the step is only proposed");
    for action in out {
        if let Action::Propose(command @ Command::RaiseClock { .. }) = action {
            harness.apply(command);
        }
    }
    assert_eq!(sent_clock_ms(&mut harness), 30_200);
}

#[test]
fn the_sent_time_stays_near_the_nodes_clocks_if_the_tables_clock_is_far_ahead() {
    let mut harness = LeaderHarness::new();
    harness.apply(Command::RaiseClock {
        from_ms: 0,
        to_ms: 3_600_000,
        step: true,
    });
    harness.step(Input::Tick { wall_ms: 30_000 });
    assert_eq!(sent_clock_ms(&mut harness), 90_000);
}
