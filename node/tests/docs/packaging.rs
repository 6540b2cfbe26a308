//! Checks the operator files in node/packaging against the program. Alerts and the dashboard must name existing
//! metrics, labels, conditions and chapters, and the default settings must start nothing until the operator has
//! completed them.

use crate::calls::{Page, pages, root};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::Command;
use understudy_runtime::config::{
    AgentConfig, Layers, ManagerConfig, NodeConfig, Problem, Section, load,
};

const RULES: &str = "node/packaging/prometheus/understudy.rules.yml";
const RULE_TESTS: &str = "node/packaging/prometheus/understudy.rules.test.yml";
const DASHBOARD: &str = "node/packaging/grafana/understudy.json";

/// The labels that Prometheus adds to every scraped series.
const SCRAPE_LABELS: [&str; 2] = ["instance", "job"];

/// The metrics and conditions that the manual lists.
struct Known {
    /// Each metric with its labels.
    metrics: BTreeMap<String, BTreeSet<String>>,
    conditions: BTreeSet<String>,
}

impl Known {
    fn read(pages: &[Page]) -> Known {
        let first_cells = |name: &str, title: &str| {
            let page = pages.iter().find(|page| page.name == name);
            let text = &page.unwrap_or_else(|| panic!("{name} is missing")).text;
            let (_, table) = text.split_once(title).expect("the page has the table");
            let rows = table.lines().skip(2);
            let rows = rows.take_while(|line| line.starts_with('|'));
            let cells = rows.filter_map(|row| row.split('|').nth(1));
            let names = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
            names.map(str::to_string).collect::<Vec<_>>()
        };
        let metrics = first_cells("docs/reference/metrics.md", "| metric | exported by |")
            .into_iter()
            .map(|metric| {
                let (name, labels) = metric.split_once('{').unwrap_or((&metric, ""));
                let labels = labels.trim_end_matches('}').split(',');
                let labels = labels.filter(|label| !label.is_empty());
                (name.to_string(), labels.map(str::to_string).collect())
            });
        // Prometheus generates `up`, which says whether a process responds.
        let up = [("up".to_string(), BTreeSet::new())];
        let conditions = first_cells("docs/operate/monitoring.md", "| condition | of |");
        let known = Known {
            metrics: metrics.chain(up).collect(),
            conditions: conditions.into_iter().collect(),
        };
        assert!(known.metrics.len() > 20 && known.conditions.len() > 5);
        known
    }

    /// Returns the unknown names in an expression, and in templates that are filled with the labels of its result.
    fn problems(&self, expression: &str, texts: &[&str]) -> Vec<String> {
        let used = Used::read(expression);
        let mut wrong = Vec::new();
        let mut labels: BTreeSet<&str> = SCRAPE_LABELS.into();
        for metric in &used.metrics {
            match self.metrics.get(metric) {
                Some(known) => labels.extend(known.iter().map(String::as_str)),
                None => wrong.push(format!("there is no metric {metric}")),
            }
        }
        for (label, value) in &used.matchers {
            if !labels.contains(label.as_str()) {
                wrong.push(format!("there is no label {label}"));
            }
            // Condition names are the only label values that can be checked. Others may be variables of a dashboard.
            let named = used.metrics.iter().any(|m| m == "understudy_condition");
            for name in value.split('|').filter(|_| named && label == "name") {
                if !self.conditions.contains(name) {
                    wrong.push(format!("there is no condition {name}"));
                }
            }
        }
        let grouped = used.grouped.iter().map(String::as_str);
        let grouped: BTreeSet<&str> = grouped.collect();
        wrong.extend(
            grouped
                .difference(&labels)
                .map(|label| format!("there is no label {label}")),
        );
        let left = if grouped.is_empty() { labels } else { grouped };
        let filled = texts.iter().flat_map(|text| text.split("{{").skip(1));
        let filled = filled.filter_map(|rest| rest.split("}}").next());
        for label in filled.map(|name| name.trim().trim_start_matches("$labels.")) {
            if !left.contains(label) {
                wrong.push(format!("the result has no label {label}"));
            }
        }
        wrong
    }
}

/// The names in a PromQL expression.
#[derive(Default)]
struct Used {
    metrics: Vec<String>,
    /// The label matchers in braces: labels and their values.
    matchers: Vec<(String, String)>,
    /// Labels after `by` and the like.
    grouped: Vec<String>,
}

impl Used {
    fn read(expression: &str) -> Used {
        const OPERATORS: [&str; 5] = ["and", "bool", "offset", "or", "unless"];
        const GROUPING: [&str; 6] = [
            "by",
            "group_left",
            "group_right",
            "ignoring",
            "on",
            "without",
        ];
        let mut used = Used::default();
        let tokens = tokens(expression);
        let mut rest = tokens.iter().map(String::as_str).peekable();
        while let Some(token) = rest.next() {
            let next = rest.peek().copied().unwrap_or_default();
            if token == "{" {
                let inside: Vec<&str> = rest.by_ref().take_while(|token| *token != "}").collect();
                for matcher in inside.split(|token| *token == ",") {
                    if let [label, .., value] = matcher {
                        let value = value.trim_matches('"').to_string();
                        used.matchers.push((label.to_string(), value));
                    }
                }
            } else if GROUPING.contains(&token) {
                let inside = rest.by_ref().take_while(|token| *token != ")");
                let labels = inside.filter(|token| !["(", ","].contains(token));
                used.grouped.extend(labels.map(str::to_string));
            } else if token.starts_with(|c: char| c.is_ascii_alphabetic())
                && next != "("
                && !GROUPING.contains(&next)
                && !OPERATORS.contains(&token)
            {
                used.metrics.push(token.to_string());
            }
        }
        used
    }
}

/// Splits an expression into words (including numbers and variables), quoted strings and single punctuation marks.
fn tokens(expression: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut rest = expression.trim_start();
    while let Some(first) = rest.chars().next() {
        let in_word = |c: char| c.is_ascii_alphanumeric() || "_:.$".contains(c);
        let end = match first {
            '"' => rest[1..].find('"').expect("a text ends") + 2,
            first if in_word(first) => rest.find(|c| !in_word(c)).unwrap_or(rest.len()),
            first => first.len_utf8(),
        };
        tokens.push(rest[..end].to_string());
        rest = rest[end..].trim_start();
    }
    tokens
}

#[test]
fn unknown_names_are_detected() {
    let known = Known::read(&pages());
    let right =
        r#"max by (name) (understudy_condition{name=~"disk|leases", job="a"}) > 0 or up == 0"#;
    assert_eq!(known.problems(right, &["{{ $labels.name }}"]), [""; 0]);
    let wrong = r#"sum by (zone) (rate(understudy_gone_total[5m])) / understudy_condition{name="dsk",shard="1"}"#;
    let expected = [
        "there is no metric understudy_gone_total",
        "there is no condition dsk",
        "there is no label shard",
        "there is no label zone",
        "the result has no label name",
    ];
    assert_eq!(known.problems(wrong, &["{{name}} {{zone}}"]), expected);
}

/// Each alert has its expression on one line, and names a chapter of the documentation.
#[test]
fn alerts_use_only_known_names() {
    let pages = pages();
    let known = Known::read(&pages);
    let text = fs::read_to_string(root().join(RULES)).unwrap();
    let mut wrong = Vec::new();
    let alerts: Vec<&str> = text.split("- alert: ").skip(1).collect();
    assert!(alerts.len() > 10, "the alerts were not found");
    for alert in alerts {
        let name = alert.lines().next().unwrap_or_default();
        let value = |key: &str| {
            let mut lines = alert.lines().map(str::trim);
            let value = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(": "));
            value.unwrap_or_else(|| panic!("{name} has no {key}"))
        };
        let texts = [value("summary"), value("description")];
        let mut found = known.problems(value("expr"), &texts);
        let manual = value("manual").trim_matches('"');
        let (file, chapter) = manual.split_once(": ").unwrap_or((manual, ""));
        let page = pages
            .iter()
            .find(|page| page.name == format!("docs/{file}"));
        let titles = page.into_iter().flat_map(|page| page.text.lines());
        let mut titles = titles.filter(|line| line.starts_with('#'));
        if !titles.any(|title| title.trim_start_matches('#').trim() == chapter) {
            found.push(format!("there is no chapter {manual}"));
        }
        wrong.extend(found.into_iter().map(|why| format!("{name}: {why}")));
    }
    assert!(wrong.is_empty(), "{RULES}: {wrong:#?}");
    promtool_accepts(&root().join(RULES));
}

/// The gate's part `alerts` runs the tests themselves.
#[test]
fn every_alert_fires_in_a_rule_test() {
    let [rules, tests] = [RULES, RULE_TESTS].map(|it| fs::read_to_string(root().join(it)).unwrap());
    for name in rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        assert!(
            tests.contains(&format!("alertname=\"{name}\"")),
            "{RULE_TESTS} lacks {name}"
        );
    }
}

#[test]
fn dashboard_uses_only_known_names() {
    let known = Known::read(&pages());
    let text = fs::read_to_string(root().join(DASHBOARD)).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let mut wrong = Vec::new();
    let mut rules = "groups:\n  - name: dashboard\n    rules:\n".to_string();
    let panels = dashboard["panels"].as_array().expect("it has panels");
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array());
    let targets: Vec<&Value> = targets.flatten().collect();
    assert!(targets.len() > 20, "the expressions were not found");
    for target in targets {
        let expression = target["expr"].as_str().expect("a target has an expression");
        let legend = target["legendFormat"].as_str().unwrap_or_default();
        let found = known.problems(expression, &[legend]);
        wrong.extend(found.iter().map(|why| format!("{expression}: {why}")));
        // A JSON string is also a valid YAML string.
        let expression = Value::from(expression.replace("$__rate_interval", "5m"));
        let number = rules.lines().count();
        write!(
            rules,
            "      - record: line:{number}\n        expr: {expression}\n"
        )
        .unwrap();
    }
    let variables = dashboard["templating"]["list"].as_array();
    for variable in variables.expect("it has variables") {
        // label_values(METRIC, LABEL)
        let query = variable["query"].as_str().unwrap_or_default();
        let inside = query.strip_prefix("label_values(");
        let inside = inside.and_then(|rest| rest.strip_suffix(')')?.rsplit_once(", "));
        if let Some((metric, label)) = inside {
            let found = known.problems(metric, &[&format!("{{{{{label}}}}}")]);
            wrong.extend(found.iter().map(|why| format!("{query}: {why}")));
        }
    }
    assert!(wrong.is_empty(), "{DASHBOARD}: {wrong:#?}");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dashboard.yml");
    fs::write(&path, rules).unwrap();
    promtool_accepts(&path);
}

/// Checks the rules with `promtool`, if it is installed.
fn promtool_accepts(rules: &Path) {
    let mut promtool = Command::new("promtool");
    match promtool.args(["check", "rules"]).arg(rules).output() {
        Ok(output) => assert!(
            output.status.success(),
            "promtool refuses {}:\n{}{}",
            rules.display(),
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        ),
        Err(error) => eprintln!(
            "skipped: promtool does not check {}, because it cannot be started: {error}",
            rules.display()
        ),
    }
}

/// Asserts that a role's default file lacks settings that only the operator knows, and becomes valid once the lines
/// that start with `#` and no space are uncommented.
fn assert_needs_operator<C: Section + Default + DeserializeOwned>(
    role: &str,
    validate: fn(&C) -> Vec<Problem>,
) {
    let path = root().join(format!("node/packaging/etc/{role}.toml"));
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().map(|line| match line.strip_prefix('#') {
        Some(setting) if !setting.starts_with(' ') => format!("{setting}\n"),
        _ => format!("{line}\n"),
    });
    let dir = tempfile::tempdir().unwrap();
    let problems = |text: &str| {
        let file = dir.path().join("settings.toml");
        fs::write(&file, text).unwrap();
        let layers = Layers {
            file: Some(file),
            ..Layers::default()
        };
        let found = match load::<C>(&layers) {
            Ok(loaded) => validate(&loaded.config),
            Err(problems) => panic!("{role}.toml cannot be read: {problems:?}"),
        };
        found.iter().map(Problem::to_string).collect::<Vec<_>>()
    };
    assert_ne!(problems(&text), [""; 0], "{role}.toml starts something");
    assert_eq!(problems(&lines.collect::<String>()), [""; 0], "{role}.toml");
}

#[test]
fn the_default_settings_start_nothing_and_say_what_is_missing() {
    assert_needs_operator("manager", ManagerConfig::validate);
    assert_needs_operator("node", NodeConfig::validate);
    assert_needs_operator("agent", AgentConfig::validate);
}
