//! Partitions the simulated network, and makes its links lossy.

use super::Undo;
use crate::sim::network::{Endpoint, Link};
use crate::sim::simulation::Simulation;

impl Simulation {
    pub(super) fn make_lossy(&mut self, links: Vec<Link>, permille: u32) -> Option<Undo> {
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

    /// Returns the links from the node to all managers.
    pub(super) fn links_to_managers(&self, node: usize) -> Vec<Link> {
        let managers = (0..self.managers.count()).map(Endpoint::Manager);
        managers.map(|to| (Endpoint::Node(node), to)).collect()
    }

    /// Returns the links from the node to all other nodes.
    pub(super) fn links_to_nodes(&self, node: usize) -> Vec<Link> {
        let others = (0..self.hosts.len()).filter(|other| *other != node);
        others
            .map(|to| (Endpoint::Node(node), Endpoint::Node(to)))
            .collect()
    }

    /// Disconnects the links in both directions.
    pub(super) fn partition(&mut self, links: Vec<Link>) -> Option<Undo> {
        self.disconnect(both_ways(links)).map(Undo::Reconnect)
    }

    /// Disconnects the links, and returns them unless there are none.
    pub(super) fn disconnect(&mut self, links: Vec<Link>) -> Option<Vec<Link>> {
        for (from, to) in &links {
            self.env.network.disconnect(*from, *to);
        }
        (!links.is_empty()).then_some(links)
    }
}

pub(super) fn both_ways(links: Vec<Link>) -> Vec<Link> {
    let each = links.into_iter();
    each.flat_map(|(from, to)| [(from, to), (to, from)])
        .collect()
}
