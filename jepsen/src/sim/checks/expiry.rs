//! The checks of worlds in which objects expire: wall clocks rarely set the time, due objects are deleted, and counters are right.

use crate::sim::node::Host;
use crate::sim::simulation::Simulation;
use crate::sim::workload::SUM_PREFIX;
use understudy_proto::ShardId;

impl Simulation {
    /// Checks that wall clocks have set the cluster time only after most nodes had lost it. Earlier lives then depend on the
    /// wall clocks, and so do later ones if a node that the leader did not reach still has the old time.
    pub(in crate::sim) fn check_clock_setting(&mut self) {
        if !std::mem::take(&mut self.env.clock_was_set) {
            return;
        }
        let has_time = |host: &&Host| {
            host.process
                .as_ref()
                .is_some_and(|it| it.has_cluster_time())
        };
        let has_objects = self.managers.tables().namespaces().next().is_some();
        let carriers = self.hosts.iter().filter(has_time).count();
        self.env
            .invariants
            .measure_lives(carriers == 0 || !has_objects);
        if has_objects && 2 * carriers > self.hosts.len() {
            let what =
                format!("wall clocks set the cluster time, although {carriers} nodes have it");
            self.env.fail("I15", what);
        }
    }

    /// Reports an object whose time to live is over, and that its primary has not deleted yet.
    pub(super) fn due_object(&self, shard: ShardId) -> Option<String> {
        self.env.world.expiry.as_ref()?;
        let is_over = |key: &_, at_ms| self.env.invariants.is_life_over(shard, key, at_ms);
        let mut objects = self.objects_of_primary(shard).into_iter();
        let (key, _) =
            objects.find(|(key, it)| it.expires_at_ms().is_some_and(|at| is_over(key, at)))?;
        Some(format!("shard {shard}: {key:?} is due, and still exists"))
    }

    /// Checks the counters in the log of each primary.
    pub(in crate::sim) fn check_counters(&mut self) {
        if self.env.world.expiry.is_none() {
            return;
        }
        for shard in self.all_shards() {
            let row = self.managers.tables().shard(shard);
            if let Some(primary) = row.and_then(|row| row.primary) {
                let invariants = &self.env.invariants;
                let checked =
                    invariants.check_counters(primary.copy(), shard, SUM_PREFIX.as_bytes());
                self.env.check(checked);
            }
        }
    }
}
