//! Servers whose own addresses lead nowhere from here: whoever came through a port that leads to one node of the cluster, as
//! `kubectl port-forward` and `ssh -L` make it, reaches all others through that one.
//!
//! Only a client that never had an answer from a node's own address takes that way, and after a while it tries the direct one
//! again.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// When the direct way is tried again.
const TRY_DIRECTLY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Tunnel {
    /// A node has answered at its own address.
    direct: AtomicBool,
    through: Mutex<Option<(String, Instant)>>,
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
        let through = self.through.lock().unwrap_or_else(PoisonError::into_inner);
        let (server, until) = through.as_ref()?;
        (now < *until).then(|| server.clone())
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
        let other = named.iter().find(|address| !told.contains(address));
        let mut through = self.through.lock().unwrap_or_else(PoisonError::into_inner);
        *through = other.map(|other| (other.clone(), now + TRY_DIRECTLY));
    }

    /// That server passes nothing on: it is a manager.
    pub fn is_none(&self) {
        self.answered_directly();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
