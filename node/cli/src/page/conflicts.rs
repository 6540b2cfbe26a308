//! What failovers cut off: conflicts that wait for a person, and orphans that come back by themselves.

use super::Page;
use super::frame::{Tab, page};
use super::gatherer::Gatherer;
use super::guard::Visitor;
use super::html::{Html, Query, count, counted, moment};
use axum::extract::{Query as Asked, State};
use axum::response::Response;
use futures::StreamExt;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;
use understudy_client::v1::{ListConflictsRequest, ListOrphansResponse};
use understudy_client::{Client, ConflictId, ConflictsPage, Error};
use understudy_ports::access::Who;

/// Every node is asked for each namespace.
const EVERY: Duration = Duration::from_secs(3);
const NAMESPACES_ASKED: usize = 100;
const ASKED_AT_A_TIME: usize = 8;
/// Of one namespace.
const CONFLICTS_SHOWN: u32 = 100;
const ORPHANS_SHOWN: u32 = 20;

pub(super) struct OpenConflicts {
    namespaces: Vec<InNamespace>,
    /// Namespaces that were not looked through.
    left_out: usize,
}

struct InNamespace {
    name: String,
    conflicts: Result<Option<ConflictsPage>, Error>,
    orphans: Option<ListOrphansResponse>,
}

pub(super) fn gatherer(client: Client) -> Arc<Gatherer<OpenConflicts>> {
    Gatherer::new(EVERY, move || {
        let client = client.clone();
        Box::pin(async move { gather(&client).await.map_err(|error| error.to_string()) })
    })
}

async fn gather(client: &Client) -> Result<OpenConflicts, Error> {
    let cluster = client.cluster();
    let (status, namespaces) = tokio::join!(cluster.status(), cluster.namespaces());
    // Where it is known that there are none, nobody is asked.
    let orphans = status.is_ok_and(|status| status.orphans != Some(0));
    let all = namespaces?.namespaces;
    let left_out = all.len().saturating_sub(NAMESPACES_ASKED);
    let asking = all.into_iter().take(NAMESPACES_ASKED).map(|namespace| {
        let asked = client.namespace(&namespace.name);
        async move {
            let mut pages = asked.conflicts().page_size(CONFLICTS_SHOWN);
            let conflicts = pages.next_page().await;
            let orphans = match orphans {
                true => asked.orphans().limit(ORPHANS_SHOWN).await.ok(),
                false => None,
            };
            InNamespace {
                name: namespace.name,
                conflicts,
                orphans,
            }
        }
    });
    let asking = futures::stream::iter(asking).buffered(ASKED_AT_A_TIME);
    Ok(OpenConflicts {
        namespaces: asking.collect().await,
        left_out,
    })
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Wanted {
    /// A conflict that was decided just now.
    decided: String,
}

pub(super) async fn show(
    State(this): State<Page>,
    visitor: Visitor,
    Asked(wanted): Asked<Wanted>,
) -> Result<Response, Response> {
    let who = visitor.enter(&this)?;
    let mut html = Html::default();
    if let Ok(id) = wanted.decided.parse::<ConflictId>() {
        html.markup("<div class=\"note\" role=\"status\"><p>Decided: <bdi>")
            .text(id)
            .markup("</bdi></p></div>");
    }
    html.markup("<p>A failover can cut off writes that only the old primary had. Most come back by themselves; where others changed the same ")
        .markup("objects since, a person decides.</p>\n<div data-live=\"conflicts\">");
    let Some(asked) = &this.cluster else {
        html.markup("<p>This process knows no public port of the cluster; open the page of a manager or a node.</p></div>");
        return Ok(page(&this.process, Tab::Conflicts, "Conflicts", &html));
    };
    let latest = asked.conflicts.latest().await;
    if let Some(why) = &latest.failure {
        html.markup("<div class=\"note bad\"><p>No server has answered lately: ")
            .text(why)
            .markup("</p></div>");
    }
    if let Some(known) = &latest.known {
        html.add(&list(known, who, &wanted.decided));
    }
    html.markup("</div>");
    Ok(page(&this.process, Tab::Conflicts, "Conflicts", &html))
}

fn list(known: &OpenConflicts, who: &Who, decided: &str) -> Html {
    let mut html = Html::default();
    let may = |name: &str| {
        who.rights().is_ok_and(|rights| {
            let asked = ListConflictsRequest {
                namespace: name.to_string(),
                ..ListConflictsRequest::default()
            };
            understudy_ports::access::Asks::check(&asked, &rights).is_ok()
        })
    };
    let (shown, hidden): (Vec<&InNamespace>, Vec<_>) =
        known.namespaces.iter().partition(|one| may(&one.name));
    let mut open = 0;
    for namespace in &shown {
        let mut part = Html::default();
        match &namespace.conflicts {
            Ok(Some(found)) => {
                let conflicts = found
                    .conflicts
                    .iter()
                    .filter(|conflict| conflict.id.to_string() != decided);
                let conflicts: Vec<_> = conflicts.collect();
                open += conflicts.len();
                if !conflicts.is_empty() {
                    part.markup("<div class=\"scroll\"><table><thead><tr><th>Keys</th><th>Why a person decides</th><th>Written</th><th>Shard</th></tr></thead><tbody>");
                }
                for conflict in &conflicts {
                    part.markup("<tr><td class=\"data\"><a href=\"conflict?namespace=")
                        .text(Query(&namespace.name));
                    part.markup("&amp;id=")
                        .text(Query(&conflict.id.to_string()))
                        .markup("\">");
                    for (at, key) in conflict.keys.iter().enumerate() {
                        part.markup(if at > 0 { ", " } else { "" }).data(key);
                    }
                    part.markup("</a>");
                    let more =
                        u64::from(conflict.key_count).saturating_sub(conflict.keys.len() as u64);
                    if more > 0 {
                        part.markup(" and ").text(count(more)).markup(" more");
                    }
                    part.markup("</td><td>")
                        .text(why(&conflict.reason))
                        .markup("</td><td>");
                    part.text(moment(conflict.primary_time_ms))
                        .markup("</td><td>")
                        .text(conflict.id.shard)
                        .markup("</td></tr>");
                }
                if !conflicts.is_empty() {
                    part.markup("</tbody></table></div>");
                }
                if !found.token.is_empty() {
                    part.markup(
                        "<p>There are more: <code>understudy conflicts list</code> has all.</p>",
                    );
                }
                if !found.unserved_shards.is_empty() {
                    let unserved = counted(
                        found.unserved_shards.len() as u64,
                        "shard has",
                        "shards have",
                    );
                    part.markup("<p class=\"warn\">").text(unserved);
                    part.markup(
                        " no primary at the moment; whether there are conflicts is not known.</p>",
                    );
                }
            }
            Ok(None) => {}
            Err(error) => {
                part.markup("<p class=\"warn\">Not known: ")
                    .text(error)
                    .markup("</p>");
            }
        }
        part.add(&orphans(namespace));
        if !part.is_empty() {
            html.markup("<h2>Namespace <bdi>")
                .text(&namespace.name)
                .markup("</bdi></h2>")
                .add(&part);
        }
    }
    let all_known = shown.iter().all(|one| match &one.conflicts {
        Ok(Some(found)) => found.unserved_shards.is_empty(),
        Ok(None) => true,
        Err(_) => false,
    });
    if open == 0 && all_known {
        html.markup("<p role=\"status\">No conflict waits for a decision.</p>");
    }
    if !hidden.is_empty() {
        html.markup("<p class=\"soft\">").text(counted(
            hidden.len() as u64,
            "namespace is",
            "namespaces are",
        ));
        html.markup(" not shown: you have no grant to read their logs.</p>");
    }
    if known.left_out > 0 {
        html.markup("<p class=\"warn\">").text(counted(
            known.left_out as u64,
            "further namespace was",
            "further namespaces were",
        ));
        html.markup(
            " not looked through: ask with <code>understudy conflicts list -n NAME</code></p>",
        );
    }
    html
}

fn orphans(namespace: &InNamespace) -> Html {
    let mut html = Html::default();
    let Some(found) = namespace
        .orphans
        .as_ref()
        .filter(|found| !found.orphans.is_empty())
    else {
        return html;
    };
    html.markup("<h3>Orphans: writes that come back when all copies answer</h3><div class=\"scroll\"><table><thead><tr>")
        .markup("<th>Keys</th><th>On node</th><th>Written</th></tr></thead><tbody>");
    for orphan in &found.orphans {
        let record = orphan.record.as_ref();
        html.markup("<tr><td class=\"data\">");
        let changes = record.into_iter().flat_map(|record| &record.changes);
        for (at, change) in changes.take(10).enumerate() {
            html.markup(if at > 0 { ", " } else { "" })
                .data(&change.key);
        }
        html.markup("</td><td>")
            .text(orphan.node)
            .markup("</td><td>");
        html.text(record.map_or(String::new(), |record| moment(record.primary_time_ms)))
            .markup("</td></tr>");
    }
    html.markup("</tbody></table></div>");
    if found.more {
        html.markup("<p>There are more: <code>understudy orphans</code> has all.</p>");
    }
    html
}

/// The words for the reason of a conflict.
pub(super) fn why(reason: &str) -> &str {
    match reason {
        "object-changed" => "others changed the same objects since",
        "outcome-conflict" => {
            "the client repeated it after the failover, with another result or effect"
        }
        "may-have-run" => "it may have been repeated, and the outcome is forgotten",
        "cannot-be-told" => "it is no longer known whether somebody changed the objects",
        "by-policy" => "the namespace wants a person to decide",
        other => other,
    }
}
