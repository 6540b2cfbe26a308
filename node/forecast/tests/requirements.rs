//! Tests that a requirement is met only if the runs have tested it, against the load that the clients offer.

use understudy_forecast::result::FIGURES;
use understudy_forecast::{Forecast, Scenario};

fn forecast(text: &str) -> Forecast {
    let scenarios = Scenario::read("test", text);
    scenarios.unwrap_or_else(|errors| panic!("{errors}"))[0].forecast()
}

/// Sets a bound that any value meets on every figure, and returns the names of those that are missed all the same.
fn untested(text: &str) -> String {
    let bounds = FIGURES.iter().map(|figure| {
        let bound = if figure.at_least { 0.0 } else { 1e12 };
        format!("{} = {bound:?}\n", figure.name)
    });
    let forecast = forecast(&format!("{text}\n[want]\n{}", String::from_iter(bounds)));
    let notes = forecast.notes.join("\n");
    let missed = forecast.missed.iter().map(|missed| {
        assert_eq!(missed.got, None, "{missed:?}");
        assert!(notes.contains(missed.figure), "{notes}");
        missed.figure
    });
    Vec::from_iter(missed).join(" ")
}

#[test]
fn an_untested_requirement_is_missed_with_a_note() {
    let (site, outage) = ("[site.a]\nservers = 3", "[[outage]]\nserver = \"a-1\"");
    assert_eq!(untested(&format!("{site}\n{outage}")), "");
    assert_eq!(untested(site), "answered_in_outages");
    assert_eq!(
        untested(&format!("{site}\n{outage}\nat_s = 0\nfor_s = 0.001")),
        "answered_in_outages"
    );
    assert_eq!(
        untested(&format!("{site}\n{outage}\n[load]\nreads = 0")),
        "read_mean_ms read_p50_ms read_p99_ms"
    );
    assert_eq!(
        untested(&format!("{site}\n{outage}\n[load]\nreads = 1")),
        "update_mean_ms update_p50_ms update_p99_ms staleness_mean_ms staleness_p99_ms \
        versions_behind on_one_disk aborted_share conflicts_per_s"
    );
}

#[test]
fn blocked_clients_miss_the_transactions_that_they_do_not_send() {
    // All requests need the failed server, so clients of either kind lose the same share of the outage.
    for (take_over_ms, answered, failed) in [(6_000, 0.83, 0.0), (25_000, 0.2, 0.5)] {
        for arrivals in ["closed", "open"] {
            let forecast = forecast(&format!(
                "[site.a]\nservers = 3\nclients = 4
                [load]\nevery_ms = 50\nshards = 1\narrivals = \"{arrivals}\"
                [replication]\ntake_over_ms = {take_over_ms}
                [[outage]]\nserver = \"a-1\"\nat_s = 2\nfor_s = 30"
            ));
            let share = forecast.answered_in_outages.expect("one was down");
            assert!((share - answered).abs() < 0.05, "{arrivals}: {share}");
            let share = forecast.failed_share;
            assert!((share - failed).abs() < 0.2, "{arrivals}: {share}");
        }
    }
}

#[test]
fn a_client_that_is_blocked_from_before_the_outage_counts_too() {
    let forecast = forecast(
        "[site.a]\nclients = 3\n[link.lan]\nlatency_ms = 5\n[load]\nevery_ms = 0
        [[outage]]\nserver = \"a-1\"\nat_s = 1\nfor_s = 5",
    );
    // Only the responses that were already on their way arrive.
    assert!(forecast.answered_in_outages.expect("one was down") < 0.01);
}
