//! Moves every counter of the tables past the values that the lost managers may have issued.
//!
//! Those values are unknown, so all counters continue from the time of the recovery, as after a restore. Each counter
//! grows more slowly than its unit of time. So the new values are also above those of an earlier recovery of which no
//! record survives. A counter that is already ahead of the time advances by a margin instead.

use super::Inventory;
use crate::tables::apply::EPOCH_MARGIN;
use crate::tables::naming::Naming;
use crate::tables::state::Tables;
use understudy_proto::ids::{Epoch, Incarnation, NamespaceId, NodeId, Revision, ShardId};

/// The margin for revisions that the lost managers may have issued beyond the newest known one: a thousand per second
/// for eleven days.
pub(in crate::tables) const REVISION_MARGIN: u64 = 1_000_000_000;
/// Converts a time to a revision. The rate is far above that of real managers.
pub(in crate::tables) const REVISIONS_PER_MS: u64 = 100;
/// The margin for incarnations, epochs and ids that may have been issued beyond the known ones.
pub(in crate::tables) const UNKNOWN_MARGIN: u64 = 1_000_000;

/// Derives new counter values from the recovery's number, which is a time in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Jump(pub(super) u64);

impl Jump {
    fn seconds(self) -> u64 {
        self.0 / 1_000
    }

    /// The time in seconds replaces the low 32 bits, because a restore counts in the high bits.
    pub(super) fn epoch(self, highest: Epoch) -> Epoch {
        let second = (UNKNOWN_MARGIN + self.seconds()) % EPOCH_MARGIN;
        let epoch = highest.0 - highest.0 % EPOCH_MARGIN + second;
        match epoch > highest.0 {
            true => Epoch(epoch),
            false => Epoch(epoch + EPOCH_MARGIN),
        }
    }

    pub(super) fn incarnation(self, last: Incarnation) -> Incarnation {
        Incarnation(continue_from(self.seconds(), last.0))
    }

    fn revision(self, newest: Revision) -> Revision {
        let by_time = self.0 * REVISIONS_PER_MS;
        match by_time > newest.0 + UNKNOWN_MARGIN {
            true => Revision(by_time),
            false => Revision(newest.0 + REVISION_MARGIN),
        }
    }
}

/// Returns a value above `last` that differs between recoveries.
fn continue_from(time: u64, last: u64) -> u64 {
    match UNKNOWN_MARGIN + time {
        by_time if by_time > last => by_time,
        by_time => last + by_time,
    }
}

impl Tables {
    /// Advances the ids and the first epoch of new shards. Every shard id without a row becomes *unknown*, which keeps
    /// its replicas on the disks: a deleted namespace cannot be distinguished from one whose creation was lost.
    pub(super) fn advance_ids(&mut self, inventories: &[Inventory], jump: Jump) {
        let membership = &mut self.membership;
        let nodes = inventories.iter().filter_map(|it| it.node);
        let nodes = nodes.chain(membership.nodes.keys().copied());
        let last = nodes.fold(membership.last_id, NodeId::max);
        membership.last_id = NodeId(continue_from(jump.seconds(), last.0));

        let naming = &mut self.naming;
        let held = || inventories.iter().flat_map(|it| &it.copies);
        let shards = naming.shards.keys().copied();
        let shards = shards.chain(held().map(|it| it.shard));
        let last = shards.fold(naming.last_shard, ShardId::max);
        naming.last_shard = ShardId(continue_from(jump.0, last.0));
        // An unfinished restore may have finished since, so its ids become unknown too.
        naming.restores.clear();
        naming.unknown = naming.ids_without_row();

        let namespaces = naming.namespaces.keys().copied();
        let last = namespaces.fold(naming.last_namespace, NamespaceId::max);
        naming.last_namespace = NamespaceId(continue_from(jump.0, last.0));

        let epochs = naming.shards.values().map(|row| row.epoch);
        let epochs = epochs.chain(held().map(|it| it.promise));
        naming.spent_epoch = jump.epoch(epochs.fold(naming.spent_epoch, Epoch::max));
    }

    /// Gives everything a new revision and drops the change history, so that all watchers read the tables again.
    pub(super) fn advance_revision(
        &mut self,
        directory: Revision,
        inventories: &[Inventory],
        jump: Jump,
    ) {
        let cached = inventories.iter().filter_map(|it| it.tables.as_ref());
        let recorded = inventories.iter().map(|it| it.forgot_by);
        let seen = cached.map(|tables| tables.revision).chain(recorded);
        let revision = jump.revision(seen.fold(directory, Revision::max));
        self.revision = revision;
        self.settings.revision = revision;
        self.membership.revision = revision;
        self.naming.revision = revision;
        self.sessions.revision = revision;
        self.bindings.revision = revision;
        if !self.access.is_unused() {
            self.access.revision = revision;
        }
        for node in self.membership.nodes.values_mut() {
            node.revision = revision;
        }
        for namespace in self.naming.namespaces.values_mut() {
            namespace.revision = revision;
        }
        for row in self.naming.shards.values_mut() {
            row.revision = revision;
        }
        self.changes.reset(revision);
    }
}

impl Naming {
    /// Returns the inclusive ranges of shard ids up to the last assigned one that have no row.
    fn ids_without_row(&self) -> Vec<(ShardId, ShardId)> {
        let (mut gaps, mut next) = (Vec::new(), ShardId::ZERO.next());
        for shard in self.shards.keys().copied().chain([self.last_shard.next()]) {
            if shard > next {
                gaps.push((next, ShardId(shard.0 - 1)));
            }
            next = shard.next();
        }
        gaps
    }
}
