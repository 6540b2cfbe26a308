//! The simulated operator who declares intact stores lost, and revokes the declaration later.

use crate::sim::simulation::Simulation;
use understudy_proto::CopyId;
use understudy_protocol::tables::Command;

impl Simulation {
    pub(in crate::sim) fn declare_store_lost(&mut self, copy: CopyId) {
        self.env.note(format_args!("A PERSON gives up {copy}"));
        self.declared_lost.insert(copy);
        let lost = Command::DeclareStoreLost { copy };
        self.managers.command(lost, &mut self.env);
    }

    /// Revokes the wrong declarations. A command can be lost with a leader, so this is repeated until the tables show
    /// the result.
    pub(in crate::sim) fn revoke_lost_stores(&mut self) {
        let tables = self.managers.tables();
        let lost = self.declared_lost.iter().copied();
        let lost: Vec<CopyId> = lost.filter(|copy| tables.is_lost(*copy)).collect();
        for copy in lost {
            let revoke = Command::TakeStoreBack { copy };
            self.managers.command(revoke, &mut self.env);
        }
    }
}
