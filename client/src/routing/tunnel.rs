//! Reaches the nodes through one of the caller's endpoints if their advertised addresses are unreachable from here, as with
//! `kubectl port-forward` and `ssh -L`. The node behind the endpoint forwards the requests.
//!
//! Any endpoint that no server advertises may be such a tunnel. But it may as well be another name of a manager, another name of a node that
//! has just died, or a load balancer, and a node may be unreachable simply because it is down. The client cannot tell these cases apart, so
//! it never commits to a tunnel:
//!
//! - It tries a tunnel only after a direct attempt has failed, and only until some node responds at its advertised address.
//! - After an attempt through a tunnel has failed, the next attempt for that node is direct, and the next tunnel is the next endpoint.
//! - It also leaves a working tunnel after a while, to try the direct route again.

use crate::error::AttemptError;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::NodeId;
use understudy_proto::failure::Reason;

/// The time after which the client leaves a tunnel to try the direct route again.
const DIRECT_RETRY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Tunnel {
    /// Whether a node has responded at its advertised address.
    direct: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The endpoint in use, and the time at which its use ends.
    current: Option<(String, Instant)>,
    /// Counts the tunnels that have failed, and so selects the next endpoint.
    failures: usize,
    /// Nodes whose next attempt is direct, because their last attempt through a tunnel failed. Without this set, a live
    /// node might never be tried directly: in each round, the failed direct attempt at a dead node would activate a
    /// tunnel, which the attempt at the live node would then use.
    direct_next: BTreeSet<NodeId>,
}

impl Tunnel {
    pub fn is_direct(&self) -> bool {
        self.direct.load(Relaxed)
    }

    /// Returns the endpoint that currently forwards requests, or `None` if the nodes are contacted directly.
    pub fn endpoint(&self, now: Instant) -> Option<String> {
        if self.is_direct() {
            return None;
        }
        let state = self.state();
        let (server, until) = state.current.as_ref()?;
        (now < *until).then(|| server.clone())
    }

    /// Chooses the route of one attempt at that node. `None` means direct.
    pub fn choose_for(&self, node: NodeId, now: Instant) -> Option<String> {
        if self.is_direct() || self.state().direct_next.remove(&node) {
            return None;
        }
        self.endpoint(now)
    }

    pub fn on_direct_response(&self) {
        // The flag is almost always set already, so avoid the store.
        if !self.is_direct() {
            self.direct.store(true, Relaxed);
        }
    }

    /// Activates a tunnel after an advertised address did not respond. The candidates are the `seeds` (the caller's
    /// endpoints) that are not `advertised`.
    pub fn on_unreachable(&self, seeds: &[String], advertised: &[String], now: Instant) {
        if self.is_direct() {
            return;
        }
        let candidates = seeds.iter().filter(|address| !advertised.contains(address));
        let candidates: Vec<&String> = candidates.collect();
        let mut state = self.state();
        let chosen = candidates.get(state.failures % candidates.len().max(1));
        state.current = chosen.map(|other| (other.to_string(), now + DIRECT_RETRY));
    }

    /// Handles a failed attempt at `address`. If that address is the tunnel, and another route might have done better,
    /// leaves the tunnel. `node` is the node that the attempt was for, if any.
    pub fn on_error(&self, address: &str, node: Option<NodeId>, error: &AttemptError) {
        if self.is_direct() || !depends_on_route(error) {
            return;
        }
        let mut state = self.state();
        state.direct_next.extend(node);
        if state.current.take_if(|(used, _)| used == address).is_some() {
            state.failures += 1;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether the error may be the fault of the server behind the tunnel: it is down, is not a node, or is partitioned from the others.
fn depends_on_route(error: &AttemptError) -> bool {
    error.reason().is_none_or(|reason| {
        matches!(
            reason,
            Reason::Unimplemented
                | Reason::Starting
                | Reason::Stopping
                | Reason::PeerUnreachable
                | Reason::NoPrimary
                | Reason::NoLease
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::failure::Failure;

    #[test]
    fn an_unadvertised_seed_becomes_the_tunnel_until_a_node_responds_directly() {
        let advertised = ["10.0.0.1:7420", "10.0.0.1:7430"].map(str::to_string);
        let now = Instant::now();
        let endpoint = |seeds: &str| {
            let tunnel = Tunnel::default();
            tunnel.on_unreachable(&[seeds.to_string()], &advertised, now);
            tunnel.endpoint(now)
        };
        assert_eq!(endpoint("10.0.0.1:7420"), None);
        assert_eq!(endpoint("10.0.0.1:7430"), None);
        assert_eq!(endpoint("localhost:9000").unwrap(), "localhost:9000");

        let tunnel = Tunnel::default();
        let seeds = ["localhost:9000".to_string()];
        tunnel.on_unreachable(&seeds, &advertised, now);
        assert_eq!(tunnel.endpoint(now + DIRECT_RETRY), None);
        tunnel.on_direct_response();
        tunnel.on_unreachable(&seeds, &advertised, now);
        assert_eq!(tunnel.endpoint(now), None);
    }

    #[test]
    fn after_a_tunnel_has_failed_the_node_is_tried_directly_and_then_through_the_next_endpoint() {
        let (tunnel, now, node) = (Tunnel::default(), Instant::now(), NodeId(2));
        let seeds = ["a:1", "b:1"].map(str::to_string);
        let error = |reason| AttemptError::Failure(Failure::no(reason, ""));
        tunnel.on_unreachable(&seeds, &[], now);
        tunnel.on_error("a:1", Some(node), &error(Reason::Overloaded));
        assert_eq!(tunnel.choose_for(node, now).unwrap(), "a:1");
        tunnel.on_error("a:1", Some(node), &error(Reason::Unimplemented));
        // A direct attempt at another node fails in between.
        tunnel.on_unreachable(&seeds, &[], now);
        assert_eq!(tunnel.choose_for(node, now), None);
        assert_eq!(tunnel.choose_for(node, now).unwrap(), "b:1");
    }
}
