//! The clients' record of their requests: one entry per request id, with all responses.
//!
//! The customers fill the ledger, and the audit checks it. An entry changes only through further responses to the same
//! request id, never through what is read from the cluster later.

use std::time::Duration;
use understudy_client::{Error, Outcome, Written};
use understudy_proto::RequestId;
use understudy_proto::failure::Applied;

/// A client's action on a flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reserve that seat.
    Seat(u32),
    /// Write that page of the passengers' notes.
    Note(u32),
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestOutcome {
    /// The seat was sold, or the note was written.
    Done,
    /// The seat was taken.
    Refused,
    /// An outcome that a reservation or a note should never have.
    Unexpected,
}

impl RequestOutcome {
    pub fn from_written(written: &Written) -> RequestOutcome {
        match written.outcome {
            Outcome::Applied(_) => RequestOutcome::Done,
            Outcome::ConditionFailed { .. } => RequestOutcome::Refused,
            Outcome::Failed { .. } => RequestOutcome::Unexpected,
        }
    }

    pub fn label(self, action: Action) -> &'static str {
        match (self, action) {
            (RequestOutcome::Done, Action::Seat(_)) => "sold",
            (RequestOutcome::Done, Action::Note(_)) => "written",
            (RequestOutcome::Refused, _) => "seat taken",
            (RequestOutcome::Unexpected, _) => "failed",
        }
    }
}

/// One acknowledgement.
#[derive(Clone, Debug)]
pub struct Response {
    /// The time since the start of the load.
    pub at: Duration,
    pub outcome: RequestOutcome,
    pub duplicate: bool,
}

/// One request id and its history.
#[derive(Clone, Debug)]
pub struct Request {
    pub id: RequestId,
    pub client: u32,
    /// The index of the flight.
    pub flight: usize,
    pub action: Action,
    pub answers: Vec<Response>,
    /// The last call ended without a response, and the request may have run.
    pub unknown: bool,
    /// A call failed with an error saying that the request did not run, and no call was acknowledged.
    pub not_run: bool,
    /// The last error.
    pub error: Option<String>,
}

impl Request {
    pub fn new(id: RequestId, client: u32, flight: usize, action: Action) -> Request {
        Request {
            id,
            client,
            flight,
            action,
            answers: Vec::with_capacity(1),
            unknown: false,
            not_run: false,
            error: None,
        }
    }

    pub fn record(&mut self, at: Duration, response: &Result<Written, Error>) {
        match response {
            Ok(written) => {
                self.unknown = false;
                self.not_run = false;
                self.answers.push(Response {
                    at,
                    outcome: RequestOutcome::from_written(written),
                    duplicate: written.duplicate,
                });
            }
            Err(error) => {
                self.unknown = error.applied() == Applied::Unknown;
                self.not_run = !self.unknown && self.answers.is_empty();
                self.error = Some(error.to_string());
            }
        }
    }

    pub fn acknowledged(&self) -> bool {
        !self.answers.is_empty()
    }

    /// If this is a successful reservation, returns the seat and the first acknowledgement of the sale.
    pub fn acknowledged_sale(&self) -> Option<(u32, &Response)> {
        let Action::Seat(seat) = self.action else {
            return None;
        };
        let sale = self
            .answers
            .iter()
            .find(|response| response.outcome == RequestOutcome::Done);
        sale.map(|response| (seat, response))
    }

    pub fn is_note(&self) -> bool {
        matches!(self.action, Action::Note(_))
    }
}

/// All requests of all clients.
#[derive(Debug, Default)]
pub struct Ledger {
    pub requests: Vec<Request>,
}

impl Ledger {
    pub fn acknowledged(&self) -> impl Iterator<Item = &Request> {
        self.requests
            .iter()
            .filter(|request| request.acknowledged())
    }

    pub fn duplicates(&self) -> u64 {
        let responses = self.requests.iter().flat_map(|request| &request.answers);
        responses.filter(|response| response.duplicate).count() as u64
    }

    pub fn unknown(&self) -> u64 {
        self.requests
            .iter()
            .filter(|request| request.unknown)
            .count() as u64
    }

    pub fn not_run(&self) -> u64 {
        self.requests
            .iter()
            .filter(|request| request.not_run)
            .count() as u64
    }
}
