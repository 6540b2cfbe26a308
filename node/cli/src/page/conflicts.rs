//! The page of orphans, which the page calls *cut-off* writes. It shows the orphans that wait to be
//! resubmitted automatically, and the conflicts, which an operator has to decide.

use super::Page;
use super::frame::{Tab, gathered, render};
use super::guard::Visitor;
use super::html::{UrlEncoded, command_in, count, counted, data, timestamp};
use axum::extract::{Query, State};
use axum::response::Response;
use futures::StreamExt;
use maud::{Html, html};
use serde::Deserialize;
use std::time::Duration;
use understudy_client::v1::{ListConflictsRequest, ListOrphansResponse};
use understudy_client::{Client, ConflictId, ConflictsPage, Error};
use understudy_runtime::access::{NeedsRights, Principal};

/// The interval is long because a refresh queries every node for each namespace.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
const NAMESPACES_MAX: usize = 100;
const CONCURRENT_REQUESTS: usize = 8;
/// The limits per namespace.
const CONFLICTS_MAX: u32 = 100;
const ORPHANS_MAX: u32 = 20;

pub(super) struct OpenConflicts {
    namespaces: Vec<Listing>,
    /// The number of namespaces beyond [`NAMESPACES_MAX`], which were not queried.
    skipped: usize,
}

struct Listing {
    name: String,
    conflicts: Result<Option<ConflictsPage>, Error>,
    orphans: Option<ListOrphansResponse>,
}

pub(super) async fn gather(client: Client) -> Result<OpenConflicts, Error> {
    let cluster = client.cluster();
    let (status, namespaces) = tokio::join!(cluster.status(), cluster.namespaces());
    // Orphans are not requested if the status says that there are none.
    let has_orphans = status.is_ok_and(|status| status.orphans != Some(0));
    let all = namespaces?.namespaces;
    let skipped = all.len().saturating_sub(NAMESPACES_MAX);
    let requests = all.into_iter().take(NAMESPACES_MAX).map(|namespace| {
        let handle = client.namespace(&namespace.name);
        async move {
            let mut pages = handle.conflicts().page_size(CONFLICTS_MAX);
            let conflicts = pages.next_page().await;
            let orphans = match has_orphans {
                true => handle.orphans().limit(ORPHANS_MAX).await.ok(),
                false => None,
            };
            Listing {
                name: namespace.name,
                conflicts,
                orphans,
            }
        }
    });
    let requests = futures::stream::iter(requests).buffered(CONCURRENT_REQUESTS);
    Ok(OpenConflicts {
        namespaces: requests.collect().await,
        skipped,
    })
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    /// The id of a conflict that was just decided. The cached list may still contain it.
    decided: String,
}

pub(super) async fn show(
    State(page): State<Page>,
    visitor: Visitor,
    Query(params): Query<Params>,
) -> Result<Response, Response> {
    let who = visitor.authorize(&page)?;
    let latest = match &page.cluster {
        Some(cluster) => Some(cluster.conflicts.latest().await),
        None => None,
    };
    let body = html! {
        @if let Ok(id) = params.decided.parse::<ConflictId>() {
            div.note role="status" { p { "Decided: " bdi { (id) } } }
        }
        p {
            "A failover can cut off writes that only the old primary had. Most come back by themselves; "
            "where others changed the same objects since, a person decides."
        }
        div data-live="conflicts" { (gathered(latest, |open| list(open, who, &params.decided))) }
    };
    Ok(render(&page.process, Tab::Conflicts, "Conflicts", &body))
}

fn list(open: &OpenConflicts, who: &Principal, decided: &str) -> Html {
    let may_read = |listing: &&Listing| {
        let probe = ListConflictsRequest {
            namespace: listing.name.clone(),
            ..ListConflictsRequest::default()
        };
        who.rights()
            .is_ok_and(|rights| probe.check(&rights).is_ok())
    };
    let (visible, hidden): (Vec<_>, Vec<_>) = open.namespaces.iter().partition(may_read);
    let none_open = visible.iter().all(|listing| match &listing.conflicts {
        Ok(Some(found)) => {
            let mut ids = found.conflicts.iter().map(|one| one.id.to_string());
            found.unserved_shards.is_empty() && ids.all(|id| id == decided)
        }
        Ok(None) => true,
        Err(_) => false,
    });
    html! {
        @for listing in visible {
            @let section = section(listing, decided).into_string();
            @if !section.is_empty() { h2 { "Namespace " bdi { (listing.name) } } (Html::from_already_escaped(section)) }
        }
        @if none_open { p role="status" { "No conflict waits for a decision." } }
        @if !hidden.is_empty() {
            p.soft {
                (counted(hidden.len() as u64, "namespace is", "namespaces are"))
                " not shown: you have no grant to read their logs."
            }
        }
        @if open.skipped > 0 {
            p.warn {
                (counted(open.skipped as u64, "further namespace was", "further namespaces were"))
                " not looked through: ask with " code { "understudy conflicts list -n NAME" }
            }
        }
    }
}

/// Renders the conflicts and orphans of one namespace. The result is empty if there is nothing to report.
fn section(listing: &Listing, decided: &str) -> Html {
    html! {
        @if let Ok(Some(found)) = &listing.conflicts { (conflicts(&listing.name, found, decided)) }
        @if let Err(error) = &listing.conflicts { p.warn { "Not known: " (error) } }
        @if let Some(found) = listing.orphans.as_ref().filter(|found| !found.orphans.is_empty()) { (orphans(&listing.name, found)) }
    }
}

fn conflicts(namespace: &str, found: &ConflictsPage, decided: &str) -> Html {
    let all = found.conflicts.iter();
    let open: Vec<_> = all.filter(|one| one.id.to_string() != decided).collect();
    html! {
        @if !open.is_empty() {
            div.scroll { table {
                thead { tr { th { "Keys" } th { "Why a person decides" } th { "Written" } th { "Shard" } } }
                tbody { @for conflict in open { tr {
                    td.data {
                        a href={ "conflict?namespace=" (UrlEncoded(namespace)) "&id=" (UrlEncoded(&conflict.id.to_string())) } {
                            @for (index, key) in conflict.keys.iter().enumerate() { @if index > 0 { ", " } (data(key)) }
                            @if conflict.keys.is_empty() { "unknown keys" }
                        }
                        @let more = u64::from(conflict.key_count).saturating_sub(conflict.keys.len() as u64);
                        @if more > 0 { " and " (count(more)) " more" }
                    }
                    td { (reason_text(&conflict.reason)) }
                    td { (timestamp(conflict.primary_time_ms)) }
                    td { (conflict.id.shard) }
                } } }
            } }
        }
        @if !found.token.is_empty() { p { "There are more: " (command_in(namespace, "understudy conflicts list")) } }
        @if !found.unserved_shards.is_empty() {
            p.warn {
                (counted(found.unserved_shards.len() as u64, "shard has", "shards have"))
                " no primary at the moment; whether there are conflicts is not known."
            }
        }
    }
}

fn orphans(namespace: &str, found: &ListOrphansResponse) -> Html {
    html! {
        h3 { "Orphans: writes that come back when all copies answer" }
        div.scroll { table {
            thead { tr { th { "Keys" } th { "On node" } th { "Written" } } }
            tbody { @for orphan in &found.orphans { tr {
                td.data {
                    @for (index, change) in orphan.record.iter().flat_map(|record| &record.changes).take(10).enumerate() {
                        @if index > 0 { ", " }
                        (data(&change.key))
                    }
                }
                td { (orphan.node) }
                td { @if let Some(record) = &orphan.record { (timestamp(record.primary_time_ms)) } }
            } } }
        } }
        @if found.more { p { "There are more: " (command_in(namespace, "understudy orphans")) } }
    }
}

/// Returns the description of a conflict's reason code.
pub(super) fn reason_text(reason: &str) -> &str {
    match reason {
        "object-changed" => "others changed the same objects since",
        "outcome-conflict" => {
            "the client repeated it after the failover, with another result or effect"
        }
        "may-have-run" => "it may have been repeated, and the outcome is forgotten",
        "cannot-be-told" => "it is no longer known whether it may be applied",
        "by-policy" => "the namespace wants a person to decide",
        other => other,
    }
}
