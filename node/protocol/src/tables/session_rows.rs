//! The rows of the sessions table, with an index by age. The periodic work visits only the rows that are due.

use super::sessions::{Session, SessionState};
use serde::{Deserialize, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use understudy_proto::ids::ClientId;

/// Only the rows are stored. The indexes follow from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<ClientId, Session>")]
pub(super) struct SessionRows {
    rows: BTreeMap<ClientId, Session>,
    /// The open sessions by the time of their last activity.
    open: BTreeSet<(u64, ClientId)>,
    /// An id begins with its timestamp, so the oldest comes first.
    closed: BTreeSet<ClientId>,
}

impl SessionRows {
    pub(super) fn insert(&mut self, client: ClientId, row: Session) {
        let (state, active_ms) = (row.state, row.active_ms);
        if let Some(old) = self.rows.insert(client, row) {
            self.open.remove(&(old.active_ms, client));
            self.closed.remove(&client);
        }
        match state {
            SessionState::Open => self.open.insert((active_ms, client)),
            SessionState::Closed => self.closed.insert(client),
        };
    }

    pub(super) fn change_all(&mut self, mut change: impl FnMut(ClientId, &mut Session)) {
        let mut rows = std::mem::take(self).rows;
        rows.iter_mut().for_each(|(id, row)| change(*id, row));
        *self = rows.into();
    }

    /// Returns the open sessions whose last activity was before this time, longest idle first.
    pub(super) fn idle_since(&self, ms: u64) -> impl Iterator<Item = ClientId> {
        self.open.range(..(ms, ClientId(0))).map(|(_, id)| *id)
    }

    /// Drops the closed sessions whose ids are dated at or before this time.
    pub(super) fn drop_closed(&mut self, upto_ms: u64) {
        while let Some(id) = self.closed.first().filter(|id| id.unix_ms() <= upto_ms) {
            self.rows.remove(id);
            self.closed.pop_first();
        }
    }
}

impl Deref for SessionRows {
    type Target = BTreeMap<ClientId, Session>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl From<BTreeMap<ClientId, Session>> for SessionRows {
    fn from(rows: BTreeMap<ClientId, Session>) -> SessionRows {
        let with = |state| rows.iter().filter(move |(_, row)| row.state == state);
        SessionRows {
            open: with(SessionState::Open)
                .map(|(id, row)| (row.active_ms, *id))
                .collect(),
            closed: with(SessionState::Closed).map(|(id, _)| *id).collect(),
            rows,
        }
    }
}

impl Serialize for SessionRows {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.rows.serialize(serializer)
    }
}
