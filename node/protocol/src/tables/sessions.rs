//! The sessions table: the open and closed client ids, the tables' replicated clock, and the registration floor.
//!
//! A client id contains a timestamp, and ids at or before the *floor* cannot register. A closed id can never register
//! again: it stays as a tombstone until the floor, which never decreases, has passed its timestamp. A session expires
//! after it was idle for the *horizon*. The leader proposes the expiry, because it knows the latest activity, and the
//! table checks the times again.

mod restore;

use super::changes::Changes;
use super::command::{CommandResponse, RENEWALS_MAX};
use super::refusal::{Refusal, check_count, not_allowed, too_many};
use super::responses::CommandResult;
use super::session_rows::SessionRows;
use super::watch::Changed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{ClientId, Revision};
use understudy_proto::limits;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    Open,
    /// A tombstone: the id is rejected.
    Closed,
}

impl SessionState {
    fn of(is_open: bool) -> SessionState {
        match is_open {
            true => SessionState::Open,
            false => SessionState::Closed,
        }
    }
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
    clock_ms: u64,
    /// The registration floor: at least the highest value that (clock - horizon) ever had. Never decreases.
    floor_ms: u64,
    horizon_ms: u64,
    rows: SessionRows,
    /// One range of lost revisions for each recovery of the managers in which stores were missing, oldest first. Only
    /// earlier versions add ranges: they left the sessions open in such a recovery.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unremembered: Vec<LostRevisions>,
}

/// A range of revisions that lost managers may have issued, and in which sessions may have closed. Both bounds are
/// exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LostRevisions {
    after: Revision,
    before: Revision,
    /// The wall-clock time of the recovery.
    at_ms: u64,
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
    /// For tests: idle sessions end after this time.
    pub(super) fn with_horizon(horizon_ms: u64) -> Sessions {
        Sessions {
            horizon_ms,
            ..Sessions::default()
        }
    }

    pub(super) fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    pub(super) fn floor_ms(&self) -> u64 {
        self.floor_ms
    }

    pub(super) fn rows(&self) -> &BTreeMap<ClientId, Session> {
        &self.rows
    }

    /// Returns the clients whose sessions have been idle for longer than the horizon.
    pub(super) fn idle(&self) -> impl Iterator<Item = ClientId> {
        let since_ms = self.clock_ms.saturating_sub(self.horizon_ms);
        self.rows.idle_since(since_ms)
    }

    /// Registers the id, unless its session is already open.
    pub(super) fn open(
        &mut self,
        client: ClientId,
        owner: Option<&str>,
        changes: &mut Changes,
    ) -> CommandResult {
        let row = match self.rows.get(&client) {
            Some(row) if row.state == SessionState::Open => row.clone(),
            Some(_) => return Err(self.refusal(false, "the session was closed")),
            None if changes.is_strict() && self.rows.len() >= limits::SESSIONS_MAX => {
                return Err(too_many("clients", limits::SESSIONS_MAX));
            }
            None => {
                self.check_new_id(client)?;
                let mut row = self.new_row(SessionState::Open);
                row.owner = owner.map(Into::into);
                self.publish(client, row, changes)
            }
        };
        Ok(CommandResponse::Session(row))
    }

    fn check_new_id(&self, client: ClientId) -> Result<(), Refusal> {
        if !client.is_uuid_v7() {
            return Err(self.refusal(false, "it is no UUIDv7"));
        }
        if client.unix_ms() > self.clock_ms + limits::CLIENT_ID_FUTURE_MS {
            return Err(self.refusal(true, "it is dated in the future"));
        }
        if client.unix_ms() <= self.floor_ms {
            return Err(self.refusal(false, "it is dated before the registration floor"));
        }
        Ok(())
    }

    fn new_row(&self, state: SessionState) -> Session {
        Session {
            state,
            revision: Revision::ZERO,
            registered_ms: self.clock_ms,
            active_ms: self.clock_ms,
            owner: None,
        }
    }

    /// Stores the row with the command's revision, and records the change.
    fn publish(&mut self, client: ClientId, mut row: Session, changes: &mut Changes) -> Session {
        row.revision = changes.revision;
        self.rows.insert(client, row.clone());
        changes.push(Changed::Session(client, row.clone()));
        row
    }

    fn refusal(&self, future: bool, why: &str) -> Refusal {
        Refusal::ClientIdRefused {
            table_time_ms: self.clock_ms,
            future,
            why: why.to_string(),
        }
    }

    /// Records activity for the open sessions among `clients`.
    pub(super) fn renew(&mut self, clients: &[ClientId]) -> Result<(), Refusal> {
        check_count("clients", clients.len(), RENEWALS_MAX)?;
        for client in clients {
            if let Some(mut row) = self.rows.get(client).cloned()
                && row.state == SessionState::Open
            {
                row.active_ms = self.clock_ms;
                self.rows.insert(*client, row);
            }
        }
        Ok(())
    }

    /// Turns the id into a tombstone, even if it was never registered.
    pub(super) fn close(&mut self, client: ClientId, changes: &mut Changes) -> CommandResult {
        let mut row = match self.rows.get(&client).cloned() {
            Some(row) if row.state == SessionState::Closed => {
                return Ok(CommandResponse::Session(row));
            }
            Some(row) => row,
            None => {
                self.check_new_id(client)?;
                self.new_row(SessionState::Closed)
            }
        };
        row.state = SessionState::Closed;
        Ok(CommandResponse::Session(self.publish(client, row, changes)))
    }

    /// Whether the session is open and has been idle for longer than the horizon.
    fn is_idle(&self, row: &Session) -> bool {
        row.state == SessionState::Open
            && self.clock_ms.saturating_sub(row.active_ms) > self.horizon_ms
    }

    /// Closes the idle sessions among `clients`.
    pub(super) fn expire(
        &mut self,
        clients: &[ClientId],
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        check_count("clients", clients.len(), RENEWALS_MAX)?;
        for client in clients {
            if let Some(mut row) = self.rows.get(client).filter(|it| self.is_idle(it)).cloned() {
                row.state = SessionState::Closed;
                self.publish(*client, row, changes);
            }
        }
        Ok(())
    }

    /// Handles a store that deleted the dedup entries of a closed session at revision `forgot_by`. If that revision was
    /// lost, the session is unknown. So all sessions are closed, and no earlier id may register again. This also
    /// covers all earlier revisions.
    pub(super) fn close_all_if_lost(&mut self, forgot_by: Revision, changes: &mut Changes) {
        let recovered_ms = self.unremembered.last().map_or(0, |last| last.at_ms);
        let mut gaps = self.unremembered.iter_mut();
        let Some(gap) = gaps.find(|gap| gap.after < forgot_by && forgot_by < gap.before) else {
            return;
        };
        gap.after = forgot_by;
        // It is possible that no leader has stepped the clock since the recovery.
        self.floor_ms = self.floor_ms.max(self.clock_ms).max(recovered_ms);
        self.clock_ms = self.floor_ms + 1;
        self.rows.change_all(|client, row| {
            if row.state == SessionState::Open {
                (row.state, row.revision) = (SessionState::Closed, changes.revision);
                changes.push(Changed::Session(client, row.clone()));
            }
        });
    }

    /// Extends all open sessions before the clock is stepped by `by_ms`, because clients could not renew them during
    /// that time.
    fn extend_all(&mut self, by_ms: u64) {
        self.rows.change_all(|_, row| {
            if row.state == SessionState::Open {
                row.active_ms += by_ms;
            }
        });
    }

    /// Advances the clock and the floor, and drops the tombstones that the floor covers.
    pub(super) fn raise_clock(
        &mut self,
        from_ms: u64,
        to_ms: u64,
        step: bool,
    ) -> Result<(), Refusal> {
        if from_ms != self.clock_ms {
            return Err(not_allowed("the table's clock was raised meanwhile"));
        }
        if to_ms <= from_ms {
            return Err(not_allowed("the table's clock never falls"));
        }
        if step {
            self.extend_all(to_ms - from_ms);
        }
        self.clock_ms = to_ms;
        let floor = to_ms.saturating_sub(self.horizon_ms);
        self.floor_ms = self.floor_ms.max(floor);
        self.rows.drop_closed(self.floor_ms);
        Ok(())
    }
}
