//! Addresses that lead to the wrong machine, as a stale DNS record does after pods have swapped their addresses.
//!
//! While a redirect is installed, each new TCP connection to its address reaches another machine. The connection stays with that
//! machine after the redirect is removed, just as a real connection does when the DNS record is corrected. Only a new connection
//! reaches the right machine again.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddrV4};

const TCP: u8 = 6;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const IP_HEADER_BYTES_MIN: usize = 20;
const TCP_HEADER_BYTES_MIN: usize = 20;
/// Offsets in the IPv4 header.
const PROTOCOL_AT: usize = 9;
const IP_CHECKSUM_AT: usize = 10;
const ADDRESSES_AT: usize = 12;
/// Offsets in the TCP header.
const FLAGS_AT: usize = 13;
const TCP_CHECKSUM_AT: usize = 16;

/// One direction of a connection: source and destination.
type Flow = (SocketAddrV4, SocketAddrV4);

#[derive(Default)]
pub(super) struct Redirects {
    /// The address that a caller dials, and the machine that it reaches.
    installed: HashMap<Ipv4Addr, Ipv4Addr>,
    /// Connections that the installed redirects have affected.
    redirected: u64,
    /// Both directions of each redirected connection, before and after translation. The number of ports bounds the size.
    flows: HashMap<Flow, Flow>,
}

impl Redirects {
    /// Returns false, and changes nothing, if other redirects are installed.
    pub(super) fn install(&mut self, redirects: HashMap<Ipv4Addr, Ipv4Addr>) -> bool {
        let free = self.installed.is_empty();
        if free {
            self.installed = redirects;
        }
        free
    }

    /// Returns how many connections were redirected.
    pub(super) fn remove(&mut self) -> u64 {
        self.installed.clear();
        std::mem::take(&mut self.redirected)
    }

    /// Rewrites the addresses of a packet that belongs to a redirected connection.
    pub(super) fn translate(&mut self, packet: &mut [u8]) {
        if self.installed.is_empty() && self.flows.is_empty() {
            return;
        }
        let Some((flow, tcp_at)) = flow_of(packet) else {
            return;
        };
        if packet[tcp_at + FLAGS_AT] & (SYN | ACK) == SYN {
            self.on_connect(flow);
        }
        if let Some((source, destination)) = self.flows.get(&flow) {
            set_addresses(packet, tcp_at, *source.ip(), *destination.ip());
        }
    }

    fn on_connect(&mut self, (caller, dialled): Flow) {
        // The caller reuses the ports of an earlier connection.
        if let Some((source, destination)) = self.flows.remove(&(caller, dialled)) {
            self.flows.remove(&(destination, source));
        }
        self.flows.remove(&(dialled, caller));
        let Some(reached) = self.installed.get(dialled.ip()) else {
            return;
        };
        // A caller may reach itself. The kernel drops packets that arrive with its own address as their source.
        let source = match reached == caller.ip() {
            true => SocketAddrV4::new(*dialled.ip(), caller.port()),
            false => caller,
        };
        let destination = SocketAddrV4::new(*reached, dialled.port());
        self.flows.insert((caller, dialled), (source, destination));
        self.flows.insert((destination, source), (dialled, caller));
        self.redirected += 1;
    }
}

/// Returns the flow and the offset of the TCP header, or `None` for anything but TCP over IPv4.
fn flow_of(packet: &[u8]) -> Option<(Flow, usize)> {
    let tcp_at = usize::from(packet.first()? & 0x0f) * 4;
    let complete = tcp_at >= IP_HEADER_BYTES_MIN && packet.len() >= tcp_at + TCP_HEADER_BYTES_MIN;
    if !complete || packet[0] >> 4 != 4 || packet[PROTOCOL_AT] != TCP {
        return None;
    }
    let endpoint = |address_at: usize, port_at: usize| {
        let address = u32::from(u16_at(packet, address_at)) << 16;
        let address = address | u32::from(u16_at(packet, address_at + 2));
        SocketAddrV4::new(address.into(), u16_at(packet, port_at))
    };
    let flow = (
        endpoint(ADDRESSES_AT, tcp_at),
        endpoint(ADDRESSES_AT + 4, tcp_at + 2),
    );
    Some((flow, tcp_at))
}

/// Both checksums cover the addresses. They are one's complement sums, so each is corrected by the difference.
fn set_addresses(packet: &mut [u8], tcp_at: usize, source: Ipv4Addr, destination: Ipv4Addr) {
    let addresses = [source.octets(), destination.octets()].concat();
    let offsets = (0..addresses.len()).step_by(2);
    let difference: u32 = offsets
        .map(|at| u32::from(!u16_at(packet, ADDRESSES_AT + at)) + u32::from(u16_at(&addresses, at)))
        .sum();
    packet[ADDRESSES_AT..][..addresses.len()].copy_from_slice(&addresses);
    for at in [IP_CHECKSUM_AT, tcp_at + TCP_CHECKSUM_AT] {
        let mut sum = u32::from(!u16_at(packet, at)) + difference;
        while sum > 0xffff {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        packet[at..at + 2].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    }
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}
