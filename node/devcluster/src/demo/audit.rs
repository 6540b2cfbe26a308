//! Reads everything back and compares it with the responses that the clients got.
//!
//! The audit reads the request log of every shard and all objects from the primaries, and the orphan logs of all nodes.
//! `judge` is a pure function. Reservations are `in_sync`, so each acknowledged one must be in its primary's log with
//! the acknowledged outcome. [`notes`] checks the lazy notes.

pub mod notes;

use super::airports::Airport;
use super::customers::Shards;
use super::flights::{Flight, SOLD, Ticket};
use super::ledger::{Action, Ledger, Request, RequestOutcome};
use super::transfers::TransfersAudit;
use super::{AIRPORTS, FLIGHTS, NOTES};
use crate::local_cluster::read_back::{Recorded, is_conflict, request_of};
use anyhow::Context;
use bytes::Bytes;
use futures::StreamExt;
use notes::{NotesAudit, RecordedNotes};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;
use std::time::{Duration, Instant};
use understudy_client::{Client, Namespace, Object};
use understudy_proto::RequestId;
use understudy_proto::v1::outcome::Status;
use understudy_proto::v1::{LogRecord, Outcome};

/// How long the audit retries. A restarted node may still be moving orphans into its orphan log.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The reservations that the cluster holds at the end.
#[derive(Debug, Default)]
pub struct RecordedSeats {
    /// The outcomes of each request, one for each of its records in a primary's log.
    pub log: HashMap<RequestId, Vec<RequestOutcome>>,
    /// The number of sales of each seat in the logs.
    pub sales: HashMap<(String, u32), u32>,
    pub seats: HashMap<(String, u32), Ticket>,
    /// The counters of the flights.
    pub counters: HashMap<String, i64>,
}

/// An acknowledged request that is not in the primary's log with the acknowledged outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Missing {
    pub request_id: String,
    pub client: u32,
    pub flight: String,
    /// `seat 7` or `page 7`.
    pub what: String,
    /// The outcome that the client received.
    pub told: &'static str,
}

/// A seat whose sale was acknowledged to two clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TwoOwners {
    pub flight: String,
    pub seat: u32,
    /// The clients, in the order of their acknowledgements.
    pub clients: Vec<u32>,
    pub request_ids: Vec<String>,
    pub now_held_by: Option<String>,
}

/// The result of the audit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Audit {
    pub airports_read_back: u64,
    pub airports_wrong: u64,
    pub seats_sold: u64,
    /// The reservations and notes whose acknowledged outcome is not recorded anywhere.
    pub missing: Vec<Missing>,
    pub seats_sold_twice: Vec<String>,
    /// Requests with several records in the logs, and flights whose counter differs from the number of sold seats.
    pub ran_twice: Vec<String>,
    /// Requests that are in a log although the client got an error saying that they did not run.
    pub ran_though_told_not: Vec<String>,
    pub seats_of_two_clients: Vec<TwoOwners>,
    pub notes: NotesAudit,
    pub transfers: TransfersAudit,
}

impl Audit {
    pub async fn run(
        client: &Client,
        airports: &[Airport],
        flights: &[Flight],
        ledger: &Ledger,
        shards: Shards,
    ) -> anyhow::Result<Audit> {
        let airport_counts = compare_airports(&client.namespace(AIRPORTS), airports).await?;
        let names = node_names(client).await?;
        let began = Instant::now();
        loop {
            let stored = read_back(&client.namespace(FLIGHTS), shards.seats).await?;
            let notes = RecordedNotes::read(&client.namespace(NOTES), shards.notes).await?;
            let mut audit = judge(flights, ledger, &stored, &notes, &names);
            (audit.airports_read_back, audit.airports_wrong) = airport_counts;
            let settled = audit.missing.is_empty() && audit.notes.waiting.is_empty();
            if settled || began.elapsed() > SETTLE_TIMEOUT {
                return Ok(audit);
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    pub fn passed(&self) -> bool {
        self.airports_wrong == 0
            && self.missing.is_empty()
            && self.seats_sold_twice.is_empty()
            && self.ran_twice.is_empty()
            && self.ran_though_told_not.is_empty()
            && self.seats_of_two_clients.is_empty()
            && self.transfers.passed()
    }
}

/// Returns the number of airports, and the number that differ from the input, including missing and unexpected ones.
async fn compare_airports(
    namespace: &Namespace,
    airports: &[Airport],
) -> anyhow::Result<(u64, u64)> {
    let rows: anyhow::Result<HashMap<Bytes, Bytes>> = airports.iter().map(Airport::row).collect();
    let mut rows = rows?;
    let mut count = 0;
    let mut wrong = 0;
    let mut objects = pin!(namespace.scan().page_size(10_000).objects());
    while let Some(object) = objects.next().await {
        let object = object.context("reading the airports back")?;
        count += 1;
        if rows.remove(&object.key).as_ref() != object.value() {
            wrong += 1;
        }
    }
    Ok((count, wrong + rows.len() as u64))
}

async fn node_names(client: &Client) -> anyhow::Result<BTreeMap<u64, String>> {
    let nodes = client.cluster().nodes().await?.nodes;
    Ok(nodes
        .into_iter()
        .map(|node| (node.node, node.name))
        .collect())
}

async fn read_back(namespace: &Namespace, shards: u32) -> anyhow::Result<RecordedSeats> {
    let mut stored = RecordedSeats::default();
    let recorded = Recorded::read(namespace, shards).await?;
    for record in &recorded.log {
        stored.add_record(record);
    }
    let mut objects = pin!(namespace.scan().page_size(10_000).objects());
    while let Some(object) = objects.next().await {
        stored.add_object(&object.context("reading the seats back")?);
    }
    Ok(stored)
}

impl RecordedSeats {
    fn add_record(&mut self, record: &LogRecord) {
        let Some((id, outcome)) = id_and_outcome(record) else {
            return;
        };
        if is_conflict(record) {
            return;
        }
        self.log.entry(id).or_default().push(outcome);
        if outcome != RequestOutcome::Done {
            return;
        }
        let keys = record.changes.iter().map(|change| &change.key);
        for (flight, seat) in keys.filter_map(|key| Flight::parse_seat_key(key)) {
            *self.sales.entry((flight.to_string(), seat)).or_default() += 1;
        }
    }

    fn add_object(&mut self, object: &Object) {
        if let Some((flight, seat)) = Flight::parse_seat_key(&object.key) {
            let ticket = object.value().map(|value| serde_json::from_slice(value));
            if let Some(Ok(ticket)) = ticket {
                self.seats.insert((flight.to_string(), seat), ticket);
            }
        } else if let Ok(key) = std::str::from_utf8(&object.key) {
            let code = key.trim_start_matches('{').trim_end_matches('}');
            let sold = object.counter(SOLD).unwrap_or(0);
            self.counters.insert(code.to_string(), sold);
        }
    }
}

/// Returns the id and outcome of a record that a client's request created.
fn id_and_outcome(record: &LogRecord) -> Option<(RequestId, RequestOutcome)> {
    let id = request_of(record)?;
    let outcome = match record.outcome.as_ref().map(Outcome::status) {
        Some(Status::Applied) => RequestOutcome::Done,
        Some(Status::ConditionFailed) => RequestOutcome::Refused,
        _ => RequestOutcome::Unexpected,
    };
    Some((id, outcome))
}

/// Compares the clients' responses with the cluster's contents.
pub fn judge(
    flights: &[Flight],
    ledger: &Ledger,
    stored: &RecordedSeats,
    notes: &RecordedNotes,
    names: &BTreeMap<u64, String>,
) -> Audit {
    let is_recorded = |request: &Request, outcome: &RequestOutcome| {
        let logged = stored.log.get(&request.id);
        match request.action {
            Action::Seat(_) => logged.is_some_and(|logged| logged.contains(outcome)),
            Action::Note(_) => notes.accounts_for(request.id, *outcome),
        }
    };
    let mut ran_twice = ran_twice(flights, stored);
    ran_twice.extend(notes.ran_twice());
    Audit {
        seats_sold: stored.seats.len() as u64,
        missing: missing(flights, ledger, is_recorded),
        seats_sold_twice: sold_twice(stored),
        ran_twice,
        ran_though_told_not: ran_despite_error(ledger, stored, notes),
        seats_of_two_clients: two_owners(flights, ledger, stored),
        notes: notes.judge(ledger, names),
        ..Default::default()
    }
}

/// Returns each distinct acknowledged outcome of a request that the cluster has not recorded.
fn missing(
    flights: &[Flight],
    ledger: &Ledger,
    is_recorded: impl Fn(&Request, &RequestOutcome) -> bool,
) -> Vec<Missing> {
    let of_request = |request: &Request| {
        let acked: BTreeSet<RequestOutcome> = request
            .answers
            .iter()
            .map(|response| response.outcome)
            .collect();
        let lost = acked
            .into_iter()
            .filter(|outcome| !is_recorded(request, outcome));
        let missing = lost.map(|outcome| Missing {
            request_id: request.id.to_string(),
            client: request.client,
            flight: flights[request.flight].code.clone(),
            what: match request.action {
                Action::Seat(seat) => format!("seat {seat}"),
                Action::Note(page) => format!("page {page}"),
            },
            told: outcome.label(request.action),
        });
        missing.collect::<Vec<_>>()
    };
    ledger.acknowledged().flat_map(of_request).collect()
}

fn sold_twice(stored: &RecordedSeats) -> Vec<String> {
    let twice = stored.sales.iter().filter(|(_, sales)| **sales > 1);
    let mut seats: Vec<String> = twice
        .map(|((flight, seat), sales)| format!("{flight} seat {seat}: {sales} sales"))
        .collect();
    seats.sort();
    seats
}

fn ran_twice(flights: &[Flight], stored: &RecordedSeats) -> Vec<String> {
    let mut violations: Vec<String> = stored
        .log
        .iter()
        .filter(|(_, times)| times.len() > 1)
        .map(|(id, times)| format!("{id}: {} records", times.len()))
        .collect();
    let mut seats: HashMap<&str, i64> = HashMap::new();
    for (flight, _) in stored.seats.keys() {
        *seats.entry(flight).or_default() += 1;
    }
    for flight in flights {
        let seats = seats.get(flight.code.as_str()).copied().unwrap_or(0);
        let counter = stored.counters.get(&flight.code).copied().unwrap_or(0);
        if seats != counter {
            violations.push(format!(
                "{}: its counter says {counter} and {seats} seats are sold",
                flight.code
            ));
        }
    }
    violations.sort();
    violations
}

fn ran_despite_error(
    ledger: &Ledger,
    stored: &RecordedSeats,
    notes: &RecordedNotes,
) -> Vec<String> {
    let not_run = ledger.requests.iter().filter(|request| request.not_run);
    let ran = |id: &RequestId| stored.log.contains_key(id) || notes.log.contains_key(id);
    not_run
        .filter(|request| ran(&request.id))
        .map(|request| request.id.to_string())
        .collect()
}

fn two_owners(flights: &[Flight], ledger: &Ledger, stored: &RecordedSeats) -> Vec<TwoOwners> {
    let mut owners: BTreeMap<(usize, u32), Vec<(&Request, Duration)>> = BTreeMap::new();
    for request in &ledger.requests {
        if let Some((seat, ack)) = request.acknowledged_sale() {
            let seat = (request.flight, seat);
            owners.entry(seat).or_default().push((request, ack.at));
        }
    }
    let several = owners.into_iter().filter(|(_, owners)| owners.len() > 1);
    several
        .map(|((flight, seat), mut owners)| {
            owners.sort_by_key(|(_, at)| *at);
            let code = flights[flight].code.clone();
            let now = stored.seats.get(&(code.clone(), seat));
            TwoOwners {
                seat,
                clients: owners.iter().map(|(request, _)| request.client).collect(),
                request_ids: owners
                    .iter()
                    .map(|(request, _)| request.id.to_string())
                    .collect(),
                now_held_by: now.map(|ticket| ticket.request.clone()),
                flight: code,
            }
        })
        .collect()
}

#[cfg(test)]
mod tests;
