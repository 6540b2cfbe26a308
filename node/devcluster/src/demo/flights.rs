//! The demo's flights and their storage layout, including the passengers' notes. Flights are drawn from the seed,
//! between airports with an IATA code.
//!
//! A flight and its seats share a key tag, and so a shard. A reservation is therefore one transaction: if the seat is
//! absent, put it and increment the flight's counter of sold seats. That counter reveals a request that ran twice. A
//! page of notes counts its writes for the same reason.

use super::airports::Airport;
use super::ledger::Action;
use crate::local_cluster::bulk_load;
use anyhow::ensure;
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use understudy_client::{Namespace, Write};
use understudy_proto::RequestId;
use understudy_proto::shard_of_key::shard_index;

/// The component of a flight that counts its sold seats.
pub const SOLD: &str = "sold";
/// The components of a page of notes: the last text, and the number of writes.
const TEXT: &str = "text";
pub const EDITS: &str = "edits";
/// The number of note pages per flight. It is small, so that passengers write to the same pages.
pub const PAGES: u32 = 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Flight {
    /// The flight's code, such as US0001.
    pub code: String,
    pub from: String,
    pub to: String,
    pub seats: u32,
}

/// The value of a sold seat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    pub request: String,
    pub client: u32,
}

impl Flight {
    pub fn key(&self) -> Bytes {
        format!("{{{}}}", self.code).into()
    }

    /// Returns a seat's key. Seats are numbered from 1.
    pub fn seat_key(&self, seat: u32) -> Bytes {
        format!("{{{}}}seat/{seat:03}", self.code).into()
    }

    pub fn shard(&self, shards: u32) -> u32 {
        shard_index(&self.key(), shards)
    }

    /// Parses a seat's key into the flight's code and the seat number.
    pub fn parse_seat_key(key: &[u8]) -> Option<(&str, u32)> {
        let key = std::str::from_utf8(key).ok()?;
        let (code, seat) = key.strip_prefix('{')?.split_once("}seat/")?;
        Some((code, seat.parse().ok()?))
    }

    /// Returns a page's key. Pages are numbered from 1.
    pub fn page_key(&self, page: u32) -> Bytes {
        format!("{{{}}}note/{page:02}", self.code).into()
    }

    /// Parses a page's key into the flight's code and the page number.
    pub fn parse_page_key(key: &[u8]) -> Option<(&str, u32)> {
        let key = std::str::from_utf8(key).ok()?;
        let (code, page) = key.strip_prefix('{')?.split_once("}note/")?;
        Some((code, page.parse().ok()?))
    }

    /// Builds the request for an action. `namespace` is that of the seats or of the notes.
    pub fn write(
        &self,
        namespace: &Namespace,
        action: Action,
        id: RequestId,
        client: u32,
    ) -> Write {
        let ticket = Ticket {
            request: id.to_string(),
            client,
        };
        let ticket = serde_json::to_vec(&ticket).unwrap_or_default(); // two plain fields: it cannot fail
        let write = namespace.transaction();
        let write = match action {
            // The condition fails if the seat is taken.
            Action::Seat(seat) => {
                let key = self.seat_key(seat);
                let write = write.if_absent(key.clone()).put(key, ticket);
                write.add(self.key(), SOLD, 1)
            }
            // The last write wins.
            Action::Note(page) => {
                let key = self.page_key(page);
                let write = write.set_component(key.clone(), TEXT, ticket);
                write.add(key, EDITS, 1)
            }
        };
        write.request_id(id).deadline(DEADLINE)
    }
}

/// Longer than any failover in the demo, so that a request survives one.
const DEADLINE: Duration = Duration::from_secs(15);

/// Draws flights between two different airports each.
pub fn draw(
    seed: u64,
    airports: &[Airport],
    flights: u32,
    seats: u32,
) -> anyhow::Result<Vec<Flight>> {
    let with_iata: Vec<&Airport> = airports
        .iter()
        .filter(|airport| !airport.iata.is_empty())
        .collect();
    ensure!(
        with_iata.len() >= 2,
        "there are no two airports with an IATA code"
    );
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let flight = |number: u32| {
        let from = rng.random_range(0..with_iata.len());
        let offset = rng.random_range(1..with_iata.len());
        let to = (from + offset) % with_iata.len();
        Flight {
            code: format!("US{number:04}"),
            from: with_iata[from].iata.clone(),
            to: with_iata[to].iata.clone(),
            seats,
        }
    };
    Ok((1..=flights).map(flight).collect())
}

/// Stores the flights, which opens them for booking.
pub async fn import(namespace: &Namespace, flights: &[Flight]) -> anyhow::Result<u64> {
    let rows: Result<Vec<(Bytes, Bytes)>, serde_json::Error> = flights
        .iter()
        .map(|flight| Ok((flight.key(), serde_json::to_vec(flight)?.into())))
        .collect();
    bulk_load::load(namespace, rows?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_draws_the_same_flights_again() {
        let airports = super::super::airports::read(None).expect("the built-in table is valid");
        let once = draw(7, &airports, 50, 180).expect("there are airports");
        assert_eq!(
            once,
            draw(7, &airports, 50, 180).expect("there are airports")
        );
        assert!(once.iter().all(|flight| flight.from != flight.to));
        let seat = once[3].seat_key(12);
        assert_eq!(Flight::parse_seat_key(&seat), Some(("US0004", 12)));
        assert_eq!(Flight::parse_seat_key(&once[3].key()), None);
        let page = once[3].page_key(7);
        assert_eq!(Flight::parse_page_key(&page), Some(("US0004", 7)));
        assert_eq!(Flight::parse_page_key(&seat), None);
        assert_eq!(shard_index(&seat, 16), once[3].shard(16));
    }
}
