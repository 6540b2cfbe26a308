//! Assigns ports to the processes of a cluster: three each, in steps of ten from a base, or random free ones.

use super::ClusterError;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

/// The three ports of a process, on 127.0.0.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    pub public: u16,
    pub internal: u16,
    pub admin: u16,
}

impl Ports {
    fn starting_at(public: u16) -> Ports {
        Ports {
            public,
            internal: public + 1,
            admin: public + 2,
        }
    }

    pub(super) fn all(self) -> [u16; 3] {
        [self.public, self.internal, self.admin]
    }
}

/// Returns the ports of the process with this zero-based index.
pub(super) fn ports_from(base: u16, index: usize) -> Result<Ports, ClusterError> {
    let first = usize::from(base) + 10 * index;
    let public = u16::try_from(first)
        .ok()
        .filter(|port| *port <= u16::MAX - 2);
    let public = public.ok_or_else(|| {
        ClusterError(format!(
            "--port-base {base} is too high for this number of processes"
        ))
    })?;
    Ok(Ports::starting_at(public))
}

/// The range is below the system's ephemeral ports, so that a process that is down for a while finds its ports free
/// again.
const FREE_FROM: u16 = 20_000;
const FREE_TO: u16 = 32_000;

/// A process that starts many clusters in turn keeps only this many reservations from earlier calls.
const EARLIER_RESERVATIONS_MAX: usize = 64;

/// Returns free ports, and reserves them so that no other local cluster takes them while their server is down.
pub fn free_ports(count: usize) -> Result<Vec<Ports>, ClusterError> {
    static RESERVATIONS: Mutex<VecDeque<UnixListener>> = Mutex::new(VecDeque::new());
    let mut reservations = RESERVATIONS.lock();
    reservations.truncate(EARLIER_RESERVATIONS_MAX);
    let mut ports = Vec::new();
    for _ in 0..10_000 {
        if ports.len() == count {
            return Ok(ports);
        }
        let block = Ports::starting_at(rand::random_range(FREE_FROM..FREE_TO) / 10 * 10);
        let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
        if let Ok(reservation) = reserve(block.public)
            && block.all().into_iter().all(is_free)
        {
            reservations.push_front(reservation);
            ports.push(block);
        }
    }
    Err(ClusterError(format!(
        "no free ports between {FREE_FROM} and {FREE_TO}; stop other processes"
    )))
}

/// Reserves the ten ports from `first` with an abstract socket. The fault harness and node/benches/counts use the same names.
fn reserve(first: u16) -> std::io::Result<UnixListener> {
    let name = SocketAddr::from_abstract_name(format!("understudy-port-{first}"))?;
    UnixListener::bind_addr(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_are_distinct_and_reserved() {
        let ports = free_ports(6).unwrap();
        let mut all: Vec<u16> = ports.iter().flat_map(|ports| ports.all()).collect();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 18);
        assert!(ports.iter().all(|ports| reserve(ports.public).is_err()));
    }
}
