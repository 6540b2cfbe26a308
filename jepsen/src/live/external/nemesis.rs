//! Selects the faults for a system file, and refuses impossible ones before any server starts.

use crate::faults::{self, DiskFault, FaultKind, FaultSelection, Partition, Target};
use crate::system::Role;
use anyhow::bail;

/// The facts that decide which faults are possible.
pub struct Topology {
    pub servers: usize,
    /// The reason why the servers share the machine's network.
    pub why_not_isolated: Option<String>,
}

impl Topology {
    pub fn default_nemesis(&self) -> &'static str {
        match self.obstacle(FaultKind::Partition(Partition::One)) {
            None => "kill,pause,partition",
            Some(_) => "kill,pause",
        }
    }

    /// Parses `--nemesis`. A family and `all` stand for their possible faults.
    pub fn select(&self, nemesis: &str) -> anyhow::Result<Vec<FaultSelection>> {
        let mut selections = faults::parse(nemesis).map_err(anyhow::Error::msg)?;
        for selection in &mut selections {
            let obstacle = self.obstacle(selection.kinds[0]).unwrap_or_default();
            selection
                .kinds
                .retain(|kind| self.obstacle(*kind).is_none());
            if selection.kinds.is_empty() && !selection.optional {
                bail!("the nemesis '{}' {obstacle}", selection.name);
            }
        }
        selections.retain(|selection| !selection.kinds.is_empty());
        Ok(selections)
    }

    fn obstacle(&self, kind: FaultKind) -> Option<String> {
        match (kind, &self.why_not_isolated) {
            _ if !is_supported(kind) => {
                Some("is only for Understudy, not for --system".to_string())
            }
            (FaultKind::Partition(_), _) if self.servers < 2 => {
                Some("needs at least two servers".to_string())
            }
            (FaultKind::Partition(_) | FaultKind::Packets(_), Some(why)) => Some(format!(
                "is impossible while all servers are on loopback ({why})"
            )),
            _ => None,
        }
    }
}

/// Whether the fault works without administrative commands or knowledge of the system's design.
pub fn is_supported(kind: FaultKind) -> bool {
    match kind {
        FaultKind::Kill(target) | FaultKind::Pause(target) => {
            target != Target::Holder(Role::Leader)
        }
        FaultKind::Disk(fault) => fault != DiskFault::Damaged,
        FaultKind::Partition(_) | FaultKind::Packets(_) | FaultKind::Clock => true,
        _ => false,
    }
}

pub fn needs_primary(kind: FaultKind) -> bool {
    const PRIMARY: Target = Target::Holder(Role::Primary);
    matches!(
        kind,
        FaultKind::Partition(Partition::Primary)
            | FaultKind::Kill(PRIMARY)
            | FaultKind::Pause(PRIMARY)
    )
}
