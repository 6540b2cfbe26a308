//! Converts a replica's live contents to the mode of its assignment. "Changing the mode" in docs/internals/protocol.md has the
//! full argument.
//!
//! `in_sync` contents have a commit point, up to which the log is applied to the objects. `lazy` contents have none,
//! and apply the whole log. An undo keeps applied records as orphans and drops the others. So a conversion must not
//! change whether a diverged record is applied: contents become `in_sync` at any time, with the whole log committed,
//! but they become `lazy` only when they have no diverged records.

use super::replica::LocalReplica;
use crate::shard::effect::{Context, Effect};
use crate::store::{StoreChange, StoreError};
use understudy_proto::LogPosition;

impl LocalReplica {
    /// Converts `lazy` contents if the shard is `in_sync`, and loads the uncommitted records into memory. Must be
    /// called before the replica takes a role.
    pub fn prepare_in_sync(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.in_sync_set().is_some() && !self.is_in_sync() {
            let change = self.set_commit_point(Some(self.live.position));
            // An empty log continues with an epoch start, whose batch includes the metadata.
            if self.live.position > LogPosition::ZERO {
                self.persist(vec![change], out);
            }
        }
        self.live.load_uncommitted(self.shard, context.stored)
    }

    /// Whether the shard is `lazy`, but the live contents are still `in_sync`.
    pub fn must_become_lazy(&self) -> bool {
        self.is_in_sync() && self.in_sync_set().is_none()
    }

    /// Applies the uncommitted records and removes the commit point, in one batch. The live log must be a prefix of the
    /// primary's.
    pub fn become_lazy(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        assert!(
            !self.is_staging() && !self.live.lacks_uncommitted(),
            "{}: only complete contents become lazy",
            self.shard
        );
        let mut changes = Vec::new();
        self.apply_commit(context, self.live.position, &mut changes)?;
        self.clear_object_cache();
        changes.push(self.set_commit_point(None));
        self.persist(changes, out);
        Ok(())
    }

    fn set_commit_point(&mut self, applied: Option<LogPosition>) -> StoreChange {
        self.live.applied = applied;
        self.meta.live.applied = applied;
        self.put_meta()
    }
}
