//! Models the links between servers, sites and clients: the delay of a message and its size in packets.
//!
//! A link transmits one message at a time in each direction. Within a site, a message needs both the sender's and the
//! receiver's link. It passes them at the same time, and arrives when the later one is done. Packets are only counted,
//! and are not events. Messages between two servers stay in order despite jitter, as on one TCP connection.

use super::backlog::{Backlog, Trend};
use super::{Server, ms};
use crate::dice::SeededRng;
use crate::result::{Series, Traffic};
use crate::scenario::{Link, Scenario};
use std::collections::BTreeMap;

/// TCP and IP without options.
pub const HEADER_BYTES: u64 = 40;

/// The sender or receiver of a message.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint {
    pub site: usize,
    /// `None`: a client.
    pub server: Option<Server>,
}

#[derive(Debug)]
pub struct Network {
    sites: usize,
    lan: Link,
    clients: Link,
    wan: Vec<Option<Link>>,
    servers: usize,
    /// One direction from each site to each other one, and then one for each `Port` and server.
    lines: Vec<LinkDirection>,
    rng: SeededRng,
    /// The arrival time of the latest message between two servers. Tracked only on links with jitter.
    arrivals: BTreeMap<(Server, Server), u64>,
    pub between_servers: Traffic,
    pub with_clients: Traffic,
    /// Time series of the traffic between servers since the load began.
    pub packets: Series,
    pub bytes: Series,
    began: u64,
}

/// The directions of a server's links, to the other servers of its site and to its clients.
#[derive(Clone, Copy, Debug)]
enum Port {
    ToServers,
    FromServers,
    ToClients,
    FromClients,
}

const PORTS: usize = Port::FromClients as usize + 1;

/// One direction of a link.
#[derive(Clone, Copy, Default, Debug)]
struct LinkDirection {
    /// The time at which all queued messages will have been transmitted.
    free_at: u64,
    /// The total transmission time.
    busy: u64,
    backlog: Backlog,
}

impl LinkDirection {
    /// Queues a transmission, and returns the time at which it ends.
    fn occupy(&mut self, duration: u64, now: u64) -> u64 {
        self.busy += duration;
        let queued = self.free_at.saturating_sub(now);
        self.backlog.on_arrival(queued, duration);
        self.free_at = now + queued + duration;
        self.free_at
    }
}

impl Network {
    pub fn new(scenario: &Scenario, rng: SeededRng) -> Network {
        let sites = scenario.sites.len();
        let servers = scenario.servers();
        let between = |a: usize, b: usize| (a != b).then(|| *scenario.between(a, b));
        let pairs = (0..sites).flat_map(|a| (0..sites).map(move |b| (a, b)));
        Network {
            sites,
            lan: scenario.lan,
            clients: scenario.clients,
            wan: pairs.map(|(a, b)| between(a, b)).collect(),
            servers,
            lines: vec![LinkDirection::default(); sites * sites + PORTS * servers],
            rng,
            arrivals: BTreeMap::new(),
            between_servers: Traffic::default(),
            with_clients: Traffic::default(),
            packets: Series::default(),
            bytes: Series::default(),
            began: 0,
        }
    }

    /// Marks the start of the load. Earlier traffic is not counted.
    pub fn begin(&mut self, now: u64) {
        self.began = now;
        self.reset_stats();
    }

    /// Resets the statistics at the end of the warm-up.
    pub fn reset_stats(&mut self) {
        self.between_servers = Traffic::default();
        self.with_clients = Traffic::default();
        self.lines.iter_mut().for_each(|line| line.busy = 0);
    }

    /// Returns the indexes of the lines that a message needs. A client's own link is otherwise idle, so it has no line.
    fn path(&self, from: Endpoint, to: Endpoint) -> impl Iterator<Item = usize> + use<> {
        let line = |port: Port, server: Option<Server>| {
            Some(self.sites * self.sites + port as usize * self.servers + server?.0)
        };
        let lines = match (from.server, to.server) {
            _ if from.site != to.site => [Some(from.site * self.sites + to.site), None],
            (Some(_), Some(_)) => [
                line(Port::ToServers, from.server),
                line(Port::FromServers, to.server),
            ],
            _ => [
                line(Port::ToClients, from.server),
                line(Port::FromClients, to.server),
            ],
        };
        lines.into_iter().flatten()
    }

    /// Sends a message and returns the delay until it arrives.
    pub fn send(&mut self, from: Endpoint, to: Endpoint, bytes: u64, now: u64) -> u64 {
        let with_client = from.server.is_none() || to.server.is_none();
        let same_site = from.site == to.site;
        let link = match (same_site, with_client) {
            (false, _) => {
                self.wan[from.site * self.sites + to.site].expect("different sites have a link")
            }
            (true, true) => self.clients,
            (true, false) => self.lan,
        };
        let packets = packets(&link, bytes);
        let wire_bytes = bytes + packets * HEADER_BYTES;
        let duration = transmission(&link, wire_bytes);
        let path = self.path(from, to);
        let ends = path.map(|line| self.lines[line].occupy(duration, now));
        let sent_at = ends.max().expect("one end is a server");
        let mut arrives = sent_at + ms(link.latency_ms);
        if !same_site && with_client {
            arrives += ms(self.clients.latency_ms);
        }
        if link.jitter_ms > 0.0 {
            arrives += ms(link.jitter_ms * self.rng.fraction());
            if let (Some(from), Some(to)) = (from.server, to.server) {
                let newest = self.arrivals.entry((from, to)).or_default();
                arrives = arrives.max(*newest);
                *newest = arrives;
            }
        }
        let acks = if link.packet_acks { packets } else { 0 };
        if acks > 0 {
            let duration = transmission(&link, acks * HEADER_BYTES);
            for line in self.path(to, from) {
                self.lines[line].occupy(duration, now);
            }
        }
        let traffic = match with_client {
            true => &mut self.with_clients,
            false => &mut self.between_servers,
        };
        traffic.messages += 1;
        traffic.packets += packets + acks;
        traffic.bytes += wire_bytes + acks * HEADER_BYTES;
        if !with_client {
            let at = now - self.began;
            self.packets.add(at, (packets + acks) as f64);
            self.bytes
                .add(at, (wire_bytes + acks * HEADER_BYTES) as f64);
        }
        arrives - now
    }

    /// Returns the name and busy time of the busiest link.
    pub fn busiest(&self, scenario: &Scenario) -> (String, u64) {
        let lines = self.lines.iter().enumerate();
        let busiest = lines.max_by_key(|(_, line)| line.busy);
        let (index, line) = busiest.expect("there is a server");
        (name(scenario, index), line.busy)
    }

    /// Ends the window of each link's backlog. Returns the trends that are not steady.
    pub fn end_windows(&mut self, scenario: &Scenario) -> Vec<(String, Trend)> {
        let lines = self.lines.iter_mut();
        let trends = lines.map(|line| line.backlog.end_window()).enumerate();
        let trends = trends.filter(|(_, trend)| *trend != Trend::Steady);
        trends
            .map(|(index, trend)| (name(scenario, index), trend))
            .collect()
    }
}

/// Returns the name of the link to which a line belongs.
fn name(scenario: &Scenario, index: usize) -> String {
    let sites = scenario.sites.len();
    let site = |site: usize| &scenario.sites[site].name;
    match index.checked_sub(sites * sites) {
        Some(port) => format!(
            "network of {}",
            scenario.server_name(port % scenario.servers())
        ),
        None => format!(
            "network from {} to {}",
            site(index / sites),
            site(index % sites)
        ),
    }
}

/// Returns the number of packets for a message. An empty message takes one packet.
pub fn packets(link: &Link, bytes: u64) -> u64 {
    let payload = link.packet_bytes.min(link.mss_bytes);
    bytes.div_ceil(payload).max(1)
}

/// Returns the time that the link needs to transmit `bytes`.
fn transmission(link: &Link, bytes: u64) -> u64 {
    (bytes as f64 * 8_000.0 / link.mbit) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(packet_bytes: u64) -> Link {
        Link {
            latency_ms: 1.0,
            jitter_ms: 0.0,
            mbit: 8.0,
            packet_bytes,
            mss_bytes: 1_460,
            mtu_bytes: 1_500,
            packet_acks: false,
        }
    }

    #[test]
    fn a_message_is_split_into_packets_that_fit() {
        assert_eq!(packets(&link(100), 15_000), 150);
        assert_eq!(packets(&link(1_000), 15_000), 15);
        assert_eq!(packets(&link(9_000), 15_000), 11, "the MSS is less");
        assert_eq!(packets(&link(100), 0), 1);
    }

    #[test]
    fn eight_megabits_are_a_byte_in_a_microsecond() {
        assert_eq!(transmission(&link(100), 1_000), 1_000_000);
    }
}
