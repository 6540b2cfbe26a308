//! Checks that all the ways in which a cluster reports its health agree.

use super::alerts::{self, Scrape};
use super::operator::Operator;
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;
use understudy_devcluster::local_cluster::{Member, MemberRole};

/// The alert for each condition.
const ALERTS: [(&str, &str); 11] = [
    ("majority", "UnderstudyNoMajority"),
    ("managers", "UnderstudyMembersMissing"),
    ("nodes", "UnderstudyMembersMissing"),
    ("disks", "UnderstudyDiskUnusable"),
    ("primaries", "UnderstudyShardsWithoutPrimary"),
    ("choices", "UnderstudyShardsWithoutPrimary"),
    ("in_sync", "UnderstudyTooFewInSync"),
    ("copies", "UnderstudyCopiesMissing"),
    ("replication", "UnderstudyCopiesDegraded"),
    ("cuts", "UnderstudyOpenCuts"),
    ("conflicts", "UnderstudyConflicts"),
];
/// The fields of the status that are above zero exactly while a condition is raised.
const COUNTS: [(&str, &str); 4] = [
    ("primaries", "shards_without_primary"),
    ("in_sync", "shards_below_min_in_sync"),
    ("copies", "shards_short_of_copies"),
    ("cuts", "open_cuts"),
];
/// The same for gauges.
const GAUGES: [(&str, &str); 3] = [
    ("cuts", "understudy_open_cuts"),
    ("conflicts", "understudy_open_conflicts"),
    ("disks", "understudy_store_full"),
];

type Conditions<'a> = BTreeSet<&'a str>;

/// Fails unless every report shows exactly the `expected` conditions.
pub fn check(operator: &Operator, expected: &Conditions<'_>) -> Result<(), String> {
    let status = operator.status();
    check_status(&status, expected)?;
    let members = operator.cluster.members();
    let scrape = |member: &Member| Scrape {
        instance: member.name.clone(),
        metrics: fetch(member, "/metrics"),
    };
    let scrapes: Vec<Scrape> = members.iter().map(scrape).collect();
    check_metrics(&scrapes, expected)?;
    let managers = || members.iter().filter(|it| it.role == MemberRole::Manager);
    check_conditions(managers().filter_map(|it| fetch(it, "/status")), expected)?;
    if !expected.contains("majority") {
        let mut responses = managers().filter_map(|it| fetch(it, "/status"));
        responses.try_for_each(|text| check_figures(&text, &status))?;
    }
    let page = managers().find_map(|it| fetch(it, "/"));
    check_page(&page.unwrap_or_default(), &status, expected)?;

    let mut firing: BTreeSet<&str> = ALERTS
        .iter()
        .filter(|(it, _)| expected.contains(it))
        .map(|(_, alert)| *alert)
        .collect();
    if expected.contains("majority") {
        // The nodes report that no manager responds.
        firing.insert("UnderstudyMembersMissing");
    }
    alerts::check(&scrapes, &ALERTS.map(|(_, alert)| alert), &firing)
}

fn check_status(status: &Value, expected: &Conditions<'_>) -> Result<(), String> {
    let problems = status["problems"].as_array().ok_or("there is no status")?;
    let found: Conditions<'_> = problems
        .iter()
        .filter_map(|it| it["condition"].as_str())
        .collect();
    let count_agrees =
        |(condition, field): &(&str, &str)| (status[field] != 0) == expected.contains(condition);
    require(
        found == *expected && COUNTS.iter().all(count_agrees),
        format!("the status is {status:#}"),
    )
}

fn check_metrics(scrapes: &[Scrape], expected: &Conditions<'_>) -> Result<(), String> {
    for (condition, _) in ALERTS {
        let managers = scrapes
            .iter()
            .filter(|it| it.instance.starts_with("manager"));
        let label = format!("name=\"{condition}\"");
        let mut samples = managers.flat_map(Scrape::samples);
        let is_raised = samples.any(|(name, labels, value)| {
            name == "understudy_condition" && labels == label && value > 0.0
        });
        require(
            is_raised == expected.contains(condition),
            format!("the metric of '{condition}' disagrees"),
        )?;
    }
    for (condition, gauge) in GAUGES {
        let mut samples = scrapes.iter().flat_map(Scrape::samples);
        let is_raised = samples.any(|(name, _, value)| name == gauge && value > 0.0);
        require(
            is_raised == expected.contains(condition),
            format!("{gauge} disagrees"),
        )?;
    }
    Ok(())
}

fn check_conditions(
    responses: impl Iterator<Item = String>,
    expected: &Conditions<'_>,
) -> Result<(), String> {
    let responses: Vec<Value> = responses
        .map(|text| serde_json::from_str(&text).unwrap())
        .collect();
    let is_raised = |condition: &&str| {
        responses
            .iter()
            .any(|it| it["conditions"][condition].is_object())
    };
    let found: Conditions<'_> = ALERTS.iter().map(|(it, _)| *it).filter(is_raised).collect();
    require(
        found == *expected,
        format!("the managers' conditions are {found:?}"),
    )
}

fn check_figures(response: &str, status: &Value) -> Result<(), String> {
    let response: Value = serde_json::from_str(response).unwrap();
    let agrees = |field: &&str| response["tables"][field] == status[field];
    require(
        ["shards_without_primary", "open_cuts"].iter().all(agrees),
        format!("a manager's figures differ from the status: {response:#}"),
    )
}

fn check_page(page: &str, status: &Value, expected: &Conditions<'_>) -> Result<(), String> {
    let is_stale = expected.contains("majority");
    let agrees = page.contains("Nothing is missing") == expected.is_empty()
        && page.contains(">no answer<") == expected.contains("managers")
        && page.contains(">unknown<") == is_stale
        && page.contains("class=\"good\"") != is_stale
        && page.contains("shards are well") != is_stale
        && advised(status).all(|command| page.contains(&format!("<code>{command}</code>")));
    require(agrees, format!("the page is {page}"))
}

/// Returns all commands that the status advises.
pub fn advised(status: &Value) -> impl Iterator<Item = &str> {
    let problems = status["problems"].as_array().into_iter().flatten();
    let commands = problems.flat_map(|it| it["commands"].as_array().unwrap());
    commands.map(|command| command.as_str().unwrap())
}

fn fetch(member: &Member, path: &str) -> Option<String> {
    let url = format!("http://127.0.0.1:{}{path}", member.ports.admin);
    let flags = ["--silent", "--fail", "--noproxy", "*", "--max-time", "20"];
    let output = Command::new("curl").args(flags).arg(url).output().unwrap();
    output
        .status
        .success()
        .then(|| String::from_utf8(output.stdout).unwrap())
}

fn require(holds: bool, otherwise: String) -> Result<(), String> {
    holds.then_some(()).ok_or(otherwise)
}
