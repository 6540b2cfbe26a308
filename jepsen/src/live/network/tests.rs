//! Tests of the network's rules, both as pure calculations and between two real sandboxes.

use super::*;
use crate::rng::Purpose;
use crate::sandbox::{Sandbox, why_not_isolated};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

fn add_rule(rules: &mut Rules, links: Vec<Link>, rule: Rule, now: Instant) {
    let free_at = vec![now; links.len()];
    rules.next_id += 1;
    rules.all.push(InstalledRule {
        id: rules.next_id,
        links,
        rule,
        affected: 0,
        free_at,
    });
}

fn cut_rule() -> Rule {
    Rule {
        cut: true,
        ..Rule::default()
    }
}

#[test]
fn rules_add_up_and_count_affected_packets() {
    let mut rules = Rules::default();
    let mut rng = SeededRng::new(1, Purpose::Packets, 0);
    let now = Instant::now();
    let late_twice = Rule {
        delay: Duration::from_millis(5),
        duplicate_permille: 1_000,
        ..Rule::default()
    };
    let slow = Rule {
        bytes_per_second: 1_000,
        ..Rule::default()
    };
    add_rule(&mut rules, vec![(0, 1)], late_twice, now);
    add_rule(&mut rules, vec![(0, 1), (1, 0)], slow, now);
    add_rule(&mut rules, vec![(2, 0)], cut_rule(), now);
    let arrivals = rules.arrivals((0, 1), 100, now, &mut rng);
    let expected = now + Duration::from_millis(105);
    assert_eq!(arrivals.as_slice(), [expected, expected]);
    let arrivals = rules.arrivals((1, 0), 100, now, &mut rng);
    assert_eq!(arrivals.as_slice(), [now + Duration::from_millis(100)]);
    assert!(rules.arrivals((2, 0), 100, now, &mut rng).is_empty());
    assert_eq!(rules.arrivals((0, 2), 100, now, &mut rng).as_slice(), [now]);
    // The queue of a slow link is bounded.
    let lost = (0..10).filter(|_| rules.arrivals((1, 0), 100, now, &mut rng).is_empty());
    assert_eq!(lost.count(), 6);
    let affected: Vec<u64> = rules
        .all
        .iter()
        .map(|installed| installed.affected)
        .collect();
    assert_eq!(affected, [1, 12, 1]);
}

/// Returns two connected sandboxes, or `None` if network namespaces are unavailable.
fn two_sandboxes() -> Option<(Sandbox, Sandbox, Network)> {
    if let Some(why) = why_not_isolated() {
        eprintln!("skipped: {why}");
        return None;
    }
    let (one, device_of_one) = Sandbox::isolated("one", ONE).unwrap();
    let (other, device_of_other) = Sandbox::isolated("other", OTHER).unwrap();
    let ends = vec![(ONE, device_of_one), (OTHER, device_of_other)];
    let network = Network::start(ends, SeededRng::new(1, Purpose::Packets, 0)).unwrap();
    Some((one, other, network))
}

const ONE: Ipv4Addr = Ipv4Addr::new(10, 1, 2, 1);
const OTHER: Ipv4Addr = Ipv4Addr::new(10, 1, 2, 2);
const PORT: u16 = 1_000;

/// Sends one byte and returns the round-trip time, or `None` on timeout.
fn ping(stream: &mut TcpStream, timeout: Duration) -> Option<Duration> {
    let began = Instant::now();
    stream.set_read_timeout(Some(timeout)).unwrap();
    stream.write_all(b"?").unwrap();
    let mut response = [0];
    stream.read_exact(&mut response).ok()?;
    Some(began.elapsed())
}

#[tokio::test]
async fn packets_between_sandboxes_are_forwarded_delayed_and_dropped() {
    let Some((one, other, network)) = two_sandboxes() else {
        return;
    };
    let listener = other.run(|| TcpListener::bind((OTHER, PORT)).unwrap());
    let listener = listener.await.unwrap();
    let echo = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut byte = [0];
        while stream.read_exact(&mut byte).is_ok() {
            stream.write_all(&byte).unwrap();
        }
    });
    let connect = || TcpStream::connect_timeout(&(OTHER, PORT).into(), Duration::from_secs(5));
    let mut stream = one.run(move || connect().unwrap()).await.unwrap();
    let long = Duration::from_secs(10);
    assert!(ping(&mut stream, long).is_some());

    let late = Rule {
        delay: Duration::from_millis(60),
        ..Rule::default()
    };
    let id = network.install(vec![(1, 0)], late);
    assert!(ping(&mut stream, long).unwrap() >= late.delay);
    assert!(network.remove(id) > 0);

    // Cutting one direction blocks the response. TCP retransmits it after the cut.
    let id = network.install(vec![(1, 0)], cut_rule());
    assert_eq!(ping(&mut stream, Duration::from_millis(300)), None);
    assert!(network.affected(id) > 0);
    network.remove(id);
    let mut response = [0];
    stream.set_read_timeout(Some(long)).unwrap();
    stream.read_exact(&mut response).unwrap();

    // TCP hides duplication, reordering and loss.
    let mixed = Rule {
        duplicate_permille: 300,
        reorder_permille: 300,
        loss_permille: 50,
        ..Rule::default()
    };
    network.install(vec![(0, 1), (1, 0)], mixed);
    for _ in 0..30 {
        assert!(ping(&mut stream, long).is_some());
    }
    assert!(network.traffic().packets > 60 && network.broken().is_none());
    drop(stream);
    network.remove(3);
    echo.join().unwrap();
}

#[test]
fn a_shared_uplink_queues_all_packets_of_one_sender() {
    let now = Instant::now();
    let mut rules = Rules::default();
    let shared = Rule {
        bytes_per_second: 1_000,
        shared_uplink: true,
        ..Rule::default()
    };
    add_rule(&mut rules, vec![(0, 1), (0, 2), (1, 2)], shared, now);
    let mut rng = SeededRng::new(1, Purpose::Packets, 0);
    let delays = [(0, 1), (0, 2), (1, 2)]
        .map(|link| (rules.arrivals(link, 100, now, &mut rng)[0] - now).as_millis());
    assert_eq!(delays, [100, 200, 100]);
}

#[tokio::test]
async fn a_redirected_connection_stays_with_the_wrong_machine() {
    let Some((one, other, network)) = two_sandboxes() else {
        return;
    };
    // Each machine accepts one connection, and responds to each byte with its name.
    let mut servers = Vec::new();
    for (sandbox, address, name) in [(&one, ONE, b'1'), (&other, OTHER, b'2')] {
        let listener = sandbox.run(move || TcpListener::bind((address, PORT)).unwrap());
        let listener = listener.await.unwrap();
        servers.push(std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            while stream.read_exact(&mut [0]).is_ok() {
                stream.write_all(&[name]).unwrap();
            }
        }));
    }
    let timeout = Duration::from_secs(10);
    let connect = move || TcpStream::connect_timeout(&(OTHER, PORT).into(), timeout).unwrap();
    let name_behind = |stream: &mut TcpStream| {
        let mut name = [0];
        stream.set_read_timeout(Some(timeout)).unwrap();
        stream.write_all(b"?").unwrap();
        stream.read_exact(&mut name).unwrap();
        name[0]
    };

    assert!(network.redirect([(ONE, OTHER), (OTHER, ONE)].into()));
    assert!(!network.redirect([(ONE, OTHER)].into()));
    let mut during = one.run(connect).await.unwrap();
    assert_eq!(name_behind(&mut during), b'1');
    assert!(network.end_redirects() >= 1);
    let mut after = one.run(connect).await.unwrap();
    assert_eq!(name_behind(&mut after), b'2');
    assert_eq!(name_behind(&mut during), b'1');
    drop((during, after));
    for server in servers {
        server.join().unwrap();
    }
}
