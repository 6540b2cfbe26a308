//! The network between sandboxes: one thread that forwards every packet, and may drop, delay, duplicate or reorder it.
//!
//! A fault is a rule for a set of directed links. The effects of rules add up, and each rule counts the packets that it
//! affected. Only IPv4 is forwarded; other packets are the devices' own control traffic.

mod redirects;

use crate::rng::SeededRng;
use anyhow::Context;
use redirects::Redirects;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Pid;
use std::collections::{BinaryHeap, HashMap};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The name of the thread that carries the packets.
pub const THREAD: &str = "network";
/// The longest sleep of the thread, so that it notices the stop flag.
const SLEEP_MAX: Duration = Duration::from_millis(50);
/// The maximum number of packets read from one device before moving to the next.
const BATCH_PACKETS: usize = 64;
const PACKET_BYTES_MAX: usize = 1 << 16;
/// The limit for delayed packets. Further packets are dropped, as in a router.
const HELD_BYTES_MAX: usize = 64 << 20;
/// The queue of a rate-limited link, as transmission time. Further packets are dropped.
const RATE_QUEUE: Duration = Duration::from_millis(400);
/// The extra delay of a reordered packet.
const REORDER_BY: Duration = Duration::from_millis(8);

/// The faults applied to the packets of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rule {
    /// Drops all packets.
    pub cut: bool,
    pub delay: Duration,
    /// The maximum random delay added to each packet.
    pub jitter: Duration,
    pub loss_permille: u32,
    pub duplicate_permille: u32,
    /// The share of packets that are delayed behind later ones.
    pub reorder_permille: u32,
    /// The rate limit; 0 means unlimited.
    pub bytes_per_second: u64,
    /// All links from one sender share the rate and one queue.
    pub shared_uplink: bool,
}

/// A directed link, by the numbers of its ends.
pub type Link = (usize, usize);

struct InstalledRule {
    id: u64,
    links: Vec<Link>,
    rule: Rule,
    affected: u64,
    /// For a rate limit: the time at which each link is idle again.
    free_at: Vec<Instant>,
}

#[derive(Default)]
struct Rules {
    all: Vec<InstalledRule>,
    next_id: u64,
}

/// The network's counters.
#[derive(Clone, Copy, Default, Debug)]
pub struct Traffic {
    pub packets: u64,
    pub bytes: u64,
    /// Packets dropped by the harness itself, because its buffer was full or a device refused them.
    pub overflowed: u64,
}

#[derive(Default)]
struct Shared {
    rules: Mutex<Rules>,
    redirects: Mutex<Redirects>,
    traffic: Mutex<Traffic>,
    stop: AtomicBool,
    /// The error that ended the thread, if any.
    error: Mutex<Option<String>>,
}

pub struct Network {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    /// The kernel's id of the thread.
    pub(crate) thread_id: Pid,
}

impl Network {
    /// Connects the devices, each given with its address. Links refer to them by their index in `ends`.
    pub fn start(ends: Vec<(Ipv4Addr, OwnedFd)>, rng: SeededRng) -> anyhow::Result<Network> {
        let shared: Arc<Shared> = Arc::default();
        let (addresses, devices) = ends.into_iter().unzip();
        let mut forwarder = Forwarder {
            shared: shared.clone(),
            addresses,
            devices,
            rng,
            delayed: BinaryHeap::new(),
            held_bytes: 0,
            order: 0,
        };
        let (sender, receiver) = std::sync::mpsc::channel();
        let work = move || {
            let _ = sender.send(rustix::thread::gettid());
            if let Err(error) = forwarder.run() {
                *lock(&forwarder.shared.error) = Some(format!("{error:#}"));
            }
        };
        let thread = std::thread::Builder::new().name(THREAD.to_string());
        let thread = Some(thread.spawn(work)?);
        Ok(Network {
            shared,
            thread,
            thread_id: receiver.recv()?,
        })
    }

    /// Applies the rule to these links, and returns its id for `remove`.
    pub fn install(&self, links: Vec<Link>, rule: Rule) -> u64 {
        let mut rules = lock(&self.shared.rules);
        rules.next_id += 1;
        let id = rules.next_id;
        let free_at = vec![Instant::now(); links.len()];
        rules.all.push(InstalledRule {
            id,
            links,
            rule,
            affected: 0,
            free_at,
        });
        id
    }

    /// Removes a rule, and returns the number of packets that it affected.
    pub fn remove(&self, id: u64) -> u64 {
        let mut rules = lock(&self.shared.rules);
        let Some(index) = rules.all.iter().position(|installed| installed.id == id) else {
            return 0;
        };
        rules.all.remove(index).affected
    }

    /// Returns the number of packets that the rule has affected so far.
    pub fn affected(&self, id: u64) -> u64 {
        let rules = lock(&self.shared.rules);
        let installed = rules.all.iter().find(|installed| installed.id == id);
        installed.map_or(0, |installed| installed.affected)
    }

    /// From now on, new connections to each key reach the machine whose address is the value. Returns false if other redirects
    /// are installed.
    pub fn redirect(&self, redirects: HashMap<Ipv4Addr, Ipv4Addr>) -> bool {
        lock(&self.shared.redirects).install(redirects)
    }

    /// Stops redirecting new connections, and returns how many were redirected. Those stay with the wrong machine.
    pub fn end_redirects(&self) -> u64 {
        lock(&self.shared.redirects).remove()
    }

    pub fn traffic(&self) -> Traffic {
        *lock(&self.shared.traffic)
    }

    /// Returns the error that stopped forwarding, if any.
    pub fn broken(&self) -> Option<String> {
        lock(&self.shared.error).clone()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A delayed packet. The ordering is reversed, because `BinaryHeap` is a max-heap.
struct DelayedPacket {
    due: Instant,
    /// A sequence number, so that packets with the same due time keep their order.
    order: u64,
    to: usize,
    packet: Vec<u8>,
}

impl Ord for DelayedPacket {
    fn cmp(&self, other: &DelayedPacket) -> std::cmp::Ordering {
        (other.due, other.order).cmp(&(self.due, self.order))
    }
}

impl PartialOrd for DelayedPacket {
    fn partial_cmp(&self, other: &DelayedPacket) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &DelayedPacket) -> bool {
        self.order == other.order
    }
}

impl Eq for DelayedPacket {}

struct Forwarder {
    shared: Arc<Shared>,
    addresses: Vec<Ipv4Addr>,
    devices: Vec<OwnedFd>,
    rng: SeededRng,
    delayed: BinaryHeap<DelayedPacket>,
    held_bytes: usize,
    /// The sequence number of the last delayed packet.
    order: u64,
}

impl Forwarder {
    fn run(&mut self) -> anyhow::Result<()> {
        let mut packet = vec![0; PACKET_BYTES_MAX];
        while !self.shared.stop.load(Ordering::SeqCst) {
            let ready = self.wait()?;
            for from in ready {
                self.read_batch(from, &mut packet)?;
            }
            self.deliver_due();
        }
        Ok(())
    }

    /// Waits until a device is readable or a delayed packet is due. Returns the readable devices.
    fn wait(&self) -> anyhow::Result<Vec<usize>> {
        let due = self.delayed.peek().map(|held| held.due);
        let timeout = due.map_or(SLEEP_MAX, |due| {
            SLEEP_MAX.min(due.saturating_duration_since(Instant::now()))
        });
        let mut polled: Vec<PollFd<'_>> = self
            .devices
            .iter()
            .map(|device| PollFd::new(device, PollFlags::IN))
            .collect();
        let timeout = Timespec {
            tv_sec: 0,
            tv_nsec: timeout.as_nanos() as _,
        };
        match poll(&mut polled, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error).context("waiting for packets"),
        }
        let ready = polled.iter().enumerate();
        let ready = ready.filter(|(_, polled)| !polled.revents().is_empty());
        Ok(ready.map(|(index, _)| index).collect())
    }

    fn read_batch(&mut self, from: usize, packet: &mut [u8]) -> anyhow::Result<()> {
        for _ in 0..BATCH_PACKETS {
            let length = match rustix::io::read(&self.devices[from], &mut *packet) {
                Ok(length) => length,
                Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => return Ok(()),
                Err(error) => return Err(error).context("reading a packet"),
            };
            lock(&self.shared.redirects).translate(&mut packet[..length]);
            if let Some(to) = self.destination(&packet[..length]) {
                self.forward((from, to), &packet[..length]);
            }
        }
        Ok(())
    }

    fn destination(&self, packet: &[u8]) -> Option<usize> {
        let address: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
        if packet[0] >> 4 != 4 {
            return None;
        }
        let address = Ipv4Addr::from(address);
        self.addresses.iter().position(|known| *known == address)
    }

    fn forward(&mut self, link: Link, packet: &[u8]) {
        {
            let mut traffic = lock(&self.shared.traffic);
            traffic.packets += 1;
            traffic.bytes += packet.len() as u64;
        }
        let now = Instant::now();
        let arrivals = {
            let mut rules = lock(&self.shared.rules);
            rules.arrivals(link, packet.len(), now, &mut self.rng)
        };
        for due in arrivals {
            match due <= now {
                true => self.deliver(link.1, packet),
                false => self.hold(due, link.1, packet),
            }
        }
    }

    fn hold(&mut self, due: Instant, to: usize, packet: &[u8]) {
        if self.held_bytes + packet.len() > HELD_BYTES_MAX {
            lock(&self.shared.traffic).overflowed += 1;
            return;
        }
        self.held_bytes += packet.len();
        self.order += 1;
        self.delayed.push(DelayedPacket {
            due,
            order: self.order,
            to,
            packet: packet.to_vec(),
        });
    }

    fn deliver_due(&mut self) {
        let now = Instant::now();
        while self.delayed.peek().is_some_and(|held| held.due <= now) {
            let Some(held) = self.delayed.pop() else {
                return;
            };
            self.held_bytes -= held.packet.len();
            self.deliver(held.to, &held.packet);
        }
    }

    fn deliver(&mut self, to: usize, packet: &[u8]) {
        // The device is down while its sandbox is being set up. TCP tolerates the loss.
        if rustix::io::write(&self.devices[to], packet).is_err() {
            lock(&self.shared.traffic).overflowed += 1;
        }
    }
}

impl Rules {
    /// Applies the rules to a packet. Returns one arrival time per delivery: none if dropped, several if duplicated.
    fn arrivals(
        &mut self,
        link: Link,
        length: usize,
        now: Instant,
        rng: &mut SeededRng,
    ) -> smallvec::SmallVec<Instant, 2> {
        let mut due = now;
        let mut copies = 1;
        for installed in &mut self.all {
            let Some(index) = installed.links.iter().position(|other| *other == link) else {
                continue;
            };
            let rule = installed.rule;
            let lost = rule.cut || rng.permille(rule.loss_permille);
            let doubled = rng.permille(rule.duplicate_permille);
            let reordered = rng.permille(rule.reorder_permille);
            let mut delay = rule.delay;
            if rule.jitter > Duration::ZERO {
                delay += Duration::from_micros(rng.below(rule.jitter.as_micros() as u64 + 1));
            }
            if reordered {
                delay += REORDER_BY;
            }
            let mut dropped = lost;
            if let Some(send_time) = transmission_time(length, rule.bytes_per_second) {
                let uplink = installed.links.iter().position(|other| other.0 == link.0);
                let index = uplink.filter(|_| rule.shared_uplink).unwrap_or(index);
                let begins = installed.free_at[index].max(now);
                if begins.duration_since(now) > RATE_QUEUE {
                    dropped = true;
                } else {
                    installed.free_at[index] = begins + send_time;
                    delay += installed.free_at[index] - now;
                }
            }
            if dropped || doubled || delay > Duration::ZERO {
                installed.affected += 1;
            }
            if dropped {
                return smallvec::SmallVec::new();
            }
            copies += usize::from(doubled);
            due += delay;
        }
        std::iter::repeat_n(due, copies).collect()
    }
}

/// The transmission time of a packet, or `None` if the rate is unlimited.
fn transmission_time(length: usize, bytes_per_second: u64) -> Option<Duration> {
    let nanos = (length as u64 * 1_000_000_000).checked_div(bytes_per_second)?;
    Some(Duration::from_nanos(nanos))
}

/// Ignores poisoning: each guarded value is consistent between any two calls.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
