//! Tests that a deployment is overloaded exactly if a backlog keeps growing, and that no result depends on the length of
//! the run.

use understudy_forecast::algorithm::ALGORITHMS;
use understudy_forecast::result::FIGURES;
use understudy_forecast::{Forecast, Scenario};

const TOLERANCE: f64 = 0.25;
const WANT: &str = "[want]\nupdate_p99_ms = 5000\nstaleness_p99_ms = 5000\non_one_disk = 5000\nanswered_in_outages = 0.5";

fn forecast(text: &str, transactions: u64) -> Forecast {
    let text = format!("{text}\n[run]\ntransactions = {transactions}\n{WANT}");
    let scenarios = Scenario::read("test", &text);
    scenarios.unwrap_or_else(|errors| panic!("{errors}"))[0].forecast()
}

/// Forecasts a scenario of 60 clients at two lengths. Asserts that the results agree, and returns one.
fn at_any_length(text: &str) -> Forecast {
    let (short, long) = (forecast(text, 40), forecast(text, 200));
    assert_eq!(short.overloaded, long.overloaded, "{text}");
    let missed = |it: &Forecast| Vec::from_iter(it.missed.iter().map(|each| each.figure));
    assert_eq!(missed(&short), missed(&long), "{text}");
    assert_eq!(short.on_one_disk_most, long.on_one_disk_most, "{text}");
    let named = FIGURES
        .iter()
        .map(|it| (it.name, (it.of)(&short), (it.of)(&long)));
    let others = [
        (
            "failed_share",
            Some(short.failed_share),
            Some(long.failed_share),
        ),
        (
            "cache_misses_per_s",
            Some(short.cache_misses_per_s),
            Some(long.cache_misses_per_s),
        ),
    ];
    for (name, short, long) in named.chain(others) {
        // Rare events have few samples in the short run.
        let (factor, slack) = match name {
            "conflicts_per_s" => (2.0, 2.0),
            _ if name.contains("p99") => (2.0, 0.0),
            _ => (1.0, 0.02),
        };
        let is_near = |(a, b): (f64, f64)| (a - b).abs() <= factor * TOLERANCE * a.max(b) + slack;
        let agrees = short == long || short.zip(long).is_some_and(is_near);
        assert!(agrees, "{name} is {short:?} and {long:?} in\n{text}");
    }
    long
}

/// Three sites with a server and 20 clients each.
fn three_sites(algorithm: &str, link: &str, load: &str, rest: &str) -> String {
    format!(
        "[site.a]\nclients = 20\n[site.b]\nclients = 20\n[site.c]\nclients = 20
        [link.wan]\n{link}\n[load]\n{load}\n[replication]\nalgorithm = \"{algorithm}\"\n{rest}"
    )
}

/// The clients and the primaries are at one site, so the link carries only replication.
fn far_replica(algorithm: &str, mbit: f64, load: &str) -> String {
    format!(
        "[site.a]\nclients = 60\n[site.b]\nclients = 0\n[link.a-b]\nlatency_ms = 20\nmbit = {mbit}
        [load]\nreads = 0\n{load}\n[replication]\nalgorithm = \"{algorithm}\"\nprimaries = \"a\""
    )
}

fn assert_overloaded(text: &str, resource: &str) -> Forecast {
    let forecast = at_any_length(text);
    let named = forecast.overloaded.as_ref().map(|it| it.resource.as_str());
    assert!(
        named.is_some_and(|it| it.contains(resource)),
        "{named:?} in\n{text}"
    );
    assert!(
        forecast.updates.is_none()
            && forecast.staleness.is_none()
            && forecast.on_one_disk.is_none()
    );
    assert_eq!(forecast.missed.len(), 4, "{text}");
    forecast
}

fn assert_stable(text: &str) -> Forecast {
    let forecast = at_any_length(text);
    assert_eq!(forecast.overloaded, None, "{text}");
    forecast
}

#[test]
fn a_load_that_fits_gives_the_same_figures() {
    for entry in ALGORITHMS {
        let load = "reads = 0.5\narrivals = \"open\"\nevery_ms = 200";
        let cache = "[server]\ncache_objects = 2000";
        assert_stable(&three_sites(entry.name, "latency_ms = 5", load, cache));
        // The short run has fewer transactions than are in transit at once.
        let load = "reads = 0\nupdates_per_s = 3000\nobjects = 100_000";
        assert_stable(&three_sites(entry.name, "latency_ms = 200", load, ""));
    }
}

#[test]
fn each_kind_of_resource_can_be_overloaded() {
    for entry in ALGORITHMS {
        let (near, slow) = ("latency_ms = 1", "latency_ms = 1\nmbit = 0.1");
        let load = "reads = 0\nupdates_per_s = 1000";
        for (link, rest, resource) in [
            (near, "[costs]\noperation_us = 5000", "thread"),
            (near, "[costs]\nwrite_ms = 5", "thread"),
            (near, "[costs]\ndisk_mbyte = 0.2", "disk"),
            (slow, "", "network from"),
            (near, "[link.clients]\nmbit = 0.02", "network of"),
        ] {
            let forecast = assert_overloaded(&three_sites(entry.name, link, load, rest), resource);
            assert!(forecast.transactions_per_s < 1000.0, "{forecast:?}");
        }
    }
}

#[test]
fn a_link_is_stable_just_below_its_limit_and_overloaded_just_above() {
    for entry in ALGORITHMS.iter().filter(|entry| entry.copies) {
        let load = "updates_per_s = 500\nvalue_bytes = 2000";
        let fast = forecast(&far_replica(entry.name, 100.0, load), 200);
        let link = fast
            .resources
            .iter()
            .find(|it| it.name == "network from a to b");
        let needed = 100.0 * link.expect("it is the busiest link").busy;
        assert_stable(&far_replica(entry.name, needed / 0.8, load));
        assert_eq!(
            forecast(&far_replica(entry.name, needed / 0.95, load), 1).overloaded,
            None
        );
        let over = assert_overloaded(&far_replica(entry.name, needed / 1.1, load), "from a to b");
        let sustained = over.transactions_per_s;
        assert!(
            (425.0..485.0).contains(&sustained),
            "{}: {sustained}",
            entry.name
        );
    }
}

#[test]
fn one_overloaded_resource_does_not_hide_a_slower_one() {
    for algorithm in ["lazy", "lazy_primary"] {
        let text = far_replica(algorithm, 4.0, "updates_per_s = 2000\nvalue_bytes = 1000");
        let limit = |clients_mbit: u32| {
            let text = format!("{text}\n[link.clients]\nmbit = {clients_mbit}");
            forecast(&text, 1).overloaded.expect("the link is too slow")
        };
        for overload in [limit(9), limit(1_000)] {
            assert_eq!(overload.resource, "network from a to b");
            // The link carries the values of 500 updates a second. Understudy's records also have the old values.
            let most = if algorithm == "lazy" { 250.0 } else { 500.0 };
            let share = overload.transactions_per_s / most;
            assert!((0.6..1.0).contains(&share), "{algorithm}: {overload:?}");
        }
    }
}

#[test]
fn clients_that_wait_for_responses_can_overload_only_lazy_replication() {
    for entry in ALGORITHMS.iter().filter(|entry| entry.copies) {
        let text = far_replica(entry.name, 1.0, "every_ms = 50");
        // The sequencer of `eager_everywhere` is at the clients' site, and waits for no other replica.
        match entry.eager && entry.name != "eager_everywhere" {
            true => assert_stable(&text),
            false => assert_overloaded(&text, "from a to b"),
        };
    }
}

#[test]
fn replicas_can_fall_behind_although_no_resource_is_busy() {
    // A stream has a limit of unacknowledged bytes, and therefore of bytes per round trip.
    let load = "shards = 1\nvalue_bytes = 20_000\nupdates_per_s = 400";
    let text = far_replica("lazy", 10_000.0, load).replace("latency_ms = 20", "latency_ms = 500");
    let overload = forecast(&text, 1).overloaded.expect("the lag grows");
    assert_eq!(overload.resource, "replication");
}

#[test]
fn an_outage_is_no_overload() {
    let outage = "[[outage]]\nserver = \"b-1\"\nat_s = 5\nfor_s = 15";
    for entry in ALGORITHMS {
        // The returning replica keeps the links busy for several seconds.
        let (link, load) = (
            "latency_ms = 10\nmbit = 2",
            "reads = 0\nupdates_per_s = 300",
        );
        let forecast = assert_stable(&three_sites(entry.name, link, load, outage));
        assert!(forecast.answered_in_outages.is_some(), "{}", entry.name);
    }
    // All updates wait during the outage, and are then retried at once.
    let text = far_replica("in_sync", 10.0, "updates_per_s = 500");
    let forecast = assert_stable(&format!("{text}\n{outage}"));
    assert!(forecast.failed_share > 0.2, "{forecast:?}");
}

#[test]
fn an_overload_that_ends_when_the_primaries_move_back_is_a_note() {
    let forecast = assert_stable(
        "[site.a]\nservers = 2\nclients = 30\n[load]\narrivals = \"open\"\nevery_ms = 100\nreads = 1
        [costs]\noperation_us = 2200\n[[outage]]\nserver = \"a-1\"\nat_s = 2\nfor_s = 3",
    );
    assert!(
        forecast.notes[0].contains("moved the primaries back"),
        "{forecast:?}"
    );
}

#[test]
fn updates_that_never_reach_a_second_disk_are_not_counted() {
    let forecast = assert_stable("[site.a]\nclients = 60");
    assert_eq!(
        (forecast.on_one_disk, forecast.on_one_disk_most),
        (None, None)
    );
    let missed = forecast.missed.iter().find(|it| it.figure == "on_one_disk");
    assert_eq!(missed.expect("it grows").got, None);
}

#[test]
fn busy_threads_do_not_share_a_core_while_another_is_idle() {
    // The clients need 1.2 of the two cores, so their workers never sleep if they share one.
    assert_stable(
        "[site.a]\nclients = 60\n[server]\ncores = 2\nshares_machine = \"all\"
        [load]\narrivals = \"open\"\nevery_ms = 10\nreads = 1\n[costs]\nclient_us = 200",
    );
}
