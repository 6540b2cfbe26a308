//! The demo's result, as one line per figure or as one JSON document.
//!
//! Every violation is listed individually, not only counted. A passenger's note is *cut off* if a failover made it an
//! orphan, and *brought back* if the new primary then applied it again.

use super::args::Args;
use super::audit::notes::{NotesAudit, OrphanedNote, WaitingNote};
use super::audit::{Audit, Missing, TwoOwners};
use super::ledger::Ledger;
use super::timeline::Series;
use crate::local_cluster::faults::{LeaderLoss, PrimaryLoss};
use serde::Serialize;
use std::fmt::Write;

/// The number of resubmitted notes that the text lists. The HTML page and the JSON list all of them.
const BROUGHT_BACK_SHOWN: usize = 3;

/// The faults that were injected.
#[derive(Clone, Debug, Serialize)]
pub struct Faults {
    pub primary: PrimaryLoss,
    /// The time from the restart of the killed primary until every replica was complete.
    pub repaired_ms: u64,
    pub leader: LeaderLoss,
}

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Every acknowledged request is accounted for, none ran twice, the accounts' total is unchanged, and no write failed
    /// when the managers' leader was killed.
    pub passed: bool,
    /// The command that repeats this run.
    pub repeat: String,
    pub seed: u64,
    pub airports: u64,
    pub flights: u32,
    pub seats_per_flight: u32,
    pub clients: u32,
    pub load_ms: u64,
    pub requests: u64,
    pub acknowledged: u64,
    /// The number of requests in the `in_sync` namespace. The other requests are notes.
    pub reservations: u64,
    /// The number of acknowledged requests that sold a seat.
    pub sold: u64,
    pub duplicates_answered: u64,
    /// The number of requests whose outcome the client never learned.
    pub outcome_unknown: u64,
    /// The number of requests that certainly did not run.
    pub not_run: u64,
    pub faults: Faults,
    pub acknowledged_but_missing: u64,
    pub seats_sold_twice: u64,
    pub seats_acknowledged_to_two_clients: u64,
    pub audit: Audit,
    pub timeline: Series,
}

impl Report {
    pub fn new(
        args: &Args,
        airports: u64,
        ledger: &Ledger,
        faults: Faults,
        audit: Audit,
        timeline: Series,
    ) -> Report {
        let acknowledged = ledger.acknowledged().count() as u64;
        let sold = ledger
            .acknowledged()
            .filter(|request| request.acknowledged_sale().is_some());
        Report {
            passed: audit.passed()
                && faults.primary.not_back.is_empty()
                && faults.leader.failed_writes == 0,
            repeat: args.repeat_command(),
            seed: args.seed.unwrap_or_default(),
            airports,
            flights: args.flights,
            seats_per_flight: args.seats,
            clients: args.clients,
            load_ms: timeline.load_ms,
            requests: ledger.requests.len() as u64,
            reservations: ledger.requests.len() as u64 - audit.notes.requests,
            acknowledged,
            sold: sold.count() as u64,
            duplicates_answered: ledger.duplicates(),
            outcome_unknown: ledger.unknown(),
            not_run: ledger.not_run(),
            acknowledged_but_missing: audit.missing.len() as u64,
            seats_sold_twice: audit.seats_sold_twice.len() as u64,
            seats_acknowledged_to_two_clients: audit.seats_of_two_clients.len() as u64,
            timeline,
            faults,
            audit,
        }
    }

    /// Formats the report as text: one line per figure, with its details below.
    pub fn text(&self) -> String {
        let mut lines = Lines::default();
        lines.figure("seed", self.seed);
        lines.figure("airports imported and read back", self.airports_line());
        lines.figure("requests", thousands(self.requests));
        lines.figure("acknowledged", thousands(self.acknowledged));
        lines.figure("duplicates answered", thousands(self.duplicates_answered));
        lines.figure("failover gap, primary killed", self.primary_line());
        lines.figure("failover gap, manager leader killed", self.leader_line());
        let notes = &self.audit.notes;
        lines.figure("reservations, in_sync", self.reservations_line());
        let transfers = &self.audit.transfers;
        lines.figure(
            "transfers between shards",
            thousands(transfers.acknowledged),
        );
        lines.figure("  total before the kills", amount(transfers.total_before));
        lines.figure("  total after the kills", amount(transfers.total_after));
        lines.list(&transfers.wrong_balances, Clone::clone);
        lines.figure("passengers' notes, lazy", self.notes_line());
        lines.figure("  cut off by the failover", cut_off_line(notes));
        lines.figure("  of these brought back", notes.brought_back.len());
        let listed = notes.brought_back.len().min(BROUGHT_BACK_SHOWN);
        lines.list(&notes.brought_back[..listed], brought_back_line);
        if listed < notes.brought_back.len() {
            lines.list(&[notes.brought_back.len() - listed], |more| {
                format!("and {more} more")
            });
        }
        lines.figure("  conflicts, for a person", notes.conflicts.len());
        lines.list(&notes.conflicts, conflict_line);
        if !notes.waiting.is_empty() {
            lines.figure("  still waiting", notes.waiting.len());
            lines.list(&notes.waiting, waiting_line);
        }
        lines.figure("acknowledged but missing", self.acknowledged_but_missing);
        lines.list(&self.audit.missing, missing_line);
        lines.figure("seats sold twice", self.seats_sold_twice);
        lines.list(&self.audit.seats_sold_twice, Clone::clone);
        lines.figure(
            "seats acknowledged to two clients",
            self.seats_acknowledged_to_two_clients,
        );
        lines.list(&self.audit.seats_of_two_clients, two_owners_line);
        lines.figure("ran twice", self.audit.ran_twice.len());
        lines.list(&self.audit.ran_twice, Clone::clone);
        if !self.audit.ran_though_told_not.is_empty() {
            let ran = &self.audit.ran_though_told_not;
            lines.figure("ran though the client was told not", ran.len());
            lines.list(ran, Clone::clone);
        }
        if self.outcome_unknown + self.not_run > 0 {
            lines.figure("never answered, outcome unknown", self.outcome_unknown);
            lines.figure("told that it did not run", self.not_run);
        }
        lines.figure("verdict", self.verdict());
        lines.figure("repeat with", &self.repeat);
        lines.0
    }

    pub fn airports_line(&self) -> String {
        let count = thousands(self.audit.airports_read_back);
        match self.audit.airports_wrong {
            0 => count,
            wrong => format!("{count}, {wrong} of them wrong"),
        }
    }

    pub fn reservations_line(&self) -> String {
        let acknowledged = self.acknowledged - self.audit.notes.acknowledged;
        let (all, acknowledged) = (thousands(self.reservations), thousands(acknowledged));
        format!("{all}, {acknowledged} acknowledged")
    }

    pub fn notes_line(&self) -> String {
        let notes = &self.audit.notes;
        let (all, acknowledged) = (thousands(notes.requests), thousands(notes.acknowledged));
        format!("{all}, {acknowledged} acknowledged")
    }

    pub fn primary_line(&self) -> String {
        let fault = &self.faults.primary;
        let shards = fault.shards.len();
        if fault.not_back.is_empty() {
            return format!(
                "{:.0} ms ({} killed; its {shards} shards, the first after {:.0} ms)",
                fault.gap_ms, fault.server, fault.first_gap_ms
            );
        }
        let late = fault.not_back.len();
        format!(
            "more than {:.0} ms ({} killed; {late} of {shards} shards never came back)",
            fault.gap_ms, fault.server
        )
    }

    pub fn leader_line(&self) -> String {
        let fault = &self.faults.leader;
        let leader = match fault.new_leader_ms {
            Some(elapsed) => format!("another leader after {elapsed:.0} ms"),
            None => "no other leader while it was watched".to_string(),
        };
        format!(
            "{:.0} ms without an acknowledgement ({} killed; {leader}; {} failed writes)",
            fault.gap_ms, fault.server, fault.failed_writes
        )
    }

    pub fn verdict(&self) -> &'static str {
        if self.passed {
            "every acknowledged request is accounted for, and none ran twice"
        } else {
            "FAILED"
        }
    }
}

pub fn missing_line(missing: &Missing) -> String {
    format!(
        "{} ({} {}, told \"{}\"): LOST",
        missing.request_id, missing.flight, missing.what, missing.told
    )
}

pub fn cut_off_line(notes: &NotesAudit) -> String {
    match notes.cut_off() {
        0 => "nothing this time".to_string(),
        some => thousands(some as u64),
    }
}

pub fn brought_back_line(note: &OrphanedNote) -> String {
    format!(
        "{} ({} page {}): was at {}, now at {}",
        note.request_id, note.flight, note.page, note.stood_at, note.stands_at
    )
}

pub fn conflict_line(conflict: &OrphanedNote) -> String {
    format!(
        "{} ({} page {}): {}",
        conflict.request_id,
        conflict.flight,
        conflict.page,
        conflict.conflict.as_deref().unwrap_or_default()
    )
}

pub fn waiting_line(waiting: &WaitingNote) -> String {
    format!(
        "{}: in the orphan log of {}",
        waiting.request_id, waiting.orphan_log_of
    )
}

pub fn two_owners_line(two: &TwoOwners) -> String {
    let clients: Vec<String> = two.clients.iter().map(u32::to_string).collect();
    let now = two.now_held_by.as_deref().unwrap_or("nobody");
    format!(
        "{} seat {}: clients {}, in that order; now held by {now}",
        two.flight,
        two.seat,
        clients.join(" and ")
    )
}

#[derive(Default)]
struct Lines(String);

impl Lines {
    fn figure(&mut self, name: &str, value: impl std::fmt::Display) {
        // Writing to a string does not fail.
        let _ = writeln!(self.0, "{name:<36} {value}");
    }

    fn list<T>(&mut self, entries: &[T], line: impl Fn(&T) -> String) {
        for entry in entries {
            let _ = writeln!(self.0, "    {}", line(entry));
        }
    }
}

/// Formats an amount of money with thousands separators.
pub fn amount(amount: i64) -> String {
    let sign = if amount < 0 { "-" } else { "" };
    format!("{sign}{}", thousands(amount.unsigned_abs()))
}

/// Formats a number with thousands separators, as in 12,345.
pub fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut grouped = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_by_thousands() {
        assert_eq!(thousands(0), "0");
        assert_eq!(thousands(999), "999");
        assert_eq!(thousands(1_000), "1,000");
        assert_eq!(thousands(28_298_123), "28,298,123");
    }
}
