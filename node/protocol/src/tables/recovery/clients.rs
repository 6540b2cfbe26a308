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
use super::{CachedTables, Inventory};
use crate::tables::clock::ClockLead;
use crate::tables::sessions::{Session, SessionState};
use crate::tables::state::Tables;
use std::collections::BTreeMap;
use understudy_proto::ids::{ClientId, Revision};
use understudy_proto::limits::CLIENT_ID_FUTURE_MS;

impl Tables {
    /// Adds the sessions of a node's tables, including the tombstones.
    pub(super) fn adopt_sessions(&mut self, cached: &CachedTables) {
        let clock = self.sessions.clock_ms;
        let mut owners: BTreeMap<ClientId, Box<str>> = cached.owners.iter().cloned().collect();
        for (client, open) in &cached.sessions {
            if self.sessions.rows.contains_key(client) {
                continue;
            }
            let row = Session {
                state: match open {
                    true => SessionState::Open,
                    false => SessionState::Closed,
                },
                // The session must not pass for a new one (`crate::lost_outcomes`).
                revision: Revision::ZERO,
                registered_ms: clock,
                active_ms: clock,
                owner: owners.remove(client),
            };
            self.sessions.rows.insert(*client, row);
        }
    }

    /// Closes every session that may have been closed before, and returns true if these are all sessions.
    pub(super) fn recover_sessions(
        &mut self,
        inventories: &[Inventory],
        forced: bool,
        now_ms: u64,
    ) -> bool {
        let no_tables = CachedTables::default();
        let cached = newest_cached(inventories).map_or(&no_tables, |(_, tables)| tables);
        // Recoveries by earlier versions left sessions open and recorded the lost revisions. Only a directory from after
        // such a recovery has that record.
        let has_lost_revisions =
            !self.sessions.unremembered.is_empty() || cached.recovery > self.version().recovery;
        let close_all = forced
            || has_lost_revisions
            || inventories.iter().any(|it| it.forgot_by > cached.revision);
        let lead_ms = match self.clock_lead() {
            ClockLead::Known { ms, .. } => ms,
            ClockLead::Unknown | ClockLead::ResetRequested => 0,
        };
        let times = inventories.iter().map(|it| it.cluster_time_ms);
        let old_clock_ms = (times.fold(now_ms, u64::max) + lead_ms).max(self.sessions.clock_ms);
        let sessions = &mut self.sessions;
        sessions.unremembered.clear();
        let is_open: BTreeMap<ClientId, bool> = cached.sessions.iter().copied().collect();
        sessions.rows.change_all(|client, row| {
            // A session that the node lacks is either newer than its tables, or was closed and then dropped.
            let is_newer = row.revision > cached.revision;
            if close_all || !is_open.get(&client).copied().unwrap_or(is_newer) {
                row.state = SessionState::Closed;
            }
        });
        // The floor excludes every used id that has no row. The nodes' floors rise without a new revision.
        let without_row = is_open.keys().filter(|id| !sessions.rows.contains_key(id));
        let tables = inventories.iter().filter_map(|it| it.tables.as_ref());
        let tables = tables.filter(|it| it.recovery == cached.recovery);
        sessions.floor_ms = (without_row.map(|id| id.unix_ms()))
            .chain(tables.map(|it| it.registration_floor_ms))
            .chain(inventories.iter().map(|it| it.newest_client_ms))
            .chain(close_all.then_some(old_clock_ms + CLIENT_ID_FUTURE_MS))
            .fold(sessions.floor_ms, u64::max);
        // A client whose id is rejected generates its next id from this clock.
        let clock_ms = sessions.clock_ms.max(sessions.floor_ms + 1);
        sessions.extend_all(clock_ms - sessions.clock_ms);
        sessions.clock_ms = clock_ms;
        close_all
    }
}
