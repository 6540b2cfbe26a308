//! The simulated operator who declares intact stores lost, and revokes the declaration later.

use crate::sim::simulation::Simulation;
use understudy_proto::ReplicaId;
use understudy_protocol::tables::Command;

impl Simulation {
    pub(in crate::sim) fn declare_store_lost(&mut self, replica: ReplicaId) {
        self.env.note(format_args!("A PERSON gives up {replica}"));
        self.declared_lost.insert(replica);
        let lost = Command::DeclareStoreLost { copy: replica };
        self.managers.command(lost, &mut self.env);
    }

    /// Revokes the wrong declarations.
    pub(in crate::sim) fn revoke_lost_stores(&mut self) {
        let tables = self.managers.tables();
        let lost = self.declared_lost.iter().copied();
        let lost: Vec<ReplicaId> = lost.filter(|replica| tables.is_lost(*replica)).collect();
        for replica in lost {
            let revoke = Command::TakeStoreBack { copy: replica };
            self.managers.command(revoke, &mut self.env);
        }
    }
}
