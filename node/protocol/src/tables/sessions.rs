//! The sessions table: the open and closed client ids, the tables' replicated clock, and the registration floor.
//!
//! A client id contains a timestamp, and ids at or before the *floor* cannot register. A closed id can never register
//! again: it stays as a tombstone until the floor, which never decreases, has passed its timestamp. A session expires
//! after it was idle for the *horizon*. The leader proposes the expiry, because it knows the latest activity, and the
//! table checks the times again.

use super::refusal::Refusal;
use super::session_rows::SessionRows;
use serde::{Deserialize, Serialize};
use understudy_proto::ids::{ClientId, Revision};
use understudy_proto::limits;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    Open,
    /// A tombstone: the id is rejected.
    Closed,
}

/// A client's row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub state: SessionState,
    pub revision: Revision,
    /// The time of registration, on the tables' clock.
    pub registered_ms: u64,
    /// The time of the last activity that a node reported, on the tables' clock.
    pub active_ms: u64,
    /// The authenticated name that opened the session, if known. No other name may use the session. A restore or
    /// recovery from data without owners loses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Box<str>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sessions {
    pub(super) revision: Revision,
    /// The tables' clock, in milliseconds since 1970. Zero until a leader has stepped it.
    pub(super) clock_ms: u64,
    /// The registration floor: at least the highest value that (clock - horizon) ever had. Never decreases.
    pub(super) floor_ms: u64,
    pub(super) horizon_ms: u64,
    pub(super) rows: SessionRows,
    /// One range of lost revisions for each recovery of the managers in which stores were missing, oldest first. Only
    /// earlier versions add ranges: they left the sessions open in such a recovery.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unremembered: Vec<LostRevisions>,
}

/// A range of revisions that lost managers may have issued, and in which sessions may have closed. Both bounds are
/// exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LostRevisions {
    pub(super) after: Revision,
    pub(super) before: Revision,
    /// The wall-clock time of the recovery.
    pub(super) at_ms: u64,
}

impl Default for Sessions {
    fn default() -> Sessions {
        Sessions {
            revision: Revision::ZERO,
            clock_ms: 0,
            floor_ms: 0,
            horizon_ms: limits::SESSION_HORIZON_MS,
            rows: SessionRows::default(),
            unremembered: Vec::new(),
        }
    }
}

impl Sessions {
    /// Registers the id and returns its row. The flag is false if the session was already open.
    pub(super) fn register(
        &mut self,
        client: ClientId,
        owner: Option<&str>,
    ) -> Result<(Session, bool), Refusal> {
        match self.rows.get(&client) {
            Some(row) if row.state == SessionState::Open => return Ok((row.clone(), false)),
            Some(_) => return Err(self.refusal(false, "the session was closed")),
            None => {}
        }
        if !client.is_uuid_v7() {
            return Err(self.refusal(false, "it is no UUIDv7"));
        }
        if client.unix_ms() > self.clock_ms + limits::CLIENT_ID_FUTURE_MS {
            return Err(self.refusal(true, "it is dated in the future"));
        }
        if client.unix_ms() <= self.floor_ms {
            return Err(self.refusal(false, "it is dated before the registration floor"));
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

    fn refusal(&self, future: bool, why: &str) -> Refusal {
        Refusal::ClientIdRefused {
            table_time_ms: self.clock_ms,
            future,
            why: why.to_string(),
        }
    }

    /// Records activity for the open sessions among `clients`, and returns their number.
    pub(super) fn renew(&mut self, clients: &[ClientId]) -> u64 {
        let mut renewed = 0;
        for client in clients {
            if let Some(mut row) = self.rows.get(client).cloned()
                && row.state == SessionState::Open
            {
                row.active_ms = self.clock_ms;
                self.rows.insert(*client, row);
                renewed += 1;
            }
        }
        renewed
    }

    /// Turns the id into a tombstone, even if it was never registered.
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

    /// Whether the session is open and has been idle for longer than the horizon.
    fn is_idle(&self, row: &Session) -> bool {
        row.state == SessionState::Open
            && self.clock_ms.saturating_sub(row.active_ms) > self.horizon_ms
    }

    /// Closes the idle sessions among `clients`, and returns their rows.
    pub(super) fn expire(
        &mut self,
        clients: &[ClientId],
        revision: Revision,
    ) -> Vec<(ClientId, Session)> {
        let mut closed = Vec::new();
        for client in clients {
            let Some(row) = self.rows.get(client).cloned() else {
                continue;
            };
            if self.is_idle(&row) {
                let state = SessionState::Closed;
                let row = Session {
                    state,
                    revision,
                    ..row
                };
                self.rows.insert(*client, row.clone());
                closed.push((*client, row));
            }
        }
        closed
    }

    /// Handles a store that deleted the dedup entries of a closed session at revision `forgot_by`. If that revision was
    /// lost, the session is unknown. So all sessions are closed, no earlier id may register again, and the closed rows
    /// are returned. This also covers all earlier revisions.
    pub(super) fn close_all_if_lost(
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
        // It is possible that no leader has stepped the clock since the recovery.
        self.floor_ms = self.floor_ms.max(self.clock_ms).max(recovered_ms);
        self.clock_ms = self.floor_ms + 1;
        let mut closed = Vec::new();
        self.rows.change_all(|client, row| {
            if row.state == SessionState::Open {
                (row.state, row.revision) = (SessionState::Closed, revision);
                closed.push((client, row.clone()));
            }
        });
        closed
    }

    /// Extends all open sessions before the clock is stepped by `by_ms`, because clients could not renew them during
    /// that time.
    pub(super) fn extend_all(&mut self, by_ms: u64) {
        self.rows.change_all(|_, row| {
            if row.state == SessionState::Open {
                row.active_ms += by_ms;
            }
        });
    }

    /// Advances the clock and the floor, and drops the tombstones that the floor covers.
    pub(super) fn raise_clock(&mut self, to_ms: u64) {
        assert!(to_ms > self.clock_ms, "the table's clock never falls");
        self.clock_ms = to_ms;
        let floor = to_ms.saturating_sub(self.horizon_ms);
        self.floor_ms = self.floor_ms.max(floor);
        self.rows.drop_closed(self.floor_ms);
    }
}
