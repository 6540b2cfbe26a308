//! Which client ids may go on after a recovery.
//!
//! A shard forgets all requests of a client whose session has ended, and notes the revision of the tables that said so. From then on only
//! the tables keep these requests from running again, and recovered tables pass for newer than any. So if a shard forgot by later tables
//! than anybody remembers, nobody can tell whose session it was: all sessions end, and no id of the time before is registered again.
//! Only the stores that answer can tell of that.

use super::{Inventory, KnownTables};
use crate::tables::sessions::{Session, SessionState};
use crate::tables::state::Tables;
use std::collections::BTreeMap;
use understudy_proto::ids::ClientId;

impl Tables {
    pub(super) fn take_over_sessions(&mut self, known: &KnownTables) {
        let clock = self.sessions.clock_ms;
        let open: BTreeMap<ClientId, bool> = known.sessions.iter().copied().collect();
        for (client, row) in &mut self.sessions.rows {
            // What later tables do not have any more ended, and was forgotten since.
            if !open.get(client).copied().unwrap_or(false) {
                row.state = SessionState::Closed;
            }
        }
        let mut owners: BTreeMap<ClientId, Box<str>> = known.owners.iter().cloned().collect();
        for (client, open) in open {
            self.sessions.rows.entry(client).or_insert(Session {
                state: match open {
                    true => SessionState::Open,
                    false => SessionState::Closed,
                },
                revision: known.revision,
                registered_ms: clock,
                active_ms: clock,
                owner: owners.remove(&client),
            });
        }
        let floor = &mut self.sessions.floor_ms;
        *floor = known.registration_floor_ms.max(*floor);
    }

    /// These tables are the newest that anybody remembers, and still have their revision.
    pub(super) fn end_forgotten_sessions(&mut self, inventories: &[Inventory], now_ms: u64) {
        if inventories.iter().all(|it| it.forgot_by <= self.revision) {
            return;
        }
        for row in self.sessions.rows.values_mut() {
            row.state = SessionState::Closed;
        }
        self.sessions.floor_ms = self.sessions.floor_ms.max(now_ms);
    }

    /// A client that wrote and is not in the tables may have ended since: its id is never registered again.
    pub(super) fn raise_floor(&mut self, inventories: &[Inventory]) {
        let newest = inventories.iter().map(|found| found.newest_client_ms).max();
        let sessions = &mut self.sessions;
        sessions.floor_ms = sessions.floor_ms.max(newest.unwrap_or_default());
        // Clients whose id is refused make the next one by this clock.
        sessions.clock_ms = sessions.clock_ms.max(sessions.floor_ms + 1);
    }
}
