//! Tests that a scenario's namespace has the product's defaults and limits.

use understudy_forecast::{Forecast, Scenario};

fn read(replication: &str) -> Result<Scenario, String> {
    let text = format!(
        "[site.a]\nservers = 3\n[load]\narrivals = \"open\"\nreads = 0\n[[outage]]\nserver = \"a-2\"
        [replication]\nalgorithm = \"in_sync\"\n{replication}"
    );
    let scenarios = Scenario::read("test", &text).map_err(|errors| errors.to_string())?;
    Ok(scenarios[0].clone())
}

fn forecast(replication: &str) -> Forecast {
    read(replication).expect("it is valid").forecast()
}

#[test]
fn updates_fail_while_fewer_than_min_in_sync_replicas_are_up() {
    let answered = |keys: &str| forecast(keys).answered_in_outages.expect("one was down");
    let pair = "copies = 2\nplacement = [\"a-1 a-2\", \"a-2 a-1\"]";
    assert!(answered(pair) < 0.1);
    assert!(answered(&format!("{pair}\nmin_in_sync = 1")) > 0.9);
    assert!(answered("") > 0.9);
    assert!(answered("min_in_sync = 3") < 0.1);
}

#[test]
fn a_default_that_cannot_be_reached_is_lowered_with_a_note() {
    for keys in [
        "copies = 1",
        "placement = [\"a-1\", \"a-2 a-3\"]",
        "lazy_between_sites = true",
    ] {
        let notes = forecast(keys).notes.join("\n");
        assert!(notes.contains("`--min-in-sync 1`"), "{keys}: {notes}");
        assert_eq!(
            notes.contains("only in forecasts"),
            keys.starts_with("lazy")
        );
        let error = read(&format!("{keys}\nmin_in_sync = 2")).expect_err(keys);
        assert!(error.contains("replication.min_in_sync: "), "{error}");
    }
    assert!(forecast("copies = 1\nmin_in_sync = 1").notes.is_empty());
}

#[test]
fn the_managers_refuse_invalid_settings() {
    let error = read("min_in_sync = 4").expect_err("there are three copies");
    assert!(
        error.ends_with("min_in_sync: has to be at most copies"),
        "{error}"
    );
}
