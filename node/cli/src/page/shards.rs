//! The page of shards, with search and filters. It is paginated, so it stays fast with ten thousand shards.

use super::Page;
use super::facts::Facts;
use super::frame::{Tab, render, staleness_note};
use super::guard::Visitor;
use super::html::{UrlEncoded, count, counted, search_input};
use crate::shard_trouble::Trouble;
use axum::extract::{Query, State};
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;
use understudy_client::v1::ShardInfo;

const PAGE_SIZE: usize = 100;
/// The values of the parameter `show`, with their labels.
const FILTERS: [(&str, &str); 6] = [
    ("", "all"),
    ("troubled", "that need attention"),
    ("without_primary", "without a primary"),
    ("short", "short of copies"),
    ("cuts", "with open cuts"),
    ("behind", "with copies that are behind"),
];

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    q: String,
    show: String,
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
        form.search action="shards" role="search" {
            (search_input(&params.q))
            label { "Shards" select name="show" {
                @for (value, label) in FILTERS { option value=(value) selected[value == params.show] { (label) } }
            } }
            button { "Search" }
        }
        div data-live="shards" { @if let Some(facts) = &latest.value { (list(facts, &params, latest.is_current())) } }
    };
    Ok(render(&page.process, Tab::Shards, "Shards", &body))
}

fn list(facts: &Facts, params: &Params, is_current: bool) -> Html {
    let found = find(facts, params);
    let last = found.len().saturating_sub(1) / PAGE_SIZE;
    let current = params.page.min(last);
    let (query, show) = (UrlEncoded(&params.q), UrlEncoded(&params.show));
    let href = |page: usize| format!("shards?q={query}&show={show}&page={page}");
    html! {
        div.scroll { table {
            caption role="status" {
                (counted(found.len() as u64, "shard", "shards"))
                @if last > 0 { ", page " (current + 1) " of " (last + 1) }
            }
            thead { tr {
                th { "Shard" } th { "State" } th { "Primary" } th { "Secondaries" } th { "Joining" }
                th.number { "Epoch" } th { "Records behind" }
            } }
            tbody { @for shard in found.iter().skip(current * PAGE_SIZE).take(PAGE_SIZE) { (row(facts, shard, is_current)) } }
        } }
        @if last > 0 {
            nav.pages aria-label="Pages of shards" {
                @if current > 0 { a href=(href(current - 1)) { "Back" } }
                @if current < last { a href=(href(current + 1)) { "Further" } }
            }
        }
    }
}

/// Returns the shards that match the search and the filter, in their original order.
fn find<'a>(facts: &'a Facts, params: &Params) -> Vec<&'a ShardInfo> {
    let text = params.q.trim().to_lowercase();
    // The node names are resolved once, not for each shard.
    let nodes: Vec<u64> = facts
        .nodes
        .iter()
        .filter(|node| node.name.to_lowercase() == text)
        .map(|node| node.node)
        .collect();
    let matches_text = |shard: &&ShardInfo| {
        text.is_empty()
            || replica_nodes(shard).any(|node| nodes.contains(&node))
            || match text.rsplit_once('/') {
                Some((namespace, index)) if index.parse() == Ok(shard.index) => {
                    shard.namespace.to_lowercase() == namespace
                }
                _ => shard.namespace.to_lowercase().contains(&text),
            }
    };
    let matches_filter = |shard: &&ShardInfo| match params.show.as_str() {
        "troubled" => Trouble::of(shard).is_some(),
        "without_primary" => shard.without_primary,
        "short" => shard.short_of_copies,
        "cuts" => !shard.open_cuts.is_empty(),
        "behind" => !shard.behind.is_empty(),
        _ => true,
    };
    facts
        .shards
        .iter()
        .filter(matches_filter)
        .filter(matches_text)
        .collect()
}

fn replica_nodes(shard: &ShardInfo) -> impl Iterator<Item = u64> + '_ {
    let others = shard.secondaries.iter().chain(&shard.joining).copied();
    std::iter::once(shard.primary).chain(others)
}

fn row(facts: &Facts, shard: &ShardInfo, is_current: bool) -> Html {
    let trouble = Trouble::of(shard);
    let mut lags: Vec<(&u64, &u64)> = shard.behind.iter().collect();
    lags.sort_unstable();
    let lags = lags
        .iter()
        .map(|(node, lag)| format!("{}: {}", facts.name(**node), count(**lag)));
    html! {
        tr {
            td.data { bdi { (shard.namespace) } "/" (shard.index) }
            @if is_current {
                td class=[trouble.map(Trouble::class)] { (trouble.map_or("well", Trouble::text)) }
            } @else {
                td.soft { "unknown" }
            }
            td { @if shard.primary == 0 { "–" } @else { (facts.name(shard.primary)) } }
            td { (facts.names(&shard.secondaries)) }
            td { (facts.names(&shard.joining)) }
            td.number { (shard.epoch) }
            td { @if is_current && facts.behind_known { (lags.collect::<Vec<_>>().join(", ")) } @else { "–" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::facts::tests::facts;
    use super::*;

    fn found(facts: &Facts, q: &str, show: &str) -> Vec<String> {
        let params = Params {
            q: q.to_string(),
            show: show.to_string(),
            page: 0,
        };
        let found = find(facts, &params).into_iter();
        found
            .map(|shard| format!("{}/{}", shard.namespace, shard.index))
            .collect()
    }

    #[test]
    fn shards_are_found_by_namespace_number_node_and_state() {
        let facts = facts(3);
        assert_eq!(found(&facts, "", "").len(), 3);
        assert_eq!(found(&facts, "SHOP", "").len(), 3);
        assert_eq!(found(&facts, "shop/1", ""), ["shop/1"]);
        assert_eq!(found(&facts, "n2", ""), ["shop/0", "shop/1", "shop/2"]);
        assert_eq!(found(&facts, "n9", ""), [""; 0]);
        assert_eq!(found(&facts, "", "without_primary"), ["shop/1"]);
        assert_eq!(found(&facts, "shop/0", "troubled"), [""; 0]);
    }

    #[test]
    fn a_page_of_ten_thousand_shards_is_small() {
        let facts = facts(10_000);
        let params = Params {
            q: "op".to_string(),
            page: 99,
            ..Params::default()
        };
        let text = list(&facts, &params, true).into_string();
        assert!(text.contains("10,000 shards, page 100 of 100"), "{text}");
        assert!(text.contains("shop</bdi>/9999") && text.len() < 50_000);
    }
}
