//! Publishes the subscriber's position and freshness, and records the freshness in the cache.

use super::Keeper;
use crate::subscriber::status::FreshAt;
use std::time::{Duration, Instant};
use understudy_proto::LogPosition;

/// How often to record in the cache that the state is still current.
const FRESH_INTERVAL: Duration = Duration::from_secs(60);

impl Keeper {
    pub(super) fn on_progress(&mut self, through: LogPosition, fresh: Option<Instant>) {
        // The local state is not current while a newer one is partly received or held back (`is_coming`).
        let fresh = fresh.filter(|_| !self.machine.is_coming());
        // `passed` advances the machine's position, because nothing has changed up to `through`.
        self.machine.passed(through);
        if let (Some(relaying), Some(fresh)) = (&self.relaying, fresh) {
            relaying.fresh(fresh);
        }
        if let Some(fresh) = fresh.filter(|_| self.machine.shows_newest()) {
            let fresh = Some(FreshAt::new(fresh));
            self.status.send_modify(|status| status.fresh = fresh);
        }
        self.publish_status(false);
        // A relay records every position, so that it is not behind its subscribers after a restart.
        let is_due =
            |recorded: Instant| self.relaying.is_some() || recorded.elapsed() >= FRESH_INTERVAL;
        if self.fresh_recorded.is_none_or(is_due) {
            self.record_fresh();
        }
    }

    /// Publishes the machine's state to the handle, the next report and the relay.
    pub(super) fn publish_status(&self, is_forked: bool) {
        let machine = &self.machine;
        let has_state = machine.saved().scope.is_some();
        if let Some(relaying) = self.relaying.as_ref().filter(|_| has_state) {
            // `has` notifies the relay of the cache's contents.
            relaying.has(machine.saved(), is_forked);
        }
        let (newest, reason) = (machine.saved().newest.at, machine.rejected());
        let reason = reason.map(str::to_string);
        let (rejected, hindered) = match self.check_blocked {
            true => (None, reason),
            false => (reason, None),
        };
        let shown_at = machine.shown().map(|state| state.at);
        self.status.send_if_modified(|status| {
            if let (Some(values), Some(at)) = (&mut status.values, shown_at) {
                values.set_version(at);
            }
            let changed = status.newest != newest
                || (&status.rejected, &status.check_error) != (&rejected, &hindered);
            status.newest = newest;
            (status.rejected, status.check_error) = (rejected, hindered);
            changed
        });
    }

    /// Records the state's freshness in the cache, so that its age is known after a restart.
    pub(super) fn record_fresh(&mut self) {
        let fresh = self.status.borrow().fresh;
        if let (Some(fresh), true) = (fresh, self.machine.shows_newest()) {
            self.fresh_recorded = Some(Instant::now());
            let at = self.machine.saved().newest.at;
            // If this fails, the state only appears older than it is.
            let _ = self.store.record_fresh(fresh.unix_ms, at);
        }
    }
}
