//! The Sessions table: which client ids are registered or ended, under the table's own clock and registration floor.
//!
//! An id that ended can never be registered again: it stays as a tombstone until the floor, which never falls, has
//! passed the time written in the id. One that was silent for the horizon is ended by the leader, which knows who was active
//! since; the table looks at the times once more.

use super::refusal::Refusal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{ClientId, Revision};
use understudy_proto::limits;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    Open,
    /// A tombstone: the id is refused.
    Closed,
}

/// A client's row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub state: SessionState,
    pub revision: Revision,
    /// On the table's clock.
    pub registered_ms: u64,
    /// On the table's clock; raised by the activity that nodes report.
    pub active_ms: u64,
    /// Who opened it, where it was known: it is nobody else's. Lost when tables are restored or recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Box<str>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sessions {
    pub(super) revision: Revision,
    /// The table's clock, milliseconds since 1970; zero until a leader stepped it.
    pub(super) clock_ms: u64,
    /// The highest (clock - horizon) ever. Never falls.
    pub(super) floor_ms: u64,
    pub(super) horizon_ms: u64,
    pub(super) rows: BTreeMap<ClientId, Session>,
    /// One for each recovery of the managers at which stores were missing, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unremembered: Vec<Unremembered>,
}

/// Revisions that lost managers may have given, and at which sessions may have ended. Neither of the two bounds is one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unremembered {
    pub(super) after: Revision,
    pub(super) before: Revision,
    /// The time of day of the recovery.
    pub(super) at_ms: u64,
}

impl Default for Sessions {
    fn default() -> Sessions {
        Sessions {
            revision: Revision::ZERO,
            clock_ms: 0,
            floor_ms: 0,
            horizon_ms: limits::SESSION_HORIZON_MS,
            rows: BTreeMap::new(),
            unremembered: Vec::new(),
        }
    }
}

impl Sessions {
    /// The row after registering; false when it was there already.
    pub(super) fn register(
        &mut self,
        client: ClientId,
        owner: Option<&str>,
    ) -> Result<(Session, bool), Refusal> {
        match self.rows.get(&client) {
            Some(row) if row.state == SessionState::Open => return Ok((row.clone(), false)),
            Some(_) => return Err(self.refused(false, "the session was closed")),
            None => {}
        }
        if !client.is_uuid_v7() {
            return Err(self.refused(false, "it is no UUIDv7"));
        }
        if client.unix_ms() > self.clock_ms + limits::CLIENT_ID_FUTURE_MS {
            return Err(self.refused(true, "it is dated in the future"));
        }
        if client.unix_ms() <= self.floor_ms {
            return Err(self.refused(false, "it is dated before the registration floor"));
        }
        let row = Session {
            state: SessionState::Open,
            revision: Revision::ZERO,
            registered_ms: self.clock_ms,
            active_ms: self.clock_ms,
            owner: owner.map(Into::into),
        };
        self.rows.insert(client, row.clone());
        Ok((row, true))
    }

    fn refused(&self, future: bool, why: &str) -> Refusal {
        Refusal::ClientIdRefused {
            table_time_ms: self.clock_ms,
            future,
            why: why.to_string(),
        }
    }

    /// Batched activity; ids that are not open are passed over.
    pub(super) fn renew(&mut self, clients: &[ClientId]) -> u64 {
        let mut renewed = 0;
        for client in clients {
            if let Some(row) = self.rows.get_mut(client)
                && row.state == SessionState::Open
            {
                row.active_ms = self.clock_ms;
                renewed += 1;
            }
        }
        renewed
    }

    /// Makes the id a tombstone, also one that no node met yet.
    pub(super) fn close(&mut self, client: ClientId) -> Result<(Session, bool), Refusal> {
        let (row, _) = match self.rows.get(&client) {
            Some(row) if row.state == SessionState::Closed => return Ok((row.clone(), false)),
            Some(row) => (row.clone(), false),
            None => self.register(client, None)?,
        };
        let closed = Session {
            state: SessionState::Closed,
            ..row
        };
        self.rows.insert(client, closed.clone());
        Ok((closed, true))
    }

    /// Whether nothing was heard of the client for the horizon.
    pub(super) fn is_silent(&self, row: &Session) -> bool {
        row.state == SessionState::Open
            && self.clock_ms.saturating_sub(row.active_ms) > self.horizon_ms
    }

    /// Ends the sessions of these clients that are silent; gives their rows.
    pub(super) fn expire(
        &mut self,
        clients: &[ClientId],
        revision: Revision,
    ) -> Vec<(ClientId, Session)> {
        let mut ended = Vec::new();
        for client in clients {
            let Some(row) = self.rows.get(client).cloned() else {
                continue;
            };
            if self.is_silent(&row) {
                let state = SessionState::Closed;
                let row = Session {
                    state,
                    revision,
                    ..row
                };
                self.rows.insert(*client, row.clone());
                ended.push((*client, row));
            }
        }
        ended
    }

    /// A store has forgotten sessions by tables of that revision. If nobody remembers these, it may have been any session: all end, and no
    /// id of the time before is registered again. Gives their rows. That covers what was forgotten by earlier tables, too.
    pub(super) fn end_if_unremembered(
        &mut self,
        forgot_by: Revision,
        revision: Revision,
    ) -> Vec<(ClientId, Session)> {
        let recovered_ms = self.unremembered.last().map_or(0, |last| last.at_ms);
        let mut gaps = self.unremembered.iter_mut();
        let Some(gap) = gaps.find(|gap| gap.after < forgot_by && forgot_by < gap.before) else {
            return Vec::new();
        };
        gap.after = forgot_by;
        // No leader may have stepped the clock since the recovery.
        self.floor_ms = self.floor_ms.max(self.clock_ms).max(recovered_ms);
        self.clock_ms = self.floor_ms + 1;
        let mut ended = Vec::new();
        for (client, row) in &mut self.rows {
            if row.state == SessionState::Open {
                (row.state, row.revision) = (SessionState::Closed, revision);
                ended.push((*client, row.clone()));
            }
        }
        ended
    }

    /// The clock is about to be stepped by so much: nobody could renew meanwhile, so every session has its whole time again.
    pub(super) fn forgive(&mut self, by_ms: u64) {
        let open = self
            .rows
            .values_mut()
            .filter(|row| row.state == SessionState::Open);
        open.for_each(|row| row.active_ms += by_ms);
    }

    /// Raises the clock and with it the floor, and forgets tombstones that the floor covers.
    pub(super) fn raise_clock(&mut self, to_ms: u64) {
        assert!(to_ms > self.clock_ms, "the table's clock never falls");
        self.clock_ms = to_ms;
        let floor = to_ms.saturating_sub(self.horizon_ms);
        self.floor_ms = self.floor_ms.max(floor);
        let floor = self.floor_ms;
        self.rows
            .retain(|id, row| row.state == SessionState::Open || id.unix_ms() > floor);
    }
}
