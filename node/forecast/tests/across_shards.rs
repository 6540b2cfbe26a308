//! Tests transactions across shards, and requests over HTTP.

use understudy_forecast::{Forecast, Scenario};

/// Each of two shards has its primary on another server, and the servers are 10 ms apart.
const TWO_SHARDS: &str = "[site.a]\nservers = 3\nclients = 2
    [link.lan]\nlatency_ms = 10\n[link.clients]\nlatency_ms = 0";
const TRANSFERS: &str = "operations = 2\nreads = 0\ncounters = true";

fn read(site: &str, load: &str, rest: &str) -> Result<Scenario, String> {
    let text = format!("{site}\n[load]\n{load}\n[replication]\n{rest}");
    let scenarios = Scenario::read("test", &text).map_err(|errors| errors.to_string())?;
    Ok(scenarios[0].clone())
}

fn in_sync(site: &str, load: &str, rest: &str) -> Scenario {
    let scenario = read(site, load, &format!("algorithm = \"in_sync\"\n{rest}"));
    scenario.unwrap_or_else(|errors| panic!("{errors}"))
}

fn assert_near(actual: f64, expected: f64) {
    let deviation = (actual - expected).abs() / expected;
    assert!(deviation < 0.1, "{actual} instead of {expected}");
}

fn update_ms(forecast: &Forecast) -> f64 {
    forecast.updates.as_ref().expect("updates").mean_ms
}

#[test]
fn a_transfer_across_shards_takes_a_vote_and_a_second_commit() {
    let mean = |share: f64| {
        let load = format!("{TRANSFERS}\nshards = 2\nacross_shards = {share}");
        update_ms(&in_sync(TWO_SHARDS, &load, "[costs]\nsync_ms = 0").sample())
    };
    assert_near(mean(0.0), 20.0);
    // Half of these transfers have both accounts in one shard.
    assert_near(mean(1.0), (20.0 + 60.0) / 2.0);
    assert_near(mean(0.5), (3.0 * 20.0 + 60.0) / 4.0);
}

#[test]
fn the_shards_of_one_server_vote_without_the_network() {
    for cores in [2, 16] {
        let load = format!("{TRANSFERS}\nshards = 64\nacross_shards = 1");
        let rest = format!("copies = 1\n[server]\ncores = {cores}\n[costs]\nsync_ms = 6");
        let forecast = in_sync("[site.a]\nclients = 1", &load, &rest).sample();
        assert_near(update_ms(&forecast), 2.0 * 6.0);
        assert_eq!(forecast.traffic.between_servers.messages_per_s, 0.0);
    }
}

#[test]
fn a_read_across_shards_needs_the_primaries_but_no_commit() {
    let load = "operations = 20\nreads = 1\nshards = 2\nacross_shards = 1";
    let forecast = in_sync(TWO_SHARDS, load, "reads_at = \"any\"").sample();
    // One round trip locks the other shard, and one confirms that the locks were held.
    assert_near(forecast.reads.expect("reads").mean_ms, 40.0);
    let load = format!("{load}\nreads_across_shards = 0");
    let forecast = in_sync(TWO_SHARDS, &load, "").sample();
    assert!(forecast.reads.expect("reads").mean_ms < 5.0);
}

#[test]
fn transfers_and_reads_wait_for_the_locks_of_popular_accounts() {
    let forecast = |objects: u32| {
        let load = format!(
            "every_ms = 0\noperations = 2\nreads = 0.6\ncounters = true
            shards = 2\nacross_shards = 1\nobjects = {objects}"
        );
        in_sync(TWO_SHARDS, &load, "").sample()
    };
    let (few, many) = (forecast(2), forecast(100_000));
    assert!(update_ms(&few) > 2.0 * update_ms(&many));
    let read_ms = |it: &Forecast| it.reads.as_ref().expect("reads").mean_ms;
    assert!(read_ms(&few) > 2.0 * read_ms(&many));
    assert_eq!(few.failed_share, 0.0);
}

#[test]
fn transfers_continue_after_a_failover() {
    let load = format!("{TRANSFERS}\narrivals = \"open\"\nevery_ms = 100\nacross_shards = 1");
    for (protocol, cores) in [("grpc", 2), ("http", 8)] {
        let rest = format!("[server]\ncores = {cores}\n[[outage]]\nserver = \"a-1\"\nat_s = 2");
        let load = format!("{load}\nprotocol = \"{protocol}\"");
        let forecast = in_sync(TWO_SHARDS, &load, &rest).forecast();
        let answered = forecast.answered_in_outages.expect("one was down");
        assert!((0.9..1.0).contains(&answered), "{protocol}: {answered}");
        assert_eq!(forecast.failed_share, 0.0, "{protocol}");
    }
}

#[test]
fn a_load_across_shards_needs_a_namespace_that_allows_it() {
    let (two, in_sync) = ("operations = 2", "algorithm = \"in_sync\"");
    let lazy_sites = format!("{in_sync}\nlazy_between_sites = true");
    for (load, replication, expected) in [
        (two, "", "can be set only in mode in_sync"),
        (two, "algorithm = \"eager_primary\"", "is a model without"),
        (two, &lazy_sites, "half of a transaction"),
        ("", in_sync, "at least 2"),
        (
            "operations = 4\nvalue_bytes = 1_000_000",
            in_sync,
            "bytes at most",
        ),
    ] {
        let load = format!("{load}\nacross_shards = 0.5");
        let error = read(TWO_SHARDS, &load, replication).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn requests_over_http_are_larger_and_forwarded_to_the_primary() {
    let site = "[site.a]\nclients = 0\n[site.b]\nclients = 0\n[site.c]\nclients = 5
        [link.wan]\nlatency_ms = 20\n[link.b-c]\nlatency_ms = 5";
    let forecast = |protocol: &str| {
        let load = format!("protocol = \"{protocol}\"\nreads = 1");
        let rest = "placement = [\"a-1 b-1\"]\nreads_at = \"any\"\n[costs]\nwake_us = 0";
        in_sync(site, &load, rest).sample()
    };
    let (grpc, http) = (forecast("grpc"), forecast("http"));
    let bytes = |it: &Forecast| it.traffic.with_clients.bytes_per_s / it.transactions_per_s;
    assert!(bytes(&http) > bytes(&grpc) + 300.0);
    assert_near(grpc.reads.expect("reads").mean_ms, 10.2);
    assert_near(http.reads.expect("reads").mean_ms, 40.2);
}
