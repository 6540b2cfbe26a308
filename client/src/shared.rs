//! The state that all handles of a client share: settings, connections, known server addresses, and the cluster's time.
//!
//! *Seeds* are the addresses that the caller configured. *Advertised* addresses are those that the cluster reports for
//! its members. A *tunnel* is a seed through which the client reaches the nodes if their advertised addresses are
//! unreachable.

use crate::error::AttemptError;
use crate::route::Route;
use crate::routing::tunnel::Tunnel;
use crate::settings::Settings;
use crate::transport::server::Servers;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use understudy_proto::failure::{Advice, Reason};
use understudy_proto::{limits, v1};

#[derive(Debug)]
pub(crate) struct Shared {
    pub settings: Settings,
    pub servers: Servers,
    pub tunnel: Tunnel,
    /// The addresses that the caller gave, in the caller's order.
    seeds: Vec<String>,
    addresses: Mutex<Addresses>,
    /// A counter that spreads reads over replicas and servers.
    spread: AtomicU32,
    /// How far the cluster's clock is ahead of the local clock, in milliseconds. 0 until a server reports its time.
    clock_ahead_ms: AtomicI64,
    /// Limits the number of connections that are dedicated to long-lived streams.
    pub long_streams: Arc<Semaphore>,
}

/// The advertised public addresses, as a fallback for when no seed responds any more.
#[derive(Debug, Default)]
struct Addresses {
    /// The revision of the managers' tables that the addresses came from.
    revision: u64,
    managers: Vec<String>,
    /// Whether any manager has responded at its advertised address.
    manager_responded: bool,
    /// The nodes, which can report the managers' addresses if all known managers were replaced.
    nodes: Vec<String>,
}

impl Shared {
    /// `seeds` must not be empty.
    pub fn new(settings: Settings, seeds: Vec<String>) -> Shared {
        Shared {
            servers: Servers::new(settings.clone()),
            settings,
            tunnel: Tunnel::default(),
            seeds,
            addresses: Mutex::default(),
            spread: AtomicU32::new(rand::random()),
            clock_ahead_ms: AtomicI64::new(0),
            long_streams: Arc::new(Semaphore::new(limits::LONG_STREAM_CONNECTIONS_MAX)),
        }
    }

    /// Returns the deadline of a call that starts now. `timeout` defaults to the `deadline` setting.
    pub fn deadline(&self, timeout: Option<Duration>) -> Instant {
        let longest = Duration::from_millis(limits::DEADLINE_MS_MAX);
        Instant::now() + timeout.unwrap_or(self.settings.deadline).min(longest)
    }

    /// Returns the next value of a counter that spreads reads over replicas.
    pub fn spread(&self) -> u32 {
        self.spread.fetch_add(1, Ordering::Relaxed)
    }

    /// Records the cluster's time from a response. Returns false if the cluster has no time yet.
    pub fn learn_time(&self, table_time_ms: u64) -> bool {
        let ahead = i128::from(table_time_ms) - i128::from(local_ms());
        let has_time = table_time_ms > 0;
        if has_time {
            let ahead = i64::try_from(ahead).unwrap_or_default();
            self.clock_ahead_ms.store(ahead, Ordering::Relaxed);
        }
        has_time
    }

    /// Returns the cluster's time if it is known, and otherwise the local time.
    pub fn time_ms(&self) -> u64 {
        local_ms().saturating_add_signed(self.clock_ahead_ms.load(Ordering::Relaxed))
    }

    /// Stores the addresses of managers and nodes from a route, unless they are older than the known ones.
    pub fn learn_addresses(&self, route: &v1::RouteResponse) {
        let mut learned = self.addresses();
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

    /// Records that this address responded. Reaching a manager does not imply that the nodes are reachable.
    pub fn on_response(&self, address: &str) {
        // Fast path: the nodes are almost always known to be reachable.
        if self.tunnel.is_direct() {
            return;
        }
        let mut learned = self.addresses();
        if learned.managers.iter().any(|known| known == address) {
            learned.manager_responded = true;
        } else if learned.nodes.iter().any(|known| known == address) {
            self.tunnel.on_direct_response();
        }
    }

    /// Records that this address did not respond. Returns true if it is advertised and no server of its role has ever
    /// responded.
    pub fn on_no_response(&self, address: &str) -> bool {
        if self.tunnel.is_direct() {
            return false;
        }
        let is_among =
            |advertised: &[String]| advertised.iter().any(|advertised| advertised == address);
        let is_out_of_reach = {
            let learned = self.addresses();
            is_among(&learned.nodes) || (is_among(&learned.managers) && !learned.manager_responded)
        };
        if is_out_of_reach {
            let (advertised, now) = (self.advertised(), Instant::now());
            self.tunnel.on_unreachable(&self.seeds, &advertised, now);
        }
        is_out_of_reach
    }

    /// Like `on_no_response`, for one of `nodes`. A route can list more nodes than the client remembers.
    pub fn on_node_unreachable(&self, nodes: impl Iterator<Item = String>) {
        let advertised: Vec<String> = self.advertised().into_iter().chain(nodes).collect();
        self.tunnel
            .on_unreachable(&self.seeds, &advertised, Instant::now());
    }

    /// Retires the connection to this address if another server behind it might have served the attempt that began at
    /// `began`. An address that exactly one member advertises has no other server. The client remembers only some
    /// nodes, so a caller with a route skips this call for the address of one of the route's nodes.
    pub fn on_attempt_failed(&self, address: &str, began: Instant, error: &AttemptError) {
        if !depends_on_server(error) {
            return;
        }
        let members = {
            let learned = self.addresses();
            let advertised = learned.managers.iter().chain(&learned.nodes);
            advertised.filter(|known| *known == address).count()
        };
        if members != 1
            && let Ok(server) = self.servers.at(address)
        {
            server.retire(began);
        }
    }

    fn advertised(&self) -> Vec<String> {
        let learned = self.addresses();
        let advertised = learned.managers.iter().chain(&learned.nodes);
        advertised.cloned().collect()
    }

    /// Returns the managers' advertised addresses.
    pub fn managers(&self) -> Vec<String> {
        self.addresses().managers.clone()
    }

    /// Returns all known addresses. Any of these servers may know the current managers.
    pub fn all_addresses(&self) -> Vec<String> {
        let learned = self.addresses();
        let (managers, nodes) = (learned.managers.clone(), learned.nodes.clone());
        deduplicate(managers.into_iter().chain(nodes).chain(self.seeds()))
    }

    fn addresses(&self) -> MutexGuard<'_, Addresses> {
        self.addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub fn seeds(&self) -> Vec<String> {
        self.seeds.clone()
    }

    /// Returns the addresses to try for a call to the managers: the managers, then the seeds.
    pub fn managers_then_seeds(&self) -> Vec<String> {
        deduplicate(self.managers().into_iter().chain(self.seeds()))
    }

    /// Returns the addresses to try for a call that any server can serve. An active tunnel comes first. The route's
    /// nodes follow in rotating order, because they are many and serve from their own copy of the tables. Seeds and
    /// managers come last.
    pub fn any_server(&self, route: Option<&Route>) -> Vec<String> {
        let nodes = route.into_iter().flat_map(|route| route.nodes.values());
        let mut nodes: Vec<String> = nodes.map(|node| node.address.clone()).collect();
        let offset = self.spread() as usize % nodes.len().max(1);
        nodes.rotate_left(offset);
        let tunnel = self.tunnel.endpoint(Instant::now());
        let others = nodes.into_iter().chain(self.seeds()).chain(self.managers());
        deduplicate(tunnel.into_iter().chain(others))
    }
}

/// Whether the error may come from the server's own condition, and not from the request or its shard.
fn depends_on_server(error: &AttemptError) -> bool {
    match error.reason() {
        None | Some(Reason::NotLeader) => true,
        Some(Reason::Overloaded | Reason::AwaitsConsent | Reason::InSyncTooFew) => false,
        Some(reason) => reason.advice() == Advice::TryElsewhere,
    }
}

fn local_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

fn deduplicate(addresses: impl Iterator<Item = String>) -> Vec<String> {
    let mut unique = Vec::new();
    for address in addresses {
        if !address.is_empty() && !unique.contains(&address) {
            unique.push(address);
        }
    }
    unique
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: &str = "localhost:9000";
    const MANAGERS: [&str; 2] = ["10.0.0.1:7420", "10.0.0.2:7420"];
    const NODES: [&str; 2] = ["10.0.0.1:7430", "10.0.0.2:7430"];

    /// Returns the tunnel of a client whose seed is `PORT`, after one server responded and another did not.
    fn tunnel(answered: &str, silent: &str) -> Option<String> {
        let shared = Shared::new(Settings::default(), vec![PORT.to_string()]);
        shared.addresses().managers = MANAGERS.map(str::to_string).into();
        shared.addresses().nodes = NODES.map(str::to_string).into();
        shared.on_response(answered);
        shared.on_no_response(silent);
        shared.tunnel.endpoint(Instant::now())
    }

    #[test]
    fn a_response_proves_reachability_only_for_servers_of_the_same_role() {
        assert_eq!(tunnel(PORT, MANAGERS[0]).as_deref(), Some(PORT));
        assert_eq!(tunnel(MANAGERS[0], NODES[0]).as_deref(), Some(PORT));
        assert_eq!(tunnel(MANAGERS[0], MANAGERS[1]), None);
        assert_eq!(tunnel(NODES[0], NODES[1]), None);
    }
}
