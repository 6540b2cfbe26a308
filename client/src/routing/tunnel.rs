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

/// When the direct way is tried again.
const TRY_DIRECTLY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Tunnel {
    /// A node has answered at its own address.
    direct: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The endpoint in use, and until when.
    through: Option<(String, Instant)>,
    /// Counts the tunnels that have failed, and so selects the next endpoint.
    failures: usize,
    /// Nodes whose next attempt is direct. Without this, a request could use up each round with a direct attempt at a dead node and a
    /// tunnelled attempt at the live one.
    direct_next: BTreeSet<NodeId>,
}

impl Tunnel {
    pub fn is_needless(&self) -> bool {
        self.direct.load(Relaxed)
    }

    /// The server that passes on what is meant for the others. `None`: they are reached directly.
    pub fn through(&self, now: Instant) -> Option<String> {
        if self.is_needless() {
            return None;
        }
        let state = self.state();
        let (server, until) = state.through.as_ref()?;
        (now < *until).then(|| server.clone())
    }

    /// Chooses the route of one attempt at that node. `None` means direct.
    pub fn choose_for(&self, node: NodeId, now: Instant) -> Option<String> {
        if self.is_needless() || self.state().direct_next.remove(&node) {
            return None;
        }
        self.through(now)
    }

    pub fn answered_directly(&self) {
        // Almost always it is known.
        if !self.is_needless() {
            self.direct.store(true, Relaxed);
        }
    }

    /// One of the addresses that servers told was silent. `named`: those that the caller named, of which one told them.
    pub fn was_silent(&self, named: &[String], told: &[String], now: Instant) {
        if self.is_needless() {
            return;
        }
        let others = named.iter().filter(|address| !told.contains(address));
        let others: Vec<&String> = others.collect();
        let mut state = self.state();
        let other = others.get(state.failures % others.len().max(1));
        state.through = other.map(|other| (other.to_string(), now + TRY_DIRECTLY));
    }

    /// An attempt at `address` has failed. If that is the tunnel, and another route might have done better, leaves the tunnel. `node` is
    /// the node that the attempt was for, if any.
    pub fn on_error(&self, address: &str, node: Option<NodeId>, error: &AttemptError) {
        if self.is_needless() || !depends_on_route(error) {
            return;
        }
        let mut state = self.state();
        state.direct_next.extend(node);
        if state.through.take_if(|(used, _)| used == address).is_some() {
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
    fn a_port_that_nobody_tells_of_is_a_way_to_servers_that_never_answered() {
        let told = ["10.0.0.1:7420", "10.0.0.1:7430"].map(str::to_string);
        let now = Instant::now();
        let way = |named: &str| {
            let tunnel = Tunnel::default();
            tunnel.was_silent(&[named.to_string()], &told, now);
            tunnel.through(now)
        };
        assert_eq!(way("10.0.0.1:7420"), None);
        assert_eq!(way("10.0.0.1:7430"), None);
        assert_eq!(way("localhost:9000").unwrap(), "localhost:9000");

        let tunnel = Tunnel::default();
        let named = ["localhost:9000".to_string()];
        tunnel.was_silent(&named, &told, now);
        assert_eq!(tunnel.through(now + TRY_DIRECTLY), None);
        tunnel.answered_directly();
        tunnel.was_silent(&named, &told, now);
        assert_eq!(tunnel.through(now), None);
    }

    #[test]
    fn after_a_tunnel_has_failed_the_node_is_tried_directly_and_then_through_the_next_endpoint() {
        let (tunnel, now, node) = (Tunnel::default(), Instant::now(), NodeId(2));
        let named = ["a:1", "b:1"].map(str::to_string);
        let error = |reason| AttemptError::Failure(Failure::no(reason, ""));
        tunnel.was_silent(&named, &[], now);
        tunnel.on_error("a:1", Some(node), &error(Reason::Overloaded));
        assert_eq!(tunnel.choose_for(node, now).unwrap(), "a:1");
        tunnel.on_error("a:1", Some(node), &error(Reason::Unimplemented));
        // A direct attempt at another node fails in between.
        tunnel.was_silent(&named, &[], now);
        assert_eq!(tunnel.choose_for(node, now), None);
        assert_eq!(tunnel.choose_for(node, now).unwrap(), "b:1");
    }
}
