//! Applies the changes of the managers' tables to a node's process and its replicas.

use super::platform::Platform;
use super::running::Running;
use crate::sim::event::TablesUpdate;
use crate::sim::faults::Moment;
use understudy_proto::ShardId;
use understudy_protocol::assignment::Assignment;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::transaction::Layout;

impl Running {
    pub(super) fn on_tables(&mut self, update: TablesUpdate, platform: &mut Platform) {
        // A response meant for the previous process may start after the known revision, and would leave a gap.
        if update.after > self.known_revision {
            return;
        }
        // A real node never follows older tables than its previous process did. Only a growth depends on that.
        if platform.env.world.growth.is_some() && update.version < platform.disk.tables_version {
            return;
        }
        platform.disk.tables_version = platform.disk.tables_version.max(update.version);
        platform.disk.keep_feature_level(update.feature_level);
        if update.version.revision > self.known_revision {
            self.apply_tables(update, platform);
        }
    }

    fn apply_tables(&mut self, update: TablesUpdate, platform: &mut Platform) {
        let revision = update.version.revision;
        self.known_revision = revision;
        self.clients.ended = update.ended_clients;
        self.clients.revision = revision;
        for (shard, row) in &update.rows {
            self.clients.heirs.insert(*shard, row.heirs.clone());
        }
        let replaced = update.layout.map(|it| self.set_layout(it, platform));
        for (shard, row) in update.rows {
            let assignment = row.assignment(self.id.copy());
            if self.copies.must_open(shard, &assignment) {
                self.open(shard, platform);
            }
            self.rows.insert(shard, row);
            self.step(shard, Input::Assignment(Box::new(assignment)), platform);
        }
        for shard in replaced.unwrap_or_default() {
            let deleted = Box::new(Assignment::for_deleted(revision));
            self.step(shard, Input::Assignment(deleted), platform);
        }
        self.control.on_tables_applied(revision, false);
    }

    /// Follows the layout of the namespace that grows. If the layout is new, returns the shards of all earlier ones.
    fn set_layout(&mut self, layout: Layout, platform: &mut Platform) -> Vec<ShardId> {
        if self.clients.layout.replace(layout) == Some(layout) {
            return Vec::new();
        }
        let (env, clients) = (&mut *platform.env, &mut self.clients);
        for shard in (0..layout.shards).map(|index| layout.shard(index)) {
            let cluster = &env.world.cluster;
            clients
                .conflict_policies
                .insert(shard, cluster.conflicts[0]);
            clients
                .replication_formats
                .insert(shard, cluster.formats[0]);
        }
        let replaced = Vec::from_iter(env.splits.range(..layout.first).map(|(shard, _)| *shard));
        for shard in &replaced {
            self.rows.remove(shard);
            self.damage.cancel(*shard);
            clients.heirs.remove(shard);
        }
        if !replaced.is_empty() {
            env.trigger(Moment::Adopts, None, Some(platform.node));
        }
        replaced
    }
}
