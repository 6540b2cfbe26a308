//! Notes each time that the cluster's clock is set by the wall clocks, as after a restart of the whole cluster.
//!
//! A backup compares the cluster's clock with its own, which checks the time since the clock was last set. If the clock is set
//! again before any backup has checked it, the record times in between may be wrong without a trace.

use understudy_protocol::tables::backups::BACKUP_BINDINGS;
use understudy_protocol::tables::{Command, Tables};

/// Returns the commands for a clock that was just set.
pub(super) fn on_clock_set(tables: &Tables) -> Vec<Command> {
    if tables.namespaces().next().is_none() {
        return Vec::new();
    }
    let name = format!("{BACKUP_BINDINGS}clock-set");
    let set_before = tables.binding(&name).and_then(|it| it.endpoints.first());
    let set_before_ms = set_before.and_then(|ms| ms.parse::<u64>().ok());
    let checked_ms = tables
        .last_backup_age_ms()
        .map(|age_ms| tables.clock_ms() - age_ms);
    let is_unchecked = set_before_ms.is_some() && checked_ms <= set_before_ms;
    let note = Command::Bind {
        name,
        endpoints: vec![tables.clock_ms().to_string()],
        lease_ms: None,
        revision: None,
    };
    let wrong = is_unchecked.then(|| tables.record_wrong_clock());
    wrong.into_iter().chain([note]).collect()
}
