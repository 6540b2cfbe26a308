//! The page of failovers and hand-overs: a chart and a table of the changes of primaries that the managers remember.

use super::Page;
use super::facts::Facts;
use super::frame::{Tab, render, staleness_note};
use super::guard::Visitor;
use super::html::{UrlEncoded, count, counted, search_input, timestamp};
use super::timeline::{draw, is_planned};
use axum::extract::{Query, State};
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;
use understudy_client::v1::FailoverInfo;

const PAGE_SIZE: usize = 200;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    q: String,
    from: u64,
    /// The end of the time range in Unix milliseconds, or 0 for no end.
    to: u64,
    page: usize,
}

pub(super) async fn show(
    State(page): State<Page>,
    visitor: Visitor,
    Query(params): Query<Params>,
) -> Result<Response, Response> {
    visitor.authorize(&page)?;
    let latest = page.facts().await;
    let body = html! {
        div data-live="standing" aria-live="polite" { (staleness_note(&latest)) }
        form.search action="failovers" role="search" { (search_input(&params.q)) button { "Search" } }
        div data-live="failovers" { @if let Some(facts) = &latest.value { (list(facts, &params)) } }
    };
    Ok(render(&page.process, Tab::Failovers, "Failovers", &body))
}

fn list(facts: &Facts, params: &Params) -> Html {
    let Some(history) = &facts.failovers else {
        return html! { p { "The managers know of no failovers. Managers of an earlier version do not remember any." } };
    };
    let all = history.failovers.iter();
    let found: Vec<_> = all.filter(|one| is_match(facts, params, one)).collect();
    let last = found.len().saturating_sub(1) / PAGE_SIZE;
    let current = params.page.min(last);
    let (query, from, to) = (UrlEncoded(&params.q), params.from, params.to);
    let href = |page: usize| format!("failovers?q={query}&from={from}&to={to}&page={page}");
    html! {
        (draw(&found))
        p role="status" {
            (summary(&found))
            @if from > 0 || to > 0 { " Only a part of the time is shown. " a href="failovers" { "Show all" } }
        }
        p.soft {
            "The managers remember the last 1,000, and know of each one since " (timestamp(history.complete_since_ms)) "."
        }
        @if !found.is_empty() {
            div.scroll { (table(facts, found.iter().skip(current * PAGE_SIZE).take(PAGE_SIZE).copied())) }
        }
        nav.pages aria-label="Pages of failovers" {
            @if current > 0 { a href=(href(current - 1)) { "Later" } }
            @if current < last { a href=(href(current + 1)) { "Earlier" } }
        }
    }
}

fn is_match(facts: &Facts, params: &Params, failover: &FailoverInfo) -> bool {
    let text = params.q.trim().to_lowercase();
    let shard = format!("{}/{}", failover.namespace, failover.index).to_lowercase();
    let is_named = |node| facts.name(node).to_lowercase() == text;
    let in_time = failover.at_ms >= params.from && (params.to == 0 || failover.at_ms < params.to);
    let matches_text = text.is_empty()
        || shard == text
        || failover.namespace.to_lowercase().contains(&text)
        || is_named(failover.from)
        || is_named(failover.to);
    in_time && matches_text
}

fn summary(found: &[&FailoverInfo]) -> String {
    let planned = found.iter().filter(|failover| is_planned(failover)).count();
    let unplanned = found.iter().filter(|failover| !is_planned(failover));
    let longest = unplanned.filter_map(|failover| failover.took_ms).max();
    let longest = longest.map_or(String::new(), |ms| {
        format!("; the longest took {} ms", count(ms))
    });
    format!(
        "{} and {}{longest}.",
        counted((found.len() - planned) as u64, "failover", "failovers"),
        counted(planned as u64, "hand-over", "hand-overs"),
    )
}

/// Returns the description of a reason code.
fn reason_text(reason: &str) -> &str {
    match reason {
        "hand-over" => "handed over",
        "forced" => "a person chose the copy",
        "node-down" => "its node was silent",
        "process-ended" => "its process ended",
        "restarted" => "its process started again",
        "store-replaced" => "its node has another store",
        "gave-up" => "it could not go on",
        other => other,
    }
}

pub(super) fn table<'a>(facts: &Facts, failovers: impl Iterator<Item = &'a FailoverInfo>) -> Html {
    html! {
        table {
            thead { tr {
                th { "Time" } th { "Shard" } th { "From" } th { "To" } th { "Why" }
                th.number { "Took" } th.number.wide { "Epoch" }
            } }
            tbody { @for failover in failovers { tr {
                td { (timestamp(failover.at_ms)) }
                td.data { bdi { (failover.namespace) } "/" (failover.index) }
                td { (facts.name(failover.from)) }
                td { (facts.name(failover.to)) }
                td class=[(!is_planned(failover)).then_some("bad")] { (reason_text(&failover.reason)) }
                td.number { @if let Some(ms) = failover.took_ms { (count(ms)) " ms" } @else { "–" } }
                td.number.wide { (failover.epoch) }
            } } }
        }
    }
}
