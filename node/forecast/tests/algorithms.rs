//! Tests the message counts and guarantees of each algorithm, and that the models agree with Understudy's real code.

use understudy_forecast::algorithm::ALGORITHMS;
use understudy_forecast::{Forecast, Placement, Scenario, Server};

/// Computes the forecast of each combination in sequence.
fn forecasts(text: &str) -> Vec<Forecast> {
    let scenarios = Scenario::read("test", text);
    let scenarios = scenarios.unwrap_or_else(|errors| panic!("{errors}"));
    scenarios.iter().map(Scenario::forecast).collect()
}

fn forecast(text: &str) -> Forecast {
    forecasts(text).remove(0)
}

#[test]
fn a_load_can_be_given_in_updates_per_second() {
    let updates = |load: &str| {
        let forecast = forecast(&format!(
            "[site.a]\nservers = 3\nclients = [5, 10, 15]
            [load]\nupdates_per_s = 600\narrivals = \"steady\"\n{load}
            [run]\ntransactions = 500"
        ));
        forecast.updates.expect("there are updates").count as f64 / forecast.seconds
    };
    for load in ["", "operations = 3", "operations = 5\nsame_mix = true"] {
        let rate = updates(load);
        assert!((540.0..660.0).contains(&rate), "{load}: {rate}");
    }
}

/// Returns the number of messages between servers in a run of 50 transactions that do not overlap.
fn messages(load: &str, replication: &str) -> f64 {
    let forecast = forecast(&format!(
        "[site.a]\nservers = 3\nclients = [0, 1, 0]
        [load]\nevery_ms = 1000\narrivals = \"steady\"\nshards = 1\n{load}
        [replication]\n{replication}
        [run]\ntransactions = 50\nwarm_up = 0"
    ));
    (forecast.traffic.between_servers.messages_per_s * forecast.seconds).round()
}

#[test]
fn every_model_sends_exactly_its_messages() {
    let three = "reads = 0\noperations = 3";
    let expected = [
        ("lazy_primary\"", 4),
        ("eager_primary\"", 4),
        ("eager_primary\"\nvoting = true", 8),
        ("eager_primary\"\ninteraction = \"linear\"", 12),
        (
            "eager_primary\"\ninteraction = \"linear\"\nvoting = true",
            16,
        ),
        ("lazy_everywhere\"", 2),
        // One message goes to the sequencer replica, which sends it on to the others.
        ("eager_everywhere\"", 3),
        ("eager_everywhere\"\ninteraction = \"linear\"", 9),
        ("eager_everywhere\"\nvoting = true", 8),
        ("shared_store\"", 6),
    ];
    for (replication, each) in expected {
        let sent = messages(three, &format!("algorithm = \"{replication}"));
        assert_eq!(sent, f64::from(each * 50), "{replication}");
    }
}

#[test]
fn the_product_sends_a_record_to_each_replica_and_gets_an_acknowledgement() {
    // lazy: both secondaries are still batching the last record when the run ends. in_sync: they also acknowledge that
    // they persisted the commit point, which the next replication heartbeat (pulse) carries. None follows the last
    // update.
    for (algorithm, expected) in [("lazy", 50 * 4 - 2), ("in_sync", 50 * 4 + 49 * 2)] {
        let algorithm = format!("algorithm = \"{algorithm}\"");
        // A run without updates gives the baseline traffic, such as heartbeats.
        let (with, without) = (
            messages("reads = 0", &algorithm),
            messages("reads = 1", &algorithm),
        );
        assert_eq!(with - without, f64::from(expected), "{algorithm}");
    }
}

#[test]
fn reads_at_a_replica_send_nothing_and_others_go_to_the_primary_and_back() {
    for entry in ALGORITHMS.iter().filter(|entry| entry.copies) {
        let sent = |reads_at: &str| {
            let name = entry.name;
            let at = format!("updates = \"forward\"\nreads_at = \"{reads_at}\"");
            messages("reads = 1", &format!("algorithm = \"{name}\"\n{at}"))
        };
        let any = sent("any");
        let extra = match entry.name.ends_with("_everywhere") {
            true => 0.0,
            false => 100.0,
        };
        assert_eq!(sent("primary") - any, extra, "{}", entry.name);
        if !entry.stores {
            assert_eq!(any, 0.0, "{}", entry.name);
        }
    }
}

const SITES: &str = "[site.eu]\nservers = 2\nclients = [30, 10]\n[site.us]\nclients = 10
    [link.eu-us]\nlatency_ms = 45\nmbit = 200\n";

#[test]
fn the_models_agree_with_the_real_code() {
    let pairs = [("lazy", "lazy_primary"), ("in_sync", "eager_primary")];
    for (product, model) in pairs {
        for every_ms in [500, 20] {
            let both = forecasts(&format!(
                "{SITES}[load]\nevery_ms = {every_ms}\nreads = 0.5
                [compare]\nalgorithm = [\"{product}\", \"{model}\"]"
            ));
            let assert_near = |what: &str, metric: fn(&Forecast) -> f64| {
                let (product, model) = (metric(&both[0]), metric(&both[1]));
                let deviation = (product - model).abs() / product;
                assert!(
                    deviation < 0.1,
                    "{model} instead of {product}: {what} every {every_ms} ms"
                );
            };
            assert_near("reads", |f| f.reads.as_ref().expect("reads").mean_ms);
            assert_near("updates", |f| f.updates.as_ref().expect("updates").mean_ms);
            assert_near("throughput", |f| f.transactions_per_s);
        }
    }
}

#[test]
fn eager_replication_is_slower_and_loses_less() {
    for names in [
        "\"lazy\", \"in_sync\"",
        "\"lazy_primary\", \"eager_primary\"",
    ] {
        let both = forecasts(&format!(
            "{SITES}[load]\nreads = 0\n[replication]\nprimaries = \"eu\"\n[compare]\nalgorithm = [{names}]"
        ));
        let [lazy, eager] = &both[..] else {
            panic!("two were asked for");
        };
        let mean = |forecast: &Forecast| forecast.updates.as_ref().expect("updates").mean_ms;
        // The update needs a round trip to the replica at the other site.
        assert!(mean(eager) - mean(lazy) > 85.0);
        assert!(lazy.on_one_disk > Some(0.0) && eager.on_one_disk == Some(0.0));
        assert!(lazy.staleness.as_ref().expect("copies").mean_ms > 20.0);
        // In-sync replicas store every update, but apply it only when they learn that it is committed.
        let expected = if eager.algorithm == "in_sync" {
            200.0
        } else {
            0.001
        };
        assert!(eager.staleness.as_ref().expect("copies").mean_ms < expected);
    }
}

#[test]
fn lazy_between_sites_removes_the_wan_latency_from_updates() {
    for algorithm in ["in_sync", "eager_primary"] {
        let both = forecasts(&format!(
            "{SITES}[load]\nreads = 0\nlocal = 1
            [replication]\nalgorithm = \"{algorithm}\"\nprimaries = \"eu\"
            [compare]\nlazy_between_sites = [false, true]"
        ));
        let of_eu = |forecast: &Forecast| {
            let eu = forecast.sites[0].updates.as_ref();
            eu.expect("updates").p50_ms
        };
        assert!(
            of_eu(&both[0]) > 90.0 && of_eu(&both[1]) < 10.0,
            "{algorithm}"
        );
    }
}

#[test]
fn updates_everywhere_conflict_or_are_aborted() {
    let hot = "reads = 0\nobjects = 20\nevery_ms = 50";
    let all = forecasts(&format!(
        "{SITES}[load]\n{hot}\n[compare]\nalgorithm = [\"lazy_everywhere\", \"eager_everywhere\", \"lazy_primary\"]"
    ));
    assert!(all[0].conflicts_per_s > 0.0 && all[0].aborted_share == 0.0);
    assert!(all[1].conflicts_per_s == 0.0 && all[1].aborted_share > 0.0);
    assert!(all[2].conflicts_per_s == 0.0 && all[2].aborted_share == 0.0);
}

#[test]
fn an_outage_is_survived_where_a_replica_takes_over() {
    for entry in ALGORITHMS {
        let both = forecasts(&format!(
            "[site.a]\nservers = 3\nclients = 5
            [load]\nevery_ms = 100\nreads = 0.5
            [[outage]]\nserver = \"a-1\"\nat_s = 10\nfor_s = 15
            [run]\ntransactions = 400
            [replication]\nalgorithm = \"{}\"
            [compare]\ncopies = [1, 3]",
            entry.name
        ));
        let answered = |forecast: &Forecast| forecast.answered_in_outages.expect("one was down");
        let [one, three] = &both[..] else {
            panic!("two were asked for");
        };
        assert!(answered(one) < 0.9, "{}: {}", entry.name, answered(one));
        if entry.copies {
            assert!(answered(three) > 0.9, "{}: {}", entry.name, answered(three));
            assert_eq!(three.failed_share, 0.0, "{}", entry.name);
        }
    }
}

#[test]
fn replicas_are_spread_evenly_over_servers_and_sites() {
    for replicas in [1, 2, 4] {
        let text = format!(
            "[site.a]\nservers = 2\n[site.b]\nservers = 2\n[link.a-b]\nlatency_ms = 5
            [load]\nshards = 16\n[replication]\ncopies = {replicas}"
        );
        let scenarios = Scenario::read("test", &text);
        let scenarios = scenarios.unwrap_or_else(|errors| panic!("{errors}"));
        let placement = Placement::new(&scenarios[0]);
        let replicas_at = |server| {
            let shards = placement.shards();
            let has = |shard: &_| placement.copies(*shard).contains(&Server(server));
            shards.filter(has).count()
        };
        assert_eq!([0, 1, 2, 3].map(replicas_at), [4 * replicas; 4]);
    }
}

#[test]
fn a_shard_may_have_fewer_replicas_than_others() {
    for entry in ALGORITHMS.iter().filter(|entry| entry.copies) {
        let forecast = forecast(&format!(
            "[site.a]\nservers = 3\n[link.lan]\nlatency_ms = 20
            [load]\nevery_ms = 200\nreads = 0\nshards = 2
            [replication]\nalgorithm = \"{}\"\nplacement = [\"a-1\", \"a-2 a-3 a-1\"]",
            entry.name
        ));
        assert_eq!(forecast.failed_share, 0.0, "{}", entry.name);
        // Little's law, for the half of the updates that are replicated.
        let staleness = forecast.staleness.expect("one shard has other copies");
        let expected = forecast.transactions_per_s / 2.0 * staleness.mean_ms / 1e3;
        let deviation = (staleness.versions - expected).abs();
        assert!(
            deviation < 0.1 * expected + 0.05,
            "{}: {staleness:?}, {expected}",
            entry.name
        );
        // Updates of the shard with one replica never reach a second disk.
        assert_eq!(forecast.on_one_disk, None, "{}", entry.name);
    }
}

#[test]
fn more_replicas_serve_more_reads() {
    let both = forecasts(
        "[site.a]\nservers = 4\nclients = 50
        [load]\nevery_ms = 0\nreads = 1\nshards = 1
        [replication]\nreads_at = \"any\"
        [compare]\ncopies = [1, 4]",
    );
    let rates: Vec<f64> = both.iter().map(|each| each.transactions_per_s).collect();
    assert!(rates[1] > 2.0 * rates[0], "{rates:?}");
}

#[test]
fn a_non_primary_forwards_or_redirects_updates() {
    let all = forecasts(
        "[site.a]\nservers = 3\nclients = [0, 1, 0]
        [link.clients]\nlatency_ms = 5
        [load]\nreads = 0\nshards = 1
        [replication]\nalgorithm = \"lazy_primary\"\ncopies = 1
        [compare]\nupdates = [\"direct\", \"forward\", \"reject\"]",
    );
    let forwarded = all.iter().map(|f| f.traffic.between_servers.messages_per_s);
    let forwarded: Vec<bool> = forwarded.map(|messages| messages > 0.0).collect();
    assert_eq!(forwarded, [false, true, false]);
    let mean = |forecast: &Forecast| forecast.updates.as_ref().expect("updates").mean_ms;
    let [forwarded, redirected] = [1, 2].map(|way| mean(&all[way]) - mean(&all[0]));
    // Forwarding adds a round trip between servers, and a redirect adds one for the client.
    assert!((0.2..1.0).contains(&forwarded), "{forwarded}");
    assert!((10.0..11.0).contains(&redirected), "{redirected}");
}
