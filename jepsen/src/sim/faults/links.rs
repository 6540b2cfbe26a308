//! Partitions the simulated network, and makes its links lossy.

use super::Undo;
use crate::sim::network::Endpoint;
use crate::sim::simulation::Simulation;

impl Simulation {
    pub(super) fn make_lossy(
        &mut self,
        links: Vec<(Endpoint, Endpoint)>,
        permille: u32,
    ) -> Option<Undo> {
        for (from, to) in &links {
            self.env.network.set_flaky(*from, *to, Some(permille));
        }
        Some(Undo::RemoveLoss(links))
    }

    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let nodes = (0..self.hosts.len()).map(Endpoint::Node);
        let managers = (0..self.managers.count()).map(Endpoint::Manager);
        let clients = (0..self.clients.len()).map(Endpoint::Client);
        nodes.chain(managers).chain(clients).collect()
    }

    pub(super) fn isolate(&mut self, endpoint: Endpoint) -> Option<Undo> {
        let others = self
            .endpoints()
            .into_iter()
            .filter(|other| *other != endpoint);
        let pairs = others.map(|other| (endpoint, other)).collect();
        self.partition(pairs)
    }

    pub(super) fn halve(&mut self, first: &[usize]) -> Option<Undo> {
        let second = (0..self.hosts.len()).filter(|node| !first.contains(node));
        let mut pairs = Vec::new();
        for node in second {
            for other in self.endpoints() {
                let together = matches!(other, Endpoint::Node(n) if !first.contains(&n));
                if !together {
                    pairs.push((Endpoint::Node(node), other));
                }
            }
        }
        self.partition(pairs)
    }

    pub(in crate::sim) fn partition(&mut self, pairs: Vec<(Endpoint, Endpoint)>) -> Option<Undo> {
        self.partition_one_way(
            pairs
                .into_iter()
                .flat_map(|(one, other)| [(one, other), (other, one)])
                .collect(),
        )
    }

    pub(in crate::sim) fn partition_one_way(
        &mut self,
        pairs: Vec<(Endpoint, Endpoint)>,
    ) -> Option<Undo> {
        for (from, to) in &pairs {
            self.env.network.disconnect(*from, *to);
        }
        (!pairs.is_empty()).then_some(Undo::Reconnect(pairs))
    }
}
