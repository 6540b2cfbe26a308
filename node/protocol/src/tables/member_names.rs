//! Names the members of the cluster in human-readable messages.

use super::Tables;
use understudy_proto::{NodeId, member_name};

/// The prefix of the bindings in which managers publish their names. The manager's id follows.
pub const NAME_BINDINGS: &str = "understudy/manager-names/";

impl Tables {
    /// Returns the name that the manager has published, or the default name.
    pub fn manager_name(&self, id: u64) -> String {
        let binding = self.binding(&format!("{NAME_BINDINGS}{id}"));
        let name = binding.and_then(|it| it.endpoints.first().cloned());
        name.unwrap_or_else(|| format!("manager-{id}"))
    }

    pub fn describe_manager(&self, id: u64) -> String {
        member_name::manager(id, &self.manager_name(id))
    }

    pub fn describe_node(&self, id: NodeId) -> String {
        member_name::node(id.0, self.node(id).map_or("", |node| &node.name))
    }
}
