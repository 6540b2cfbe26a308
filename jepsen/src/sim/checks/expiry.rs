//! The final checks of worlds in which objects expire: due objects are deleted, and counters are right.

use crate::sim::env::wall_ms;
use crate::sim::simulation::Simulation;
use crate::sim::workload::SUM_PREFIX;
use understudy_proto::ShardId;

impl Simulation {
    /// Reports an object whose time to live is over, and that its primary has not deleted yet.
    pub(super) fn due_object(&self, shard: ShardId) -> Option<String> {
        self.env.world.expiry.as_ref()?;
        let now_ms = wall_ms(self.env.now_us());
        let mut objects = self.objects_of_primary(shard).into_iter();
        let (key, _) = objects.find(|(_, it)| it.expires_at_ms().is_some_and(|at| at <= now_ms))?;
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
