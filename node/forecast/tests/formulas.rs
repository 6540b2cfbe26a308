//! Compares single queues with closed-form results of queueing theory. Every run also asserts Little's law.

use understudy_forecast::{Forecast, Scenario};

/// Sets all costs to zero, so that a test can enable single ones.
const ZERO_COSTS: &str = "
    turn_us = 0\nwake_us = 0\nmessage_us = 0\noperation_us = 0\nrecord_us = 0\nbyte_ns = 0
    http_us = 0\nitem_us = 0\ncommit_us = 0\nsync_cpu_us = 0\nsync_ms = 0\ndisk_mbyte = 1e6\nread_ms = 0\n";

fn forecast(text: &str) -> Forecast {
    let scenarios = Scenario::read("test", text);
    let [scenario] = &scenarios.unwrap_or_else(|errors| panic!("{errors}"))[..] else {
        panic!("one scenario was expected");
    };
    scenario.forecast()
}

fn assert_near(actual: f64, expected: f64, tolerance: f64) {
    let deviation = (actual - expected).abs() / expected;
    assert!(deviation < tolerance, "{actual} instead of {expected}");
}

#[test]
fn a_link_behaves_as_an_m_d_1_queue() {
    // 90 bytes plus 40 bytes of headers take 10 ms in each direction. Responses are evenly spaced, so they never queue.
    let forecast = forecast(&format!(
        "[site.a]\nclients = 0\n[site.b]\nclients = 7
        [link.lan]\nlatency_ms = 0\nmbit = 1e6
        [link.a-b]\nlatency_ms = 5\nmbit = 0.104
        [load]\nevery_ms = 100\narrivals = \"open\"\nreads = 1\nvalue_bytes = 0
        [replication]\ncopies = 1\nprimaries = \"a\"
        [run]\ntransactions = 40_000
        [costs]{ZERO_COSTS}"
    ));
    let (service, load) = (10.0, 0.7);
    let queue_ms = load * service / (2.0 * (1.0 - load));
    let reads = forecast.reads.as_ref().expect("there are reads");
    assert_near(reads.mean_ms, queue_ms + 2.0 * (service + 5.0), 0.01);
    assert_near(forecast.transactions_per_s, 70.0, 0.01);
    assert_near(forecast.busiest().busy, load, 0.01);
    assert!(forecast.busiest().name.starts_with("network"));
}

/// Returns the number of thread wake-ups per read, by making a wake-up cost 1 ms and everything else free.
fn wakeups(clients: u64, every_ms: u64) -> f64 {
    let forecast = forecast(&format!(
        "[site.a]\nclients = {clients}
        [load]\nevery_ms = {every_ms}\narrivals = \"open\"\nreads = 1
        [replication]\nalgorithm = \"lazy_primary\"
        [run]\ntransactions = 1_000
        [costs]{}",
        ZERO_COSTS.replace("turn_us = 0", "turn_us = 1000")
    ));
    assert!(forecast.overloaded.is_none());
    forecast.cpu_us["threads"] / 1_000.0
}

#[test]
fn a_thread_handles_its_whole_mailbox_in_one_step() {
    // One thread receives the request, executes it, and sends the response.
    assert_near(wakeups(1, 10_000), 1.0, 0.01);
    // One read per millisecond would saturate the thread if each read needed its own wake-up.
    let batched = wakeups(100, 100);
    assert!(batched < 0.8, "{batched}");
}

#[test]
fn group_commit_covers_all_clients_and_does_not_delay_a_lone_one() {
    for algorithm in ["lazy_primary", "lazy"] {
        for clients in [1, 50] {
            let forecast = forecast(&format!(
                "[site.a]\nclients = {clients}
                [link.lan]\nlatency_ms = 0\nmbit = 1e6
                [load]\nevery_ms = 0\nreads = 0\nshards = 1
                [replication]\nalgorithm = \"{algorithm}\"
                [costs]{}",
                ZERO_COSTS.replace("sync_ms = 0", "sync_ms = 1")
            ));
            let updates = forecast.updates.as_ref().expect("there are updates");
            assert_near(updates.mean_ms, 1.0, 0.02);
        }
    }
}

#[test]
fn each_object_that_is_read_and_each_update_wait_for_the_store() {
    let forecast = forecast(&format!(
        "[site.a]\nclients = 1
        [server]\ncache_objects = 0
        [link.lan]\nlatency_ms = 0\nmbit = 1e6
        [load]\noperations = 2\nreads = 0.5
        [replication]\nalgorithm = \"lazy_primary\"
        [costs]{}write_ms = 5",
        ZERO_COSTS.replace("read_ms = 0", "read_ms = 3")
    ));
    let reads = forecast.reads.as_ref().expect("there are reads");
    assert_near(reads.mean_ms, 2.0 * 3.0, 0.01);
    let updates = forecast.updates.as_ref().expect("there are updates");
    assert_near(updates.mean_ms, 2.0 * 3.0 + 5.0, 0.01);
}

#[test]
fn the_work_before_the_load_is_not_measured() {
    let forecast = forecast(&format!(
        "[site.a]\nservers = 3\nclients = 1\n[load]\nevery_ms = 0\nreads = 1
        [run]\nwarm_up = 0\ntransactions = 10\n[costs]{}",
        ZERO_COSTS.replace("message_us = 0", "message_us = 100")
    ));
    // The replicas' subscriptions would cost more than the 30 reads.
    let transport = forecast.cpu_us["transport"];
    assert!(transport < 150.0, "{transport}");
}

#[test]
fn a_server_receives_no_faster_than_its_link_allows() {
    // Each update has 10,000 bits with its headers, and all of them go to one server.
    for (link, updates) in [("clients", "direct"), ("lan", "forward")] {
        let links = ["clients", "lan"].map(|each| {
            format!(
                "[link.{each}]\nmbit = {}",
                if each == link { 1 } else { 1_000 }
            )
        });
        let forecast = forecast(&format!(
            "[site.a]\nservers = 4\nclients = [0, 10, 10, 10]\n{}
            [load]\nevery_ms = 0\nreads = 0\nshards = 1\nvalue_bytes = 1120
            [replication]\ncopies = 1\nupdates = \"{updates}\"\n[costs]{ZERO_COSTS}",
            links.join("\n")
        ));
        assert_near(forecast.transactions_per_s, 100.0, 0.05);
        assert_eq!(forecast.busiest().name, "network of a-1");
    }
}
