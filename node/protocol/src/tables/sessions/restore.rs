//! Adds the sessions of a backup, and those that survive a recovery of the managers.

use super::{Session, SessionState, Sessions};
use crate::tables::changes::Changes;
use crate::tables::namespace_restore::SavedSession;
use crate::tables::recovery::CachedTables;
use crate::tables::refusal::{Refusal, check_count};
use std::collections::BTreeMap;
use understudy_proto::ids::ClientId;
use understudy_proto::limits::SESSIONS_MAX;

impl Sessions {
    /// Raises the floor to that of a restored cluster, and the clock above the floor.
    pub fn begin_restore(&mut self, floor_ms: u64) {
        self.floor_ms = self.floor_ms.max(floor_ms);
        self.clock_ms = self.clock_ms.max(self.floor_ms + 1);
    }

    /// Raises the floor to that of a namespace's backup, as far as the clock allows. The backup lists no closed session
    /// below its floor. That floor is higher than this cluster's only if the clocks differ, or if the other cluster's
    /// managers were recovered shortly before the backup.
    pub fn begin_namespace_restore(&mut self, floor_ms: u64) {
        let floor_ms = floor_ms.min(self.clock_ms.saturating_sub(1));
        self.floor_ms = self.floor_ms.max(floor_ms);
    }

    /// Restores one session. A session that is closed in the backup is closed here too.
    pub fn restore(&mut self, client: ClientId, open: bool, changes: &mut Changes) {
        let known = self.rows.get(&client);
        if !known.is_some_and(|row| open || row.state == SessionState::Closed) {
            self.publish(client, self.new_row(SessionState::of(open)), changes);
        }
    }

    /// Sets the owner of a restored session. A session that already has an owner keeps it.
    pub fn restore_owner(&mut self, client: ClientId, owner: &str, changes: &mut Changes) {
        let known = self.rows.get(&client);
        if let Some(mut row) = known.filter(|row| row.owner.is_none()).cloned() {
            row.owner = Some(owner.into());
            self.publish(client, row, changes);
        }
    }

    /// Restores the sessions that this cluster has never had.
    pub fn restore_new(
        &mut self,
        sessions: &[SavedSession],
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        check_count("clients", self.rows.len() + sessions.len(), SESSIONS_MAX)?;
        for session in sessions {
            if self.is_new_client(session.client) {
                self.restore(session.client, session.open, changes);
                if let Some(owner) = &session.owner {
                    self.restore_owner(session.client, owner, changes);
                }
            }
        }
        Ok(())
    }

    /// Whether the client has certainly never had a session here. An unknown id at or below the registration floor may
    /// belong to a session that has ended, and must stay refused.
    pub fn is_new_client(&self, client: ClientId) -> bool {
        !self.rows.contains_key(&client) && client.unix_ms() > self.floor_ms
    }

    /// Adds the sessions of a node's tables, including the tombstones.
    pub fn adopt(&mut self, cached: &CachedTables) {
        let mut owners: BTreeMap<ClientId, Box<str>> = cached.owners.iter().cloned().collect();
        for (client, open) in &cached.sessions {
            if !self.rows.contains_key(client) {
                // The revision stays zero, because the session must not pass for a new one (`crate::lost_outcomes`).
                let mut row = self.new_row(SessionState::of(*open));
                row.owner = owners.remove(client);
                self.rows.insert(*client, row);
            }
        }
    }

    pub fn has_lost_revisions(&self) -> bool {
        !self.unremembered.is_empty()
    }

    /// Ends a recovery: closes the sessions that do not survive, and raises the floor.
    pub fn recover(&mut self, survives: impl Fn(ClientId, &Session) -> bool, floor_ms: u64) {
        self.unremembered.clear();
        self.rows.change_all(|client, row| {
            if !survives(client, row) {
                row.state = SessionState::Closed;
            }
        });
        self.floor_ms = self.floor_ms.max(floor_ms);
        // A client whose id is rejected generates its next id from this clock.
        let clock_ms = self.clock_ms.max(self.floor_ms + 1);
        self.extend_all(clock_ms - self.clock_ms);
        self.clock_ms = clock_ms;
    }
}
