//! Evaluates the shipped alert rules with `promtool`, against the metrics of real processes.

use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Command;

const RULES: &str = include_str!("../../../packaging/prometheus/understudy.rules.yml");
/// The time for which the scraped values are assumed to last. It exceeds the `for` of the alerts in question.
const MINUTES: u32 = 20;

/// The metrics of one process.
pub struct Scrape {
    pub instance: String,
    /// `None` if the process is not running.
    pub metrics: Option<String>,
}

impl Scrape {
    /// Returns the name, the labels and the value of each sample.
    pub fn samples(&self) -> impl Iterator<Item = (&str, &str, f64)> {
        let lines = self.metrics.iter().flat_map(|text| text.lines());
        lines
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| {
                let (series, value) = line.rsplit_once(' ')?;
                let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
                Some((name, labels.strip_suffix('}')?, value.parse().ok()?))
            })
    }

    fn input_series(&self) -> impl Iterator<Item = Value> {
        let used = self.samples().filter(|(name, ..)| RULES.contains(name));
        used.map(|(name, labels, value)| {
            let series = format!(
                "{name}{{job=\"understudy\",instance=\"{}\",{labels}}}",
                self.instance
            );
            json!({ "series": series, "values": format!("{value}+0x{MINUTES}") })
        })
    }
}

/// Fails unless exactly the `expected` alerts fire, of those that are `relevant`.
pub fn check(
    scrapes: &[Scrape],
    relevant: &[&str],
    expected: &BTreeSet<&str>,
) -> Result<(), String> {
    let firing = format!(
        "group by (alertname) (ALERTS{{alertstate=\"firing\",alertname=~\"{}\"}})",
        relevant.join("|")
    );
    let sample = |alert| json!({ "labels": format!("{{alertname=\"{alert}\"}}"), "value": 1 });
    let test = json!({
        "rule_files": ["rules.yml"],
        "tests": [{
            "interval": "1m",
            "input_series": scrapes.iter().flat_map(Scrape::input_series).collect::<Vec<_>>(),
            "promql_expr_test": [{
                "expr": firing,
                "eval_time": format!("{MINUTES}m"),
                "exp_samples": expected.iter().map(sample).collect::<Vec<_>>(),
            }],
        }],
    });
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("rules.yml"), RULES).unwrap();
    // JSON is valid YAML.
    std::fs::write(dir.path().join("test.yml"), format!("{test:#}")).unwrap();
    let mut promtool = Command::new("promtool");
    promtool
        .args(["test", "rules", "test.yml"])
        .current_dir(&dir);
    let output = promtool.output().expect("promtool is installed");
    match output.status.success() {
        true => Ok(()),
        false => {
            Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
        }
    }
}
