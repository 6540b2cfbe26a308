//! The demo's clients. Each one reserves seats or writes notes, one request at a time with its own request id, and
//! records the responses.
//!
//! A client uses the flights of one shard (or a few), so a fault delays only the clients of the affected shards, as
//! with independent clients. Some acknowledged requests are sent again, as by an impatient user. A request with an
//! unknown outcome is not retried during the load: `settle` retries it at the end, under the same id.

use super::args::Args;
use super::flights::{Flight, PAGES};
use super::ledger::{Action, Ledger, Request};
use super::{FLIGHTS, NOTES};
use crate::local_cluster::load_monitor::LoadMonitor;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use understudy_client::{Client, Namespace};

/// The number of clients that share one connection to each node.
const CLIENTS_PER_CONNECTION: u32 = 16;
/// One in this many requests is sent again after its response.
const RESEND_ONE_IN: u32 = 20;
/// One in this many clients writes notes. The others reserve seats.
const NOTE_WRITER_ONE_IN: u32 = 4;
/// The total time for retrying the requests with an unknown outcome at the end.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The running clients.
#[derive(Debug)]
pub struct Customers {
    stop: Arc<AtomicBool>,
    running: JoinSet<Vec<Request>>,
    namespaces: Vec<Namespace>,
}

/// The number of shards in each namespace. In the load monitor, the notes' shards are numbered after the seats' shards.
#[derive(Clone, Copy, Debug)]
pub struct Shards {
    pub seats: u32,
    pub notes: u32,
}

struct Customer {
    number: u32,
    namespace: Namespace,
    all: Arc<Vec<Flight>>,
    /// The indexes in `all` of the flights that this client uses.
    flights: Vec<usize>,
    shards: Shards,
    writes_notes: bool,
    rng: ChaCha8Rng,
    interval: Duration,
    monitor: Arc<LoadMonitor>,
    stop: Arc<AtomicBool>,
    requests: Vec<Request>,
}

impl Customers {
    pub async fn start(
        args: &Args,
        endpoints: &[String],
        flights: &Arc<Vec<Flight>>,
        shards: Shards,
        monitor: &Arc<LoadMonitor>,
    ) -> anyhow::Result<Customers> {
        let writers = args.clients / NOTE_WRITER_ONE_IN;
        let of_seats = groups(flights, shards.seats, args.clients - writers);
        let of_notes = groups(flights, shards.notes, writers);
        let stop = Arc::new(AtomicBool::new(false));
        let mut customers = Customers {
            stop: stop.clone(),
            running: JoinSet::new(),
            namespaces: Vec::new(),
        };
        let mut client = Client::connect(endpoints).await?;
        for number in 0..args.clients {
            if number % CLIENTS_PER_CONNECTION == 0 {
                client = Client::connect(endpoints).await?;
            }
            let writes_notes = number % NOTE_WRITER_ONE_IN == NOTE_WRITER_ONE_IN - 1;
            let (name, groups, rank) = match writes_notes {
                true => (NOTES, &of_notes, number / NOTE_WRITER_ONE_IN),
                false => (FLIGHTS, &of_seats, number - number / NOTE_WRITER_ONE_IN),
            };
            let namespace = client.new_session().namespace(name);
            customers.namespaces.push(namespace.clone());
            let seed = args.seed.unwrap_or_default();
            let customer = Customer {
                number,
                namespace,
                all: flights.clone(),
                flights: groups[rank as usize % groups.len()].clone(),
                shards,
                writes_notes,
                // Each client has its own random stream, derived from the one seed.
                rng: ChaCha8Rng::seed_from_u64(seed.wrapping_add(1 + u64::from(number))),
                interval: Duration::from_secs(1) * args.clients / args.rate,
                monitor: monitor.clone(),
                stop: stop.clone(),
                requests: Vec::new(),
            };
            customers.running.spawn(customer.run());
        }
        Ok(customers)
    }

    /// Stops the clients after their current requests. Returns their sessions, indexed by client number, and their
    /// responses.
    pub async fn stop(mut self) -> (Vec<Namespace>, Ledger) {
        self.stop.store(true, Ordering::Relaxed);
        let mut ledger = Ledger::default();
        while let Some(joined) = self.running.join_next().await {
            // A client that panicked is a bug of the demo; its panic is already on the terminal.
            let requests = joined.expect("a client of the demo does not panic");
            ledger.requests.extend(requests);
        }
        ledger.requests.sort_by_key(|request| request.id);
        (self.namespaces, ledger)
    }
}

/// Groups the flights by shard into at most `clients` groups, so that every shard has a client.
fn groups(flights: &[Flight], shards: u32, clients: u32) -> Vec<Vec<usize>> {
    let mut by_shard: Vec<Vec<usize>> = vec![Vec::new(); shards as usize];
    for (at, flight) in flights.iter().enumerate() {
        by_shard[flight.shard(shards) as usize].push(at);
    }
    by_shard.retain(|flights| !flights.is_empty());
    let count = by_shard.len().min(clients as usize).max(1);
    let mut groups: Vec<Vec<usize>> = vec![Vec::new(); count];
    for (at, flights) in by_shard.into_iter().enumerate() {
        groups[at % count].extend(flights);
    }
    groups
}

impl Customer {
    async fn run(mut self) -> Vec<Request> {
        // Start at a random offset, so that the clients do not all begin at once.
        let mut next = Instant::now() + self.interval.mul_f64(self.rng.random_range(0.0..1.0));
        while !self.stop.load(Ordering::Relaxed) {
            tokio::time::sleep_until(next).await;
            next = Instant::now().max(next) + self.interval;
            self.act().await;
        }
        self.requests
    }

    async fn act(&mut self) {
        let flight = self.flights[self.rng.random_range(0..self.flights.len())];
        let action = match self.writes_notes {
            true => Action::Note(self.rng.random_range(1..=PAGES)),
            false => Action::Seat(self.rng.random_range(1..=self.all[flight].seats)),
        };
        let resend = self.rng.random_range(0..RESEND_ONE_IN) == 0;
        let id = self.namespace.session().next_request_id();
        let mut request = Request::new(id, self.number, flight, action);
        let answered = self.send(&mut request).await;
        if answered && resend {
            self.send(&mut request).await;
        }
        self.requests.push(request);
    }

    /// Sends the request, and returns whether it was acknowledged.
    async fn send(&self, request: &mut Request) -> bool {
        let flight = &self.all[request.flight];
        let write = flight.write(&self.namespace, request.action, request.id, self.number);
        let response = write.await;
        request.record(self.monitor.now(), &response);
        match response {
            Ok(written) => {
                let shard = match self.writes_notes {
                    true => self.shards.seats + flight.shard(self.shards.notes),
                    false => flight.shard(self.shards.seats),
                };
                self.monitor.on_ack(shard, written.primary);
                true
            }
            Err(_) => {
                self.monitor.on_error();
                false
            }
        }
    }
}

/// Retries every request with an unknown outcome, under the same id.
pub async fn settle(
    namespaces: &[Namespace],
    ledger: &mut Ledger,
    flights: &[Flight],
    monitor: &LoadMonitor,
) {
    let end = Instant::now() + SETTLE_TIMEOUT;
    let unknown = ledger.requests.iter_mut().filter(|request| request.unknown);
    for request in unknown {
        let namespace = &namespaces[request.client as usize];
        let flight = &flights[request.flight];
        let write = flight.write(namespace, request.action, request.id, request.client);
        // The report counts the requests that remain unknown.
        let Ok(response) = timeout_at(end, write.send()).await else {
            return;
        };
        request.record(monitor.now(), &response);
    }
}
