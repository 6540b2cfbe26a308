//! The page of subscribers of each *distribution*, an `in_sync` namespace with one shard. Subscribers that are not up to date come first,
//! with the reason.
//!
//! A refresh keeps only as many subscribers as the page shows, and counts the others. [`updates`](super::updates) renders the updates
//! that wait for their consent.

use super::Page;
use super::frame::{Tab, gathered, render};
use super::guard::Visitor;
use super::html::{command_in, count, counted, data};
use super::updates::{Permission, open_update};
use axum::extract::{Query, State};
use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt;
use maud::{Html, html};
use serde::Deserialize;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use understudy_client::object::{pair, request_id, uses_all};
use understudy_client::v1::list_subscribers_response::Subscriber;
use understudy_client::v1::namespace_policy::Mode;
use understudy_client::v1::{
    ListSubscribersRequest, ListSubscribersResponse, NamespaceInfo, OpenUpdate,
};
use understudy_client::{Client, Error, LogPosition, RequestId, SubscriberId};
use understudy_proto::limits::SUBSCRIBERS_MAX;
use understudy_runtime::access::{NeedsRights, Principal};

/// The interval is long because a refresh queries every replica of each distribution.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
const DISTRIBUTIONS_MAX: usize = 100;
const CONCURRENT_REQUESTS: usize = 4;
/// The limit per distribution.
const ROWS_MAX: usize = 300;
/// The maximum number of distributions without subscribers that are listed by name.
const UNUSED_NAMED_MAX: usize = 20;

pub(super) struct Distributions {
    all: Vec<Distribution>,
    /// The number of distributions beyond [`DISTRIBUTIONS_MAX`], which were not queried.
    skipped: usize,
    fetched: Instant,
}

struct Distribution {
    name: String,
    listing: Result<Listing, Error>,
}

/// The subscribers of one distribution, reduced to the data that the page shows.
struct Listing {
    newest: LogPosition,
    total: u64,
    counts: BTreeMap<SubscriberStatus, u64>,
    /// The subscribers to display, the worst status first.
    rows: Vec<Row>,
    open: Vec<OpenUpdate>,
    /// The names of the nodes that did not respond.
    unreachable: Vec<String>,
    primary_answered: bool,
}

struct Row {
    status: SubscriberStatus,
    subscriber: Subscriber,
    node: String,
    /// The name of the relay through which the subscriber is connected.
    relay: Option<String>,
}

/// The state of a subscriber relative to the newest version, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SubscriberStatus {
    Refuses,
    Behind,
    /// The subscriber is disconnected, but updates still need its consent.
    Away,
    InStep,
}

impl SubscriberStatus {
    fn of(subscriber: &Subscriber, newest: LogPosition) -> SubscriberStatus {
        match subscriber {
            _ if subscriber.node == 0 => SubscriberStatus::Away,
            _ if !subscriber.rejected.is_empty() => SubscriberStatus::Refuses,
            _ if uses_all(subscriber, newest) => SubscriberStatus::InStep,
            _ => SubscriberStatus::Behind,
        }
    }

    fn text(self) -> &'static str {
        match self {
            SubscriberStatus::Refuses => "refused",
            SubscriberStatus::Behind => "behind",
            SubscriberStatus::Away => "away",
            SubscriberStatus::InStep => "in step",
        }
    }
}

pub(super) async fn gather(client: Client) -> Result<Distributions, Error> {
    let cluster = client.cluster();
    let (namespaces, nodes) = tokio::join!(cluster.namespaces(), cluster.nodes());
    // If the node list is unavailable, nodes are shown by id.
    let nodes = nodes.map(|listing| listing.nodes).unwrap_or_default();
    let nodes = nodes.into_iter().map(|node| (node.node, node.name));
    let nodes: Arc<BTreeMap<u64, String>> = Arc::new(nodes.collect());
    let all = namespaces?.namespaces.into_iter().filter(is_distribution);
    let all: Vec<String> = all.map(|namespace| namespace.name).collect();
    let skipped = all.len().saturating_sub(DISTRIBUTIONS_MAX);
    let requests = all.into_iter().take(DISTRIBUTIONS_MAX).map(|name| {
        let request = client.namespace(&name).subscribers();
        let nodes = nodes.clone();
        async move {
            let response = request.limit(SUBSCRIBERS_MAX as u32).await;
            let listing = response.map(|response| Listing::new(response, &nodes));
            Distribution { name, listing }
        }
    });
    let requests = futures::stream::iter(requests).buffered(CONCURRENT_REQUESTS);
    Ok(Distributions {
        all: requests.collect().await,
        skipped,
        fetched: Instant::now(),
    })
}

fn is_distribution(namespace: &NamespaceInfo) -> bool {
    let policy = namespace.policy.as_ref();
    policy.is_some_and(|policy| policy.mode() == Mode::InSync && policy.shards == 1)
}

impl Listing {
    fn new(response: ListSubscribersResponse, nodes: &BTreeMap<u64, String>) -> Listing {
        let newest = pair(response.newest);
        let relays = response.subscribers.iter().filter(|each| each.relay);
        let relays: HashMap<Bytes, String> = relays
            .map(|relay| (relay.subscriber_id.clone(), relay.name.clone()))
            .collect();
        let node = |id: &u64| {
            let name = nodes.get(id).cloned();
            name.unwrap_or_else(|| format!("node {id}"))
        };
        let all = response.subscribers.into_iter();
        let mut all: Vec<(SubscriberStatus, Subscriber)> = all
            .map(|subscriber| (SubscriberStatus::of(&subscriber, newest), subscriber))
            .collect();
        let mut counts = BTreeMap::new();
        for (status, _) in &all {
            *counts.entry(*status).or_default() += 1;
        }
        // The sort is stable, so subscribers with the same status stay ordered by name.
        all.sort_by_key(|(status, _)| *status);
        all.truncate(ROWS_MAX);
        let row = |(status, subscriber): (SubscriberStatus, Subscriber)| Row {
            status,
            node: node(&subscriber.node),
            relay: (!subscriber.relay_id.is_empty()).then(|| {
                let name = relays.get(&subscriber.relay_id).cloned();
                name.unwrap_or_default()
            }),
            subscriber,
        };
        Listing {
            newest,
            total: response.total.into(),
            counts,
            rows: all.into_iter().map(row).collect(),
            open: response.open,
            unreachable: response.unreachable_nodes.iter().map(node).collect(),
            primary_answered: response.primary_answered,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    /// The id of an update that was just cancelled. The cached list may still contain it.
    cancelled: String,
}

pub(super) async fn show(
    State(page): State<Page>,
    visitor: Visitor,
    Query(params): Query<Params>,
) -> Result<Response, Response> {
    let who = visitor.authorize(&page)?;
    let cancelled = params.cancelled.parse::<RequestId>().ok();
    let latest = match &page.cluster {
        Some(cluster) => Some(cluster.subscribers.latest().await),
        None => None,
    };
    let body = html! {
        @if let Some(id) = cancelled {
            div.note role="status" { p { "Cancelled, and nothing was changed: " bdi { (id) } } }
        }
        div data-live="subscribers" { (gathered(latest, |found| list(found, who, &visitor, cancelled))) }
    };
    Ok(render(
        &page.process,
        Tab::Subscribers,
        "Subscribers",
        &body,
    ))
}

fn list(
    found: &Distributions,
    who: &Principal,
    visitor: &Visitor,
    cancelled: Option<RequestId>,
) -> Html {
    if found.all.is_empty() {
        return html! { p { "This cluster has no distribution." } };
    }
    let rights = who.rights();
    let may_read = |one: &&Distribution| {
        let probe = ListSubscribersRequest {
            namespace: one.name.clone(),
            ..ListSubscribersRequest::default()
        };
        rights
            .as_ref()
            .is_ok_and(|rights| probe.check(rights).is_ok())
    };
    let is_pending = |open: &&OpenUpdate| {
        cancelled.is_none() || open.request_id.as_ref().and_then(request_id) != cancelled
    };
    let (visible, hidden): (Vec<_>, Vec<_>) = found.all.iter().partition(may_read);
    let (unused, used): (Vec<_>, Vec<_>) = visible.into_iter().partition(|one| one.is_unused());
    html! {
        @for one in used {
            h2 { "Distribution " bdi { (one.name) } }
            @match &one.listing {
                Ok(listing) => {
                    @let permission = Permission::of(visitor, &rights, &one.name);
                    @for open in listing.open.iter().filter(is_pending) {
                        (open_update(&one.name, open, found.fetched.elapsed(), &permission))
                    }
                    (subscribers(&one.name, listing))
                }
                Err(error) => { p.warn { "Not known: " (error) } }
            }
        }
        @if !unused.is_empty() {
            p.soft {
                "Nobody is subscribed to "
                @for (index, one) in unused.iter().take(UNUSED_NAMED_MAX).enumerate() {
                    @if index > 0 { ", " }
                    bdi { (one.name) }
                }
                @if unused.len() > UNUSED_NAMED_MAX { ", and " (unused.len() - UNUSED_NAMED_MAX) " more" }
                "."
            }
        }
        @if !hidden.is_empty() {
            p.soft {
                (counted(hidden.len() as u64, "distribution is", "distributions are"))
                " not shown: you have no grant to read all of it."
            }
        }
        @if found.skipped > 0 {
            p.warn {
                (counted(found.skipped as u64, "further one was", "further ones were"))
                " not asked for: " code { "understudy subscribers list -n NAME" }
            }
        }
    }
}

impl Distribution {
    /// Returns whether the namespace certainly has no subscribers. Many `in_sync` namespaces with one shard serve another purpose.
    fn is_unused(&self) -> bool {
        let listing = self.listing.as_ref();
        listing.is_ok_and(|listing| {
            let all_known = listing.primary_answered && listing.unreachable.is_empty();
            all_known && listing.total == 0 && listing.open.is_empty()
        })
    }
}

fn subscribers(namespace: &str, listing: &Listing) -> Html {
    let more = listing.total.saturating_sub(listing.rows.len() as u64);
    html! {
        p role="status" {
            (counted(listing.total, "subscriber", "subscribers"))
            @for (index, (status, number)) in listing.counts.iter().enumerate() {
                (if index > 0 { ", " } else { ": " }) (count(*number)) " " (status.text())
            }
            ". The newest version is " (listing.newest) "."
        }
        @for node in &listing.unreachable {
            p.warn { bdi { (node) } " could not be asked; who is subscribed there is not known." }
        }
        @if !listing.primary_answered { p.warn { "The primary did not answer; what waits for consent is not known." } }
        @if !listing.rows.is_empty() {
            div.scroll { table {
                thead { tr { th { "Subscriber" } th { "State" } th { "Why" } th { "Uses" } th { "Connected to" } } }
                tbody { @for one in &listing.rows { (row(namespace, one)) } }
            } }
            @if more > 0 { p { (count(more)) " more are not shown: " (command_in(namespace, "understudy subscribers list")) } }
        }
    }
}

fn row(namespace: &str, row: &Row) -> Html {
    let subscriber = &row.subscriber;
    let (class, reason) = match row.status {
        SubscriberStatus::Refuses => ("bad", data(subscriber.rejected.as_bytes())),
        SubscriberStatus::Behind => {
            let (has, sent) = (pair(subscriber.has), pair(subscriber.sent));
            ("warn", html! { "was sent " (sent) ", and has " (has) })
        }
        SubscriberStatus::Away => {
            let id = SubscriberId::from_slice(&subscriber.subscriber_id);
            let advice = html! {
                "updates still wait for its consent. If it is gone for good: "
                @if let Some(id) = id { (command_in(namespace, &format!("understudy subscribers remove {id}"))) }
            };
            ("warn", advice)
        }
        SubscriberStatus::InStep => ("good", Html::default()),
    };
    let in_use = pair(subscriber.shows);
    html! {
        tr {
            td.data { (data(subscriber.name.as_bytes())) @if subscriber.relay { " " span.soft { "a relay" } } }
            td class=(class) { (row.status.text()) }
            td.data { (reason) }
            td { @if in_use == LogPosition::ZERO { "–" } @else { (in_use) } }
            td {
                @if row.status != SubscriberStatus::Away { bdi { (row.node) } }
                @if let Some(relay) = &row.relay { ", behind relay " (data(relay.as_bytes())) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::v1::Pair;

    fn at(version: u64) -> Option<Pair> {
        Some(Pair { epoch: 1, version })
    }

    /// Returns a subscriber that is up to date at version 9.
    fn subscriber(number: u32) -> Subscriber {
        Subscriber {
            subscriber_id: u128::from(number).to_be_bytes().to_vec().into(),
            name: format!("web-{number:05}"),
            node: 2,
            sent: at(7),
            through: at(9),
            shows: at(7),
            ..Subscriber::default()
        }
    }

    fn listing(subscribers: Vec<Subscriber>) -> Listing {
        let response = ListSubscribersResponse {
            total: subscribers.len() as u32,
            subscribers,
            newest: at(9),
            primary_answered: true,
            ..ListSubscribersResponse::default()
        };
        Listing::new(response, &[(2, "n2".to_string())].into())
    }

    #[test]
    fn lagging_subscribers_come_first_among_twenty_thousand() {
        let mut all: Vec<Subscriber> = (0..20_000).map(subscriber).collect();
        all[19_999].rejected = "no such port".to_string();
        all[15_000].sent = at(8);
        all[10_000].node = 0;
        let listing = listing(all);
        let text = subscribers("shop", &listing).into_string();
        let first = listing.rows.iter().take(4);
        let first: Vec<&str> = first.map(|row| row.subscriber.name.as_str()).collect();
        assert_eq!(first, ["web-19999", "web-15000", "web-10000", "web-00000"]);
        for part in [
            "20,000 subscribers: 1 refused, 1 behind, 1 away, 19,997 in step. The newest version is 1.9.",
            "<bdi>no such port</bdi>",
            "19,700 more are not shown",
        ] {
            assert!(text.contains(part), "{part}");
        }
        assert!(text.len() < 100_000, "{}", text.len());
    }

    #[test]
    fn a_subscriber_shows_the_escaped_name_of_its_relay() {
        let relay = Subscriber {
            name: "<b>edge".to_string(),
            relay: true,
            ..subscriber(1)
        };
        let behind = Subscriber {
            relay_id: relay.subscriber_id.clone(),
            ..subscriber(2)
        };
        let text = subscribers("shop", &listing(vec![relay, behind])).into_string();
        let there = "<bdi>n2</bdi>, behind relay <bdi>&lt;b&gt;edge</bdi>";
        assert!(text.contains(there) && !text.contains("<b>"), "{text}");
    }

    #[test]
    fn a_namespace_is_unused_only_if_it_certainly_has_no_subscribers() {
        let one = |listing| Distribution {
            name: "orders".to_string(),
            listing: Ok(listing),
        };
        assert!(one(listing(Vec::new())).is_unused());
        assert!(!one(listing(vec![subscriber(1)])).is_unused());
        let silent = Listing {
            primary_answered: false,
            ..listing(Vec::new())
        };
        assert!(!one(silent).is_unused());
    }
}
