//! Which client ids may go on after a recovery.
//!
//! A shard forgets all requests of a client whose session has ended, and notes the revision of the tables that said so. From then on only
//! the tables keep these requests from running again, and recovered tables pass for newer than any. So if a shard forgot by later tables
//! than anybody remembers, nobody can tell whose session it was: all sessions end, and no id of the time before is registered again.
//!
//! A store that is missing tells of that when it registers, which is before any of its copies can be promoted. So the tables keep which
//! revisions nobody remembered, and the sessions end then. A node has that change before it has the row of the promotion.
//! A process that a later recovery takes in as it runs never registers, so that recovery looks at what its store forgot.
//! Nodes are not told which revisions these are. So with a folder from before a recovery all revisions before that one count as such.
//!
//! Only what a node followed counts as remembered. The folder's later revisions may be those of managers that were set back, and a session
//! may have ended when one of them was given first (`branch`).

use super::{Inventories, Inventory, KnownTables};
use crate::tables::sessions::{Session, SessionState, Unremembered};
use crate::tables::state::Tables;
use std::collections::BTreeMap;
use understudy_proto::ids::{ClientId, Revision};

/// Recoveries of which the tables keep what nobody remembered; the oldest are forgotten.
const UNREMEMBERED_MAX: usize = 64;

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

    /// These tables are the newest that anybody remembers. The last recovery gave its revision to all nodes and to the settings, so none of
    /// them has a lower one. That covers what the folder has noted, too.
    pub(super) fn doubt_time_before_last_recovery(
        &mut self,
        folder: &Tables,
        found: &Inventories,
        now_ms: u64,
    ) {
        let is_doubted = self.is_strict() && found.were_recovered_since(folder);
        let Some((_, known)) = found.newest.filter(|_| is_doubted) else {
            return;
        };
        let nodes = known.nodes.iter().map(|node| node.revision);
        let settings = known.settings.iter().map(|settings| settings.revision);
        self.sessions.unremembered = vec![Unremembered {
            after: Revision::ZERO,
            before: nodes.chain(settings).fold(known.revision, Revision::min),
            at_ms: now_ms,
        }];
    }

    /// These tables are the newest that anybody remembers, and still have their revision. Gives the revision up to which they have every
    /// end of a session.
    pub(super) fn end_forgotten_sessions(&mut self, found: &[Inventory], now_ms: u64) -> Revision {
        for store in found.iter().filter(|it| it.process.is_some()) {
            self.sessions
                .end_if_unremembered(store.forgot_by, self.revision);
        }
        let followed = found.iter().filter_map(|it| it.tables.as_ref());
        let agreed = followed.map(KnownTables::version).max().unwrap_or_default();
        let agreed = agreed.revision.min(self.revision);
        let forgot_by = found
            .iter()
            .map(|it| it.forgot_by)
            .max()
            .unwrap_or_default();
        if forgot_by <= agreed {
            return agreed;
        }
        for row in self.sessions.rows.values_mut() {
            row.state = SessionState::Closed;
        }
        self.sessions.floor_ms = self.sessions.floor_ms.max(now_ms);
        forgot_by
    }

    /// Stores are missing, and these tables have their new revision. Managers of earlier versions would not keep it.
    pub(super) fn note_unremembered(&mut self, after: Revision, now_ms: u64) {
        if !self.is_strict() {
            return;
        }
        let gaps = &mut self.sessions.unremembered;
        if gaps.len() >= UNREMEMBERED_MAX {
            gaps.remove(0);
        }
        gaps.push(Unremembered {
            after,
            before: self.revision,
            at_ms: now_ms,
        });
    }

    /// A client that wrote and is not in the tables may have ended since: its id is never registered again. Nor is one that a node may
    /// have forgotten by its floor, which rises without a revision.
    pub(super) fn raise_floor(&mut self, inventories: &[Inventory]) {
        let recovery = self.version().recovery;
        let followed = inventories.iter().filter_map(|found| found.tables.as_ref());
        let followed = followed.filter(|known| known.recovery == recovery);
        let floors = followed.map(|known| known.registration_floor_ms);
        let wrote = inventories.iter().map(|found| found.newest_client_ms);
        let newest = wrote.chain(floors).max();
        let sessions = &mut self.sessions;
        sessions.floor_ms = sessions.floor_ms.max(newest.unwrap_or_default());
        // Clients whose id is refused make the next one by this clock.
        sessions.clock_ms = sessions.clock_ms.max(sessions.floor_ms + 1);
    }
}
