//! Decides whether the client sessions survive a recovery.
//!
//! When a session closes, a shard deletes the client's dedup entries and records the revision of the tables
//! (`forgot_by`). From then on only the tables keep the client's requests from running again. So sessions stay open only
//! if the recovery is complete, and a node still has tables that are as new as every `forgot_by`. The directory's
//! revision does not count, because managers that were rolled back issue revisions twice.
//!
//! Otherwise all sessions are closed, and no client id from before the recovery may register. An id may be dated up to
//! `CLIENT_ID_FUTURE_MS` ahead of the old managers' clock, so the floor rises by that much. The tables' clock then waits for
//! the cluster time, which does not move (`control/clock.rs`).

use super::source::newest_cached;
use super::{CachedTables, Inventory, RECOVERY, recovery_number};
use crate::tables::bindings::Bindings;
use crate::tables::clock::ClockLead;
use crate::tables::sessions::{Session, Sessions};
use std::collections::BTreeMap;
use understudy_proto::ids::ClientId;
use understudy_proto::limits::CLIENT_ID_FUTURE_MS;

/// Closes every session that may have been closed before, and returns true if these are all sessions.
pub(super) fn recover_sessions(
    sessions: &mut Sessions,
    bindings: &Bindings,
    inventories: &[Inventory],
    forced: bool,
    now_ms: u64,
) -> bool {
    let no_tables = CachedTables::default();
    let cached = newest_cached(inventories).map_or(&no_tables, |(_, tables)| tables);
    // Recoveries by earlier versions left sessions open and recorded the lost revisions. Only a directory from after
    // such a recovery has that record.
    let has_lost_revisions =
        sessions.has_lost_revisions() || cached.recovery > recovery_number(bindings.get(RECOVERY));
    let close_all =
        forced || has_lost_revisions || inventories.iter().any(|it| it.forgot_by > cached.revision);
    let lead_ms = match ClockLead::of(bindings) {
        ClockLead::Known { ms, .. } => ms,
        ClockLead::Unknown | ClockLead::ResetRequested => 0,
    };
    let times = inventories.iter().map(|it| it.cluster_time_ms);
    let old_clock_ms = (times.fold(now_ms, u64::max) + lead_ms).max(sessions.clock_ms());
    let is_open: BTreeMap<ClientId, bool> = cached.sessions.iter().copied().collect();
    // The floor excludes every used id that has no row. The nodes' floors rise without a new revision.
    let rows = sessions.rows();
    let without_row = is_open.keys().filter(|id| !rows.contains_key(id));
    let tables = inventories.iter().filter_map(|it| it.tables.as_ref());
    let tables = tables.filter(|it| it.recovery == cached.recovery);
    let floor_ms = (without_row.map(|id| id.unix_ms()))
        .chain(tables.map(|it| it.registration_floor_ms))
        .chain(inventories.iter().map(|it| it.newest_client_ms))
        .chain(close_all.then_some(old_clock_ms + CLIENT_ID_FUTURE_MS))
        .fold(0, u64::max);
    let survives = |client, row: &Session| {
        // A session that the node lacks is either newer than its tables, or was closed and then dropped.
        let is_newer = row.revision > cached.revision;
        !close_all && is_open.get(&client).copied().unwrap_or(is_newer)
    };
    sessions.recover(survives, floor_ms);
    close_all
}
