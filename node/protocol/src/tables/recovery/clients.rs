//! Decides which client sessions survive a recovery of lost managers. The *base* tables come from a manager's
//! directory. A store is *missing* if it did not respond, or was replaced, and may have unknown data.
//!
//! When a session closes, a shard deletes the client's dedup entries and records the revision of the tables
//! (`forgot_by`). From then on only the tables keep those requests from running again, and recovered tables count as
//! newer than all others. If a shard recorded a later revision than any surviving tables have, the closed session
//! cannot be identified. So all sessions are closed, and no earlier client id may register again.
//!
//! A missing store reports its `forgot_by` when it registers, which is before any of its replicas can be promoted. So
//! the tables keep the ranges of lost revisions, and close the sessions if a store reports a revision in such a range.
//! A node receives that change before the promotion. A process that keeps running through a later recovery never
//! registers, so that recovery checks the store itself. Nodes are not sent the ranges. So if the base tables predate a
//! recovery, all revisions before that recovery count as lost.
//!
//! Only revisions that a node has cached count as surviving. Later revisions of the base tables may come from
//! rolled-back managers, and a session may have been closed when such a revision was first issued (`branch`).

use super::{CachedTables, Inventories, Inventory};
use crate::tables::sessions::{LostRevisions, Session, SessionState};
use crate::tables::state::Tables;
use std::collections::BTreeMap;
use understudy_proto::ids::{ClientId, Revision};

/// The maximum number of recoveries whose range of lost revisions is kept. The oldest is dropped first.
const LOST_RANGES_MAX: usize = 64;

impl Tables {
    pub(super) fn adopt_sessions(&mut self, cached: &CachedTables) {
        let clock = self.sessions.clock_ms;
        let open: BTreeMap<ClientId, bool> = cached.sessions.iter().copied().collect();
        for (client, row) in &mut self.sessions.rows {
            // A session that the newer tables lack was closed and then dropped.
            if !open.get(client).copied().unwrap_or(false) {
                row.state = SessionState::Closed;
            }
        }
        let mut owners: BTreeMap<ClientId, Box<str>> = cached.owners.iter().cloned().collect();
        for (client, open) in open {
            self.sessions.rows.entry(client).or_insert(Session {
                state: match open {
                    true => SessionState::Open,
                    false => SessionState::Closed,
                },
                revision: cached.revision,
                registered_ms: clock,
                active_ms: clock,
                owner: owners.remove(&client),
            });
        }
        let floor = &mut self.sessions.floor_ms;
        *floor = cached.registration_floor_ms.max(*floor);
    }

    /// Marks all revisions before the last recovery as lost, if the base tables predate that recovery. `self` must be
    /// the newest surviving tables. That recovery gave its revision to all nodes and to the settings, so none has a
    /// lower one. The range also covers the ranges of the base tables.
    pub(super) fn mark_earlier_revisions_lost(
        &mut self,
        base: &Tables,
        inputs: &Inventories,
        now_ms: u64,
    ) {
        let is_stale = self.is_strict() && inputs.were_recovered_since(base);
        let Some((_, cached)) = inputs.newest.filter(|_| is_stale) else {
            return;
        };
        let nodes = cached.nodes.iter().map(|node| node.revision);
        let settings = cached.settings.iter().map(|settings| settings.revision);
        self.sessions.unremembered = vec![LostRevisions {
            after: Revision::ZERO,
            before: nodes.chain(settings).fold(cached.revision, Revision::min),
            at_ms: now_ms,
        }];
    }

    /// Closes all sessions if a store saw a session close in a lost revision. Returns the revision up to which no close
    /// is missing. `self` must be the newest surviving tables, still with their old revision.
    pub(super) fn close_doubtful_sessions(
        &mut self,
        stores: &[Inventory],
        now_ms: u64,
    ) -> Revision {
        for store in stores.iter().filter(|it| it.process.is_some()) {
            self.sessions
                .close_all_if_lost(store.forgot_by, self.revision);
        }
        let cached = stores.iter().filter_map(|it| it.tables.as_ref());
        let known_upto = cached.map(CachedTables::version).max().unwrap_or_default();
        let known_upto = known_upto.revision.min(self.revision);
        let forgot_by = stores
            .iter()
            .map(|it| it.forgot_by)
            .max()
            .unwrap_or_default();
        if forgot_by <= known_upto {
            return known_upto;
        }
        for row in self.sessions.rows.values_mut() {
            row.state = SessionState::Closed;
        }
        self.sessions.floor_ms = self.sessions.floor_ms.max(now_ms);
        forgot_by
    }

    /// Records the range of lost revisions when stores are missing. `self` must have its new revision. Skipped if
    /// managers of earlier versions may exist, because they would drop the range.
    pub(super) fn record_lost_range(&mut self, after: Revision, now_ms: u64) {
        if !self.is_strict() {
            return;
        }
        let gaps = &mut self.sessions.unremembered;
        if gaps.len() >= LOST_RANGES_MAX {
            gaps.remove(0);
        }
        gaps.push(LostRevisions {
            after,
            before: self.revision,
            at_ms: now_ms,
        });
    }

    /// Raises the registration floor above every client id that has written, because an id that the tables lack may
    /// have been closed. Also raises it to the nodes' floors, which rise without a revision and may have dropped ids.
    pub(super) fn raise_floor(&mut self, inventories: &[Inventory]) {
        let recovery = self.version().recovery;
        let cached = inventories.iter().filter_map(|it| it.tables.as_ref());
        let cached = cached.filter(|tables| tables.recovery == recovery);
        let floors = cached.map(|tables| tables.registration_floor_ms);
        let writers = inventories.iter().map(|it| it.newest_client_ms);
        let newest = writers.chain(floors).max();
        let sessions = &mut self.sessions;
        sessions.floor_ms = sessions.floor_ms.max(newest.unwrap_or_default());
        // A client whose id is rejected generates its next id from this clock.
        sessions.clock_ms = sessions.clock_ms.max(sessions.floor_ms + 1);
    }
}
