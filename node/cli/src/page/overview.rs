//! The overview page: the cluster's health, its members, and the status of this process.

use super::Page;
use super::facts::Facts;
use super::failovers::table as failover_table;
use super::frame::{Tab, render, staleness_note};
use super::guard::Visitor;
use super::html::{UrlEncoded, count, counted, prose};
use super::login::logout_form;
use crate::shard_trouble::Trouble;
use crate::status_figures::{in_doubt_text, leader_text, running_nodes, voters};
use axum::extract::State;
use axum::response::Response;
use maud::{Html, html};
use serde_json::Value;
use std::collections::BTreeMap;
use understudy_client::v1::{ManagerInfo, NodeInfo};

/// The number of recent failovers on this page.
const FAILOVERS_MAX: usize = 5;

pub(super) async fn show(State(page): State<Page>, visitor: Visitor) -> Result<Response, Response> {
    visitor.authorize(&page)?;
    let latest = page.facts().await;
    let is_current = latest.is_current();
    let body = html! {
        div data-live="standing" aria-live="polite" {
            (staleness_note(&latest))
            // The health report is left out after a failed refresh, because it is out of date.
            @if let (Some(facts), None) = (&latest.value, &latest.error) { (health(facts)) }
        }
        @if let Some(facts) = &latest.value {
            div data-live="cards" { (cards(facts, is_current)) }
            h2 { "Shards" }
            div data-live="map" {
                @if is_current { (shard_map(facts)) } @else { p.soft { "The state of " (counted(facts.status.shards_total, "shard", "shards")) " is unknown." } }
            }
            h2 { "Nodes" }
            div.scroll data-live="nodes" { (nodes(facts, is_current)) }
            h2 { "Managers" }
            div.scroll data-live="managers" { (managers(facts, is_current)) }
            @if let Some(history) = facts.failovers.as_ref().filter(|history| !history.failovers.is_empty()) {
                h2 { "Latest failovers" }
                div.scroll data-live="failovers" { (failover_table(facts, history.failovers.iter().take(FAILOVERS_MAX))) }
            }
        }
        h2 { "This process" }
        div data-live="process" { (process(&page)) }
        p.soft {
            "For programs: " a href="status" { "status" } ", " a href="metrics" { "metrics" } ", " a href="readyz" { "readiness" }
        }
        (logout_form(&visitor))
    };
    Ok(render(&page.process, Tab::Overview, "Overview", &body))
}

fn health(facts: &Facts) -> Html {
    let status = &facts.status;
    let level = status.feature_level.iter();
    let blockers = level.flat_map(|level| &level.waits_for);
    let warnings: Vec<&String> = status.certificates_ending.iter().chain(blockers).collect();
    html! {
        @if !status.missing.is_empty() {
            div.note.bad { ul { @for problem in &status.missing { li { (prose(problem)) } } } }
        } @else if facts.unconfirmed.is_none() {
            div.note { p { "Nothing is missing." } }
        }
        @if !warnings.is_empty() {
            div.note.warn { ul { @for warning in warnings { li { (prose(warning)) } } } }
        }
    }
}

fn cards(facts: &Facts, is_current: bool) -> Html {
    let status = &facts.status;

    let orphans = orphans(status.orphans, status.open_cuts > 0);
    let blocked = match status.shards_below_min_in_sync {
        0 => String::new(),
        shards => format!(", {} below min_in_sync", count(shards)),
    };
    let all = [
        ("Managers", voters(status).to_string(), leader_text(status)),
        (
            "Nodes",
            format!("{} of {}", running_nodes(status), status.nodes_total),
            match status.nodes_draining {
                0 => "up".to_string(),
                draining => format!("up, {draining} draining"),
            },
        ),
        (
            "Shards",
            count(status.shards_total),
            format!(
                "{} without a primary, {} short of copies{blocked}",
                count(status.shards_without_primary),
                count(status.shards_short_of_copies)
            ),
        ),
        ("Open cuts", count(status.open_cuts), orphans),
        (
            "Namespaces",
            count(status.namespaces.into()),
            format!("revision {}", status.revision),
        ),
    ];
    let in_doubt = status.transactions_in_doubt.iter();
    let in_doubt = in_doubt.map(|it| ("Transactions", count(it.count), in_doubt_text(it)));
    html! {
        dl.cards { @for (name, value, detail) in all.into_iter().chain(in_doubt) { div {
            dt { (name) }
            @if is_current { dd { (value) small { (detail) } } } @else { dd.soft { "unknown" } }
        } } }
    }
}

/// Describes the number of orphans that wait to be resubmitted.
///
/// `more` means that the disks which open cuts wait for may hold further ones. The text must say so, because an operator who reads that there are none
/// may declare such a disk lost.
fn orphans(known: Option<u64>, more: bool) -> String {
    let waiting = |orphans| counted(orphans, "write waits", "writes wait");
    match (known, more) {
        (None, _) => "orphans are not known".to_string(),
        (Some(0), false) => "no writes wait to come back".to_string(),
        (Some(0), true) => "writes may wait on missing disks".to_string(),
        (Some(orphans), false) => format!("{} to come back", waiting(orphans)),
        (Some(orphans), true) => format!(
            "{} to come back, and maybe more on missing disks",
            waiting(orphans)
        ),
    }
}

/// Draws a square for each shard. Adjacent squares of one colour form one shape, so the SVG stays small with ten thousand shards.
fn shard_map(facts: &Facts) -> Html {
    const STEP: usize = 10;
    let total = facts.shards.len();
    if total == 0 {
        return html! { p.soft { "There is no namespace yet: " code { "understudy namespace create NAME" } } };
    }
    let shards = facts.shards.iter().enumerate();
    let troubled = shards.filter_map(|(index, shard)| Some((index, Trouble::of(shard)?)));
    let troubled: Vec<(usize, Trouble)> = troubled.collect();
    // The map is three times as wide as high. At least 40 columns keep the squares small.
    let columns = (1..).find(|columns| columns * columns >= 3 * total);
    let columns = columns.unwrap_or(1).max(40);
    let (full_rows, rest) = (total / columns, total % columns);
    let summary = summary(total, &troubled);
    let path = |class: &str| -> String {
        let squares = troubled.iter().filter(|(_, one)| one.class() == class);
        let runs = runs(squares.map(|(index, _)| *index), columns).into_iter();
        let shapes = runs.map(|(from, length)| {
            let (left, top, width) = (from % columns * STEP, from / columns * STEP, length * STEP);
            format!("M{left} {top}h{width}v10h-{width}z")
        });
        shapes.collect()
    };
    html! {
        svg viewBox={ "0 0 " (columns * STEP) " " (total.div_ceil(columns) * STEP) } role="img" aria-label=(summary) {
            defs {
                @for (class, side) in [("fine", 8), ("warn", 9), ("bad", 9)] {
                    pattern id=(class) width="10" height="10" patternUnits="userSpaceOnUse" {
                        rect class=(class) width=(side) height=(side) {}
                    }
                }
            }
            @for (top, width, rows) in [(0, columns, full_rows), (full_rows, rest, usize::from(rest > 0))] {
                rect fill="url(#fine)" y=(top * STEP) width=(width * STEP) height=(rows * STEP) {}
            }
            @for class in ["warn", "bad"] { path fill={ "url(#" (class) ")" } d=(path(class)) {} }
        }
        p { (summary) @if !troubled.is_empty() { " " a href="shards?show=troubled" { "Show these" } } }
    }
}

/// Merges adjacent indexes within a row of the map. Returns the start and the length of each run.
fn runs(indexes: impl Iterator<Item = usize>, columns: usize) -> Vec<(usize, usize)> {
    let mut runs: Vec<(usize, usize)> = Vec::new();
    for index in indexes {
        match runs.last_mut() {
            Some((from, length)) if *from + *length == index && index % columns > 0 => *length += 1,
            _ => runs.push((index, 1)),
        }
    }
    runs
}

fn summary(shards: usize, troubled: &[(usize, Trouble)]) -> String {
    let mut kinds: BTreeMap<Trouble, u64> = BTreeMap::new();
    for (_, trouble) in troubled {
        *kinds.entry(*trouble).or_default() += 1;
    }
    let fine = count((shards - troubled.len()) as u64);
    let kinds = kinds
        .iter()
        .map(|(trouble, number)| format!(", {} with {}", count(*number), trouble.text()));
    format!(
        "{fine} shards are well{}.",
        kinds.collect::<String>().replace("with short", "short")
    )
}

fn nodes(facts: &Facts, is_current: bool) -> Html {
    let mut lags: BTreeMap<u64, u64> = BTreeMap::new();
    for (node, lag) in facts.shards.iter().flat_map(|shard| &shard.behind) {
        *lags.entry(*node).or_default() += lag;
    }
    html! {
        table {
            thead { tr {
                th { "Name" } th { "State" } th { "Site" }
                @for name in ["Primaries", "Secondaries", "Joining", "Orphans", "Records behind"] { th.number { (name) } }
                th.wide { "Address" }
            } }
            tbody {
                @for node in facts.nodes.iter().filter(|node| node.state != "removed") {
                    (node_row(node, facts.behind_known.then(|| lags.get(&node.node).copied().unwrap_or(0)), is_current))
                }
            }
        }
    }
}

fn node_row(node: &NodeInfo, lag: Option<u64>, is_current: bool) -> Html {
    let (class, state) = match node.state.as_str() {
        _ if !is_current => ("soft", "unknown"),
        _ if node.store_lost => ("bad", "declared lost"),
        "up" => ("good", "up"),
        "down" => ("bad", "down"),
        other => ("warn", other),
    };
    html! {
        tr {
            td { a href={ "shards?q=" (UrlEncoded(&node.name)) } { bdi { (node.name) } } " " span.soft { (node.node) } }
            td class=(class) { (state) }
            td { bdi { (node.site) } }
            @for number in [node.primaries, node.secondaries, node.joining] { td.number { (count(number.into())) } }
            @for number in [node.orphans, lag] { td.number { (number.filter(|_| is_current).map_or("–".to_string(), count)) } }
            td.wide { (node.inside_address) }
        }
    }
}

fn managers(facts: &Facts, is_current: bool) -> Html {
    html! {
        table {
            thead { tr { th { "Id" } th { "Role" } th.number { "Round trip" } th.wide { "Address" } } }
            tbody { @for manager in &facts.status.managers { tr {
                td { (manager.id) }
                @let (class, state) = role(manager, is_current);
                td class=(class) { (state) }
                td.number {
                    @if let Some(us) = manager.round_trip_us.filter(|_| is_current) { (format!("{:.1} ms", us as f64 / 1_000.0)) }
                    @if !manager.round_trip_advice.is_empty() { br; span.warn { (manager.round_trip_advice) } }
                }
                td.wide { (manager.public_address) }
            } } }
        }
    }
}

/// Returns the CSS class and the text for a manager's state.
fn role(manager: &ManagerInfo, is_current: bool) -> (&'static str, &'static str) {
    match manager.responds.filter(|_| is_current) {
        _ if manager.leader && is_current => ("good", "leads"),
        Some(true) if manager.voter => ("good", "follows"),
        Some(true) => ("warn", "learns the log"),
        Some(false) => ("bad", "no answer"),
        None => ("soft", "unknown"),
    }
}

/// Renders this process's own status, which is available even if the cluster is unreachable.
fn process(page: &Page) -> Html {
    let status = page.admin.status();
    let conditions = status.get("conditions").and_then(Value::as_object);
    let fields = status.as_object().into_iter().flatten();
    let scalars = fields.filter_map(|(name, value)| match value {
        Value::Object(_) | Value::Array(_) | Value::Null => None,
        Value::String(text) => Some((name, text.clone())),
        other => Some((name, other.to_string())),
    });
    html! {
        @for (name, condition) in conditions.into_iter().flatten() {
            div class=(if condition["hinders"] == true { "note bad" } else { "note warn" }) {
                p { (name) ": " (prose(condition["why"].as_str().unwrap_or_default())) }
            }
        }
        table { tbody {
            @for (name, value) in scalars { tr { th scope="row" { (name.replace('_', " ")) } td { (value) } } }
        } }
    }
}

#[cfg(test)]
mod tests {
    use super::super::facts::tests::facts;
    use super::*;

    #[test]
    fn only_a_manager_that_responds_is_shown_as_following() {
        let state = |responds, is_current| {
            let manager = ManagerInfo {
                voter: true,
                responds,
                ..ManagerInfo::default()
            };
            role(&manager, is_current).1
        };
        assert_eq!(state(Some(true), true), "follows");
        assert_eq!(state(Some(false), true), "no answer");
        assert_eq!(state(None, true), "unknown");
        assert_eq!(state(Some(true), false), "unknown");
    }

    #[test]
    fn stale_nodes_are_unknown() {
        let mut facts = facts(1);
        facts.nodes[0].state = "up".to_string();
        assert!(nodes(&facts, true).into_string().contains("good"));
        let stale = nodes(&facts, false).into_string();
        assert!(
            stale.contains("unknown") && !stale.contains("good"),
            "{stale}"
        );
    }

    #[test]
    fn the_orphan_count_mentions_missing_disks() {
        assert_eq!(orphans(Some(0), false), "no writes wait to come back");
        assert!(orphans(Some(0), true).contains("may wait on missing disks"));
        assert!(orphans(Some(1), true).starts_with("1 write waits to come back, and maybe more"));
    }

    #[test]
    fn adjacent_squares_in_a_row_are_merged() {
        let indexes = [0, 1, 2, 4, 9, 10, 11].into_iter();
        assert_eq!(runs(indexes, 10), [(0, 3), (4, 1), (9, 1), (10, 2)]);
        assert_eq!(runs(0..10_000, 200).len(), 50);
    }
}
