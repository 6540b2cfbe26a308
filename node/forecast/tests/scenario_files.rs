//! Tests scenario files: all errors are reported at once, and the same file always gives the same result.

#![allow(clippy::disallowed_methods)] // Tests may do I/O.

use proptest::prelude::*;
use std::path::Path;
use understudy_forecast::Scenario;

#[test]
fn every_error_is_reported_with_its_location() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/wrong");
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(&dir).expect("the directory is there") {
        let path = entry.expect("it can be read").path();
        if path
            .extension()
            .is_some_and(|extension| extension == "toml")
        {
            paths.push(path);
        }
    }
    assert!(paths.len() >= 5, "{paths:?}");
    let mut mismatches = Vec::new();
    for path in paths {
        let text = std::fs::read_to_string(&path).expect("it can be read");
        let expected = std::fs::read_to_string(path.with_extension("txt")).unwrap_or_default();
        let name = path.file_name().expect("a file").to_string_lossy();
        let actual = match Scenario::read(&name, &text) {
            Ok(_) => panic!("{name} was accepted"),
            Err(errors) => format!("{errors}\n"),
        };
        if actual != expected {
            mismatches.push(format!("{name} has to say\n{expected}and says\n{actual}"));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn exceeding_a_count_limit_is_one_error() {
    let error_of = |text: &str| {
        let errors = Scenario::read("file", text).expect_err("there are too many");
        errors.to_string()
    };
    let sites: String = (0..60).map(|site| format!("[site.s{site}]\n")).collect();
    let expected = "file:1: site: expected 1 to 50 sites, such as [site.eu]";
    assert_eq!(error_of(&sites), expected);
    let outage = |number: u32| {
        let at_s = number * 100;
        format!("[[outage]]\nserver = \"a-1\"\nat_s = {at_s}\n")
    };
    let outages: String = (0..103).map(outage).collect();
    let expected = "file:303: outage: expected at most 100 outages";
    assert_eq!(
        error_of(&format!("[site.a]\nservers = 2\n{outages}")),
        expected
    );
}

const FILE: &str = "
[site.eu]
servers = 2
clients = [30, 10]
[site.us]
clients = 10
[link.eu-us]
latency_ms = 45
mbit = 200
[load]
every_ms = 500
operations = 5
reads = 0.8
value_bytes = 1000
[run]
transactions = 20
[compare]
copies = [2, 3]
algorithm = [\"lazy\", \"in_sync\"]
primaries = [\"eu\", \"near_writers\"]
";

#[test]
fn each_combination_is_a_scenario() {
    let scenarios = Scenario::read("file", FILE).unwrap_or_else(|errors| panic!("{errors}"));
    let chosen = scenarios.iter().map(|scenario| {
        let values = scenario.choices.iter().map(|choice| choice.value.as_str());
        values.collect::<Vec<_>>().join(" ")
    });
    let chosen: Vec<String> = chosen.collect();
    assert_eq!(chosen.len(), 8);
    assert_eq!(
        [&chosen[0], &chosen[7]],
        ["2 lazy eu", "3 in_sync near_writers"]
    );
}

#[test]
fn the_same_file_gives_the_same_on_any_number_of_threads() {
    let scenarios = Scenario::read("file", FILE).unwrap_or_else(|errors| panic!("{errors}"));
    let sequential: Vec<String> = scenarios
        .iter()
        .map(|each| format!("{:?}", each.forecast()))
        .collect();
    let parallel: Vec<String> = std::thread::scope(|scope| {
        let threads = scenarios
            .iter()
            .map(|each| scope.spawn(|| format!("{:?}", each.forecast())));
        let threads: Vec<_> = threads.collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|results| results.expect("it does not panic"))
            .collect()
    });
    assert!(sequential == parallel);
}

#[test]
fn runs_are_added_until_the_means_are_exact_or_there_are_enough() {
    let forecast = |run: &str| {
        let text = format!(
            "[site.a]\nservers = 2\n[load]\narrivals = \"open\"\nreads = 0.5\n[run]\ntransactions = 20\n{run}"
        );
        let scenarios = Scenario::read("test", &text);
        scenarios.unwrap_or_else(|errors| panic!("{errors}"))[0].forecast()
    };
    let exact = forecast("within = 0.05");
    assert!(exact.runs >= 5 && exact.notes.is_empty(), "{exact:?}");
    for times in [&exact.reads, &exact.updates] {
        let times = times.as_ref().expect("both occur");
        let within = times.within_ms.expect("there are enough runs") / times.mean_ms;
        assert!(within < 0.06, "{times:?}");
    }
    let capped = forecast("within = 0.001\nruns_max = 6");
    assert_eq!(capped.runs, 6);
    assert!(capped.notes[0].contains("not as exact as asked"));
}

#[test]
fn overload_is_reported_with_the_sustainable_throughput() {
    let text = "[site.a]\nservers = 3\nclients = 100
        [load]\nevery_ms = 2\narrivals = \"open\"\nreads = 0
        [replication]\nprimaries = \"a\"
        [costs]\nrecord_us = 15
        [want]\nupdate_p99_ms = 100
        [run]\ntransactions = 200";
    let scenarios = Scenario::read("test", text).unwrap_or_else(|errors| panic!("{errors}"));
    let forecast = scenarios[0].forecast();
    let overload = forecast
        .overloaded
        .expect("150,000 updates a second are too many");
    assert!(overload.transactions_per_s < 149_000.0, "{overload:?}");
    assert!(forecast.updates.is_none() && forecast.sites.is_empty());
    assert_eq!(forecast.missed.len(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    /// Any text is either parsed or rejected.
    #[test]
    fn no_text_makes_reading_panic(text in ".{0,200}") {
        let _ = Scenario::read("random", &text);
    }

    /// Replaces a random part of a valid file.
    #[test]
    fn no_damage_makes_reading_panic(
        at in 0..FILE.len(),
        length in 0..40_usize,
        new in "[-0-9a-z_.=\"\\[\\]\n ]{0,20}",
    ) {
        let end = (at + length).min(FILE.len());
        let text = format!("{}{new}{}", &FILE[..at], &FILE[end..]);
        let _ = Scenario::read("damaged", &text);
    }
}
