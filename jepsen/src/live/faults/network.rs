//! Faults that install a network rule: partitions and packet faults.

use super::apply::{FaultInjector, RUN_OVER, StartedFault, Undo};
use super::links;
use super::{FaultOutcome, PacketFault, Partition};
use crate::network::Rule;
use crate::rng::SeededRng;
use crate::system::Role;
use tokio::time::Instant;

impl FaultInjector {
    pub(super) async fn partition(
        &self,
        partition: Partition,
        rng: &mut SeededRng,
    ) -> anyhow::Result<StartedFault> {
        let Some(network) = self.machines.network() else {
            return Ok(StartedFault::skipped(
                "the processes share the machine's network",
            ));
        };
        let primaries = match partition {
            Partition::Primary => match self.system.holders(Role::Primary).await {
                Ok(primaries) => primaries,
                Err(error) => {
                    return Ok(StartedFault::skipped(format!(
                        "cannot find the primaries: {error:#}"
                    )));
                }
            },
            _ => Vec::new(),
        };
        if self.is_over() {
            return Ok(StartedFault::skipped(RUN_OVER));
        }
        let groups = self.machines.groups().into_iter();
        let groups: Vec<Vec<usize>> = groups.map(|group| self.machines.in_group(group)).collect();
        let (links, named) = match links::partition(partition, &groups, &primaries, rng) {
            Ok(cut) => cut,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        let description = format!("{} ({} links)", self.machines.names(&named), links.len());
        let rule = Rule {
            cut: true,
            ..Rule::default()
        };
        let id = network.install(links, rule);
        Ok(StartedFault {
            description,
            started_at: Instant::now(),
            isolated: matches!(partition, Partition::One | Partition::Primary).then(|| named[0]),
            outcome: FaultOutcome::Installed,
            undo: vec![Undo::RemoveRule(id)],
        })
    }

    /// Installs a packet fault on all links, or on all links of one member. Links to the clients are included.
    pub(super) fn packets(&self, fault: PacketFault, rng: &mut SeededRng) -> StartedFault {
        let Some(network) = self.machines.network() else {
            return StartedFault::skipped("the processes share the machine's network");
        };
        let count = self.machines.members().len();
        let ends = 0..=count;
        let target = rng.permille(400).then(|| rng.index(count));
        let affects = |from: usize, to: usize| {
            from != to && target.is_none_or(|one| from == one || to == one)
        };
        let links = ends.clone().flat_map(|from| {
            let to = ends.clone().filter(move |to| affects(from, *to));
            to.map(move |to| (from, to))
        });
        let (rule, how) = links::packet_rule(fault, rng);
        let targets = target.map_or("everywhere".to_string(), |one| self.machines.names(&[one]));
        let id = network.install(links.collect(), rule);
        StartedFault {
            description: format!("{targets}, {how}"),
            started_at: Instant::now(),
            isolated: None,
            outcome: FaultOutcome::Installed,
            undo: vec![Undo::RemoveRule(id)],
        }
    }
}
