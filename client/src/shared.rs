//! What all handles of a client share: its settings and connections, whom it may ask, and the cluster's time.

use crate::route::Route;
use crate::routing::tunnel::Tunnel;
use crate::settings::Settings;
use crate::transport::server::Servers;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use understudy_proto::{limits, v1};

/// What all handles of a client share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub settings: Settings,
    pub servers: Servers,
    pub tunnel: Tunnel,
    /// The addresses that the caller gave, in the caller's order.
    seeds: Vec<String>,
    learned: Mutex<Addresses>,
    spread: AtomicU32,
    /// How far the cluster's clock is ahead of this machine's, in milliseconds; 0 until it is told.
    clock_ahead_ms: AtomicI64,
    /// Connections that long streams have to themselves.
    pub long_streams: Arc<Semaphore>,
}

/// Public addresses as servers told them, for when none of those that the caller gave answers any more.
#[derive(Debug, Default)]
struct Addresses {
    /// Of the tables, when they were told.
    revision: u64,
    managers: Vec<String>,
    manager_answered: bool,
    /// Where the managers can be asked for when all of them were replaced.
    nodes: Vec<String>,
}

impl Shared {
    /// `seeds`: at least one.
    pub fn new(settings: Settings, seeds: Vec<String>) -> Shared {
        Shared {
            servers: Servers::new(settings.clone()),
            settings,
            tunnel: Tunnel::default(),
            seeds,
            learned: Mutex::default(),
            spread: AtomicU32::new(rand::random()),
            clock_ahead_ms: AtomicI64::new(0),
            long_streams: Arc::new(Semaphore::new(limits::LONG_STREAM_CONNECTIONS_MAX)),
        }
    }

    /// When a call that may take so long ends.
    pub fn deadline(&self, asked: Option<Duration>) -> Instant {
        let longest = Duration::from_millis(limits::DEADLINE_MS_MAX);
        Instant::now() + asked.unwrap_or(self.settings.deadline).min(longest)
    }

    /// The next number for spreading reads over copies.
    pub fn spread(&self) -> u32 {
        self.spread.fetch_add(1, Ordering::Relaxed)
    }

    /// The cluster's time, as a server told it. `false`: the cluster has none yet.
    pub fn learn_time(&self, table_time_ms: u64) -> bool {
        let ahead = i128::from(table_time_ms) - i128::from(local_ms());
        let known = table_time_ms > 0;
        if known {
            let ahead = i64::try_from(ahead).unwrap_or_default();
            self.clock_ahead_ms.store(ahead, Ordering::Relaxed);
        }
        known
    }

    /// The cluster's time as far as it was told, else this machine's.
    pub fn time_ms(&self) -> u64 {
        local_ms().saturating_add_signed(self.clock_ahead_ms.load(Ordering::Relaxed))
    }

    /// Takes the managers and nodes that an answer of the naming table names, unless it is older than what is known.
    pub fn learn_addresses(&self, route: &v1::RouteResponse) {
        let mut learned = self.learned();
        if route.revision < learned.revision {
            return;
        }
        learned.revision = route.revision;
        if !route.managers.is_empty() && learned.managers != route.managers {
            learned.managers.clone_from(&route.managers);
        }
        if !route.nodes.is_empty() {
            let nodes = route.nodes.iter().take(limits::KNOWN_NODES_MAX);
            learned.nodes = nodes.map(|node| node.address.clone()).collect();
        }
    }

    /// Somebody answered there. That a manager is reached says nothing of the nodes.
    pub fn answered(&self, address: &str) {
        // Almost always it is known.
        if self.tunnel.is_needless() {
            return;
        }
        let mut learned = self.learned();
        if learned.managers.iter().any(|told| told == address) {
            learned.manager_answered = true;
        } else if learned.nodes.iter().any(|told| told == address) {
            self.tunnel.answered_directly();
        }
    }

    /// Nobody did. True: a server told that address, and no other of its kind has ever answered from here.
    pub fn was_silent(&self, address: &str) -> bool {
        if self.tunnel.is_needless() {
            return false;
        }
        let is_among = |told: &[String]| told.iter().any(|told| told == address);
        let is_out_of_reach = {
            let learned = self.learned();
            is_among(&learned.nodes) || (is_among(&learned.managers) && !learned.manager_answered)
        };
        if is_out_of_reach {
            let (told, now) = (self.told(), Instant::now());
            self.tunnel.was_silent(&self.seeds, &told, now);
        }
        is_out_of_reach
    }

    /// The same of one of these nodes: a route names more than are remembered.
    pub fn node_was_silent(&self, nodes: impl Iterator<Item = String>) {
        let told: Vec<String> = self.told().into_iter().chain(nodes).collect();
        self.tunnel.was_silent(&self.seeds, &told, Instant::now());
    }

    fn told(&self) -> Vec<String> {
        let learned = self.learned();
        let told = learned.managers.iter().chain(&learned.nodes);
        told.cloned().collect()
    }

    /// The managers that servers told of.
    pub fn managers(&self) -> Vec<String> {
        self.learned().managers.clone()
    }

    /// Everyone that was ever named: somebody of them may know the managers of today.
    pub fn everyone(&self) -> Vec<String> {
        let learned = self.learned();
        let (managers, nodes) = (learned.managers.clone(), learned.nodes.clone());
        each_once(managers.into_iter().chain(nodes).chain(self.seeds()))
    }

    fn learned(&self) -> MutexGuard<'_, Addresses> {
        self.learned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn seeds(&self) -> Vec<String> {
        self.seeds.clone()
    }

    /// Who answers for the tables: the managers, then whoever the caller named.
    pub fn managers_then_seeds(&self) -> Vec<String> {
        each_once(self.managers().into_iter().chain(self.seeds()))
    }

    /// Everyone, the route's nodes first and in turn: they are many, and answer from what they follow. Before them the one through which
    /// they are reached, if that is needed.
    pub fn any_server(&self, route: Option<&Route>) -> Vec<String> {
        let nodes = route.into_iter().flat_map(|route| route.nodes.values());
        let mut nodes: Vec<String> = nodes.map(|node| node.address.clone()).collect();
        let turn = self.spread() as usize % nodes.len().max(1);
        nodes.rotate_left(turn);
        let through = self.tunnel.through(Instant::now());
        let others = nodes.into_iter().chain(self.seeds()).chain(self.managers());
        each_once(through.into_iter().chain(others))
    }
}

fn local_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

fn each_once(addresses: impl Iterator<Item = String>) -> Vec<String> {
    let mut once = Vec::new();
    for address in addresses {
        if !address.is_empty() && !once.contains(&address) {
            once.push(address);
        }
    }
    once
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: &str = "localhost:9000";
    const MANAGERS: [&str; 2] = ["10.0.0.1:7420", "10.0.0.2:7420"];
    const NODES: [&str; 2] = ["10.0.0.1:7430", "10.0.0.2:7430"];

    /// Through whom a client that came by `PORT` reaches the nodes, after one server answered and another did not.
    fn way(answered: &str, silent: &str) -> Option<String> {
        let shared = Shared::new(Settings::default(), vec![PORT.to_string()]);
        shared.learned().managers = MANAGERS.map(str::to_string).into();
        shared.learned().nodes = NODES.map(str::to_string).into();
        shared.answered(answered);
        shared.was_silent(silent);
        shared.tunnel.through(Instant::now())
    }

    #[test]
    fn an_answer_tells_only_that_servers_of_its_kind_are_reached() {
        assert_eq!(way(PORT, MANAGERS[0]).as_deref(), Some(PORT));
        assert_eq!(way(MANAGERS[0], NODES[0]).as_deref(), Some(PORT));
        assert_eq!(way(MANAGERS[0], MANAGERS[1]), None);
        assert_eq!(way(NODES[0], NODES[1]), None);
    }
}
