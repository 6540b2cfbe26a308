//! The simulated network, which delays, duplicates, reorders and drops packets.
//!
//! Partitions are reference-counted for each direction of each link, so faults can overlap and end independently.

use crate::rng::{Purpose, SeededRng};
use std::collections::BTreeMap;
use std::fmt;

/// A sender or receiver of packets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Endpoint {
    Node(usize),
    Manager(usize),
    /// A manager from before a recovery, at the address of the manager with this index.
    Former(usize),
    Client(usize),
    /// Subscribers, publishers and relays belong to the distribution.
    Subscriber(usize),
    Publisher(usize),
    Relay(usize),
}

impl Endpoint {
    /// Returns whether the endpoint is neither a node nor a manager.
    pub fn is_client(self) -> bool {
        !matches!(
            self,
            Endpoint::Node(_) | Endpoint::Manager(_) | Endpoint::Former(_)
        )
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Node(number) => write!(f, "n{}", number + 1),
            Endpoint::Manager(number) => write!(f, "m{}", number + 1),
            Endpoint::Former(number) => write!(f, "f{}", number + 1),
            Endpoint::Client(number) => write!(f, "c{}", number + 1),
            Endpoint::Subscriber(number) => write!(f, "u{}", number + 1),
            Endpoint::Publisher(number) => write!(f, "p{}", number + 1),
            Endpoint::Relay(number) => write!(f, "r{}", number + 1),
        }
    }
}

/// One direction of a connection: the sender, and the receiver.
pub type Link = (Endpoint, Endpoint);

/// Loss, duplication and delay on all links.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Noise {
    pub loss_permille: u32,
    pub repeat_permille: u32,
    pub delay_max_us: u64,
}

#[derive(Debug)]
pub struct Network {
    rng: SeededRng,
    partitions: BTreeMap<Link, u32>,
    /// The loss rate of single lossy links, in permille.
    flaky: BTreeMap<Link, u32>,
    /// The extra delays of single links, one for each active cause.
    slow: BTreeMap<Link, Vec<u64>>,
    /// Bytes a second of the links whose bandwidth is limited. The sending node applies the limit (`node/links.rs`).
    bandwidths: BTreeMap<Link, u64>,
    noises: Vec<Noise>,
    delay_min_us: u64,
    delay_max_us: u64,
}

impl Network {
    pub fn new(seed: u64) -> Network {
        let mut rng = SeededRng::new(seed, Purpose::Network, 0);
        let delay_min_us = rng.between(50, 500);
        let delay_max_us = delay_min_us + rng.between(100, 5_000);
        Network {
            rng,
            partitions: BTreeMap::new(),
            flaky: BTreeMap::new(),
            slow: BTreeMap::new(),
            bandwidths: BTreeMap::new(),
            noises: Vec::new(),
            delay_min_us,
            delay_max_us,
        }
    }

    /// Replaces the random stream, for an alternative future.
    pub fn reseed(&mut self, seed: u64) {
        self.rng = SeededRng::new(seed, Purpose::Network, 0);
    }

    /// Returns the delays after which a packet arrives: none if it is lost, two if it is duplicated.
    pub fn send(&mut self, from: Endpoint, to: Endpoint) -> [Option<u64>; 2] {
        // The number of draws is constant, so that a partition does not shift later draws.
        let (loss, repeat) = (self.rng.below(1_000), self.rng.below(1_000));
        let first = self.rng.between(self.delay_min_us, self.delay_max_us);
        let extra_delays = self.slow.get(&(from, to));
        let first = first + extra_delays.map_or(0, |extra_delays| extra_delays.iter().sum());
        let (extra, second) = (self.rng.next_u64(), self.rng.next_u64());
        let noise = self.noises.last().copied();
        let slow = |random: u64| noise.map_or(0, |noise| random % (noise.delay_max_us + 1));
        let flaky = self.flaky.get(&(from, to)).copied().unwrap_or(0);
        if loss < u64::from(flaky) {
            return [None, None];
        }
        if !self.reaches(from, to) || noise.is_some_and(|n| loss < u64::from(n.loss_permille)) {
            return [None, None];
        }
        let duplicated = noise.is_some_and(|n| repeat < u64::from(n.repeat_permille));
        [
            Some(first + slow(extra)),
            duplicated.then(|| first + slow(second)),
        ]
    }

    pub fn reaches(&self, from: Endpoint, to: Endpoint) -> bool {
        !self.partitions.contains_key(&(from, to))
    }

    pub fn disconnect(&mut self, from: Endpoint, to: Endpoint) {
        *self.partitions.entry((from, to)).or_default() += 1;
    }

    pub fn reconnect(&mut self, from: Endpoint, to: Endpoint) {
        if let Some(count) = self.partitions.get_mut(&(from, to)) {
            *count -= 1;
            if *count == 0 {
                self.partitions.remove(&(from, to));
            }
        }
    }

    /// Sets the link's loss rate, or removes it for `None`.
    pub fn set_flaky(&mut self, from: Endpoint, to: Endpoint, loss_permille: Option<u32>) {
        match loss_permille {
            Some(loss) => self.flaky.insert((from, to), loss),
            None => self.flaky.remove(&(from, to)),
        };
    }

    pub fn slow_down(&mut self, from: Endpoint, to: Endpoint, by_us: u64) {
        self.slow.entry((from, to)).or_default().push(by_us);
    }

    pub fn speed_up(&mut self, from: Endpoint, to: Endpoint, by_us: u64) {
        if let Some(delays) = self.slow.get_mut(&(from, to))
            && let Some(at) = delays.iter().position(|us| *us == by_us)
        {
            delays.remove(at);
        }
    }

    pub fn limit_bandwidth(&mut self, from: Endpoint, to: Endpoint, bytes_per_second: u64) {
        self.bandwidths.insert((from, to), bytes_per_second);
    }

    pub fn bandwidth(&self, from: Endpoint, to: Endpoint) -> Option<u64> {
        self.bandwidths.get(&(from, to)).copied()
    }

    pub fn add_noise(&mut self, noise: Noise) {
        self.noises.push(noise);
    }

    pub fn remove_noise(&mut self, noise: Noise) {
        if let Some(at) = self.noises.iter().position(|n| *n == noise) {
            self.noises.remove(at);
        }
    }

    /// Removes all network faults.
    pub fn heal(&mut self) {
        self.partitions.clear();
        self.flaky.clear();
        self.slow.clear();
        self.bandwidths.clear();
        self.noises.clear();
    }
}
