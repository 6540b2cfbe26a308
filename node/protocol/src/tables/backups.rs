//! The state of the cluster's backups: their holds on the logs, the time of the last one, and whether the clock was wrong.
//!
//! All are bindings, which managers of every release keep, nodes follow, and backups omit. A hold ends with its binding's lease.

use super::bindings::Binding;
use super::clock::ClockLead;
use super::command::Command;
use super::state::Tables;
use crate::policy::LogHold;
use understudy_proto::ids::{NamespaceId, Revision};

pub const BACKUP_BINDINGS: &str = "understudy/backups/";
pub const HOLD_BINDINGS: &str = "understudy/backups/holds/";
const LAST_BACKUP: &str = "understudy/backups/last";
const WRONG_CLOCK: &str = "understudy/backups/wrong-clock";

/// Record times that differ from other clocks by more than this are not used for a point-in-time restore.
pub const CLOCK_ERROR_MS_MAX: u64 = 1_000;

impl LogHold {
    /// Returns the hold's name and the hold, if the binding is one.
    pub fn of_binding<'a>(name: &'a str, binding: &Binding) -> Option<(&'a str, LogHold)> {
        let name = name.strip_prefix(HOLD_BINDINGS)?;
        let number = |index: usize| binding.endpoints.get(index)?.parse::<u64>().ok();
        let hold = LogHold {
            namespace: number(0).filter(|id| *id > 0).map(NamespaceId),
            since_ms: number(1)?,
            bytes_max: number(2).filter(|bytes| *bytes > 0),
        };
        Some((name, hold))
    }

    /// Returns the command that creates or replaces the hold with this name.
    pub fn command(&self, name: &str, duration_ms: u64) -> Command {
        let namespace = self.namespace.map_or(0, |id| id.0);
        let numbers = [namespace, self.since_ms, self.bytes_max.unwrap_or(0)];
        bind(
            format!("{HOLD_BINDINGS}{name}"),
            &numbers,
            Some(duration_ms),
        )
    }
}

pub fn check_hold_name(name: &str) -> Result<(), &'static str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    match (1..=64).contains(&name.len()) && name.chars().all(is_plain) {
        true => Ok(()),
        false => Err("a hold's name has 1 to 64 letters, digits, dots, dashes and underscores"),
    }
}

pub fn drop_hold(name: &str) -> Command {
    Command::Unbind {
        name: format!("{HOLD_BINDINGS}{name}"),
        revision: None,
    }
}

fn bind(name: String, numbers: &[u64], lease_ms: Option<u64>) -> Command {
    Command::Bind {
        name,
        endpoints: numbers.iter().map(u64::to_string).collect(),
        lease_ms,
        revision: None,
    }
}

impl Tables {
    /// Returns the holds in the order of their names, each with its remaining time.
    pub fn log_holds(&self) -> impl Iterator<Item = (&str, LogHold, u64)> {
        let bindings = self.bindings(HOLD_BINDINGS.trim_end_matches('/'));
        bindings.filter_map(move |(name, binding)| {
            let remaining_ms = binding.expires_ms?.saturating_sub(self.clock_ms());
            let (name, hold) = LogHold::of_binding(name, binding)?;
            Some((name, hold, remaining_ms))
        })
    }

    /// Returns a time that the cluster's clock has reached, or 0 if none is known.
    pub fn reached_ms(&self) -> u64 {
        match self.clock_lead() {
            ClockLead::Known { ms, .. } => self.clock_ms().saturating_sub(ms),
            ClockLead::Unknown | ClockLead::ResetRequested => 0,
        }
    }

    /// Returns the time since the last complete backup began.
    pub fn last_backup_age_ms(&self) -> Option<u64> {
        let began_ms = self.binding(LAST_BACKUP)?.endpoints.first()?.parse().ok()?;
        Some(self.clock_ms().saturating_sub(began_ms))
    }

    /// Returns the command that records a complete backup, unless a backup that began later is recorded.
    pub fn record_backup(&self, took_ms: u64) -> Command {
        let age_ms = took_ms.min(self.last_backup_age_ms().unwrap_or(u64::MAX));
        let began_ms = self.clock_ms().saturating_sub(age_ms);
        bind(LAST_BACKUP.to_string(), &[began_ms], None)
    }

    /// Returns the revision of the last `record_wrong_clock`, or zero.
    pub fn wrong_clock_revision(&self) -> Revision {
        let binding = self.binding(WRONG_CLOCK);
        binding.map_or(Revision::ZERO, |it| it.revision)
    }

    /// Returns the command that tells later backups that earlier record times may be wrong. A binding gets a new revision only
    /// with a new value.
    pub fn record_wrong_clock(&self) -> Command {
        bind(WRONG_CLOCK.to_string(), &[self.revision.0], None)
    }
}
