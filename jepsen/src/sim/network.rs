//! The network between all endpoints: what is sent arrives late, twice, in another order, or not at all.
//!
//! Cuts are counted for each direction of each pair, so that faults may overlap and heal one by one.

use crate::dice::{Dice, Purpose};
use std::collections::BTreeMap;
use std::fmt;

/// Who sends and receives.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Endpoint {
    Node(usize),
    Manager(usize),
    /// A manager from before a recovery, at the address of that one.
    Former(usize),
    Client(usize),
    /// Of a distribution.
    Subscriber(usize),
    Publisher(usize),
    Relay(usize),
}

impl Endpoint {
    /// Whether it is no server of the cluster.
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

/// How bad the whole network is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Noise {
    pub loss_permille: u32,
    pub repeat_permille: u32,
    pub delay_max_us: u64,
}

#[derive(Debug)]
pub struct Network {
    dice: Dice,
    cuts: BTreeMap<(Endpoint, Endpoint), u32>,
    /// Links that lose much by themselves, in thousandths.
    flaky: BTreeMap<(Endpoint, Endpoint), u32>,
    /// What single links take longer, for each reason that there is.
    slow: BTreeMap<(Endpoint, Endpoint), Vec<u64>>,
    /// Bytes a second of the links whose bandwidth is limited. The sending node applies the limit (`node/links.rs`).
    bandwidths: BTreeMap<(Endpoint, Endpoint), u64>,
    noises: Vec<Noise>,
    delay_min_us: u64,
    delay_max_us: u64,
}

impl Network {
    pub fn new(seed: u64) -> Network {
        let mut dice = Dice::new(seed, Purpose::Network, 0);
        let delay_min_us = dice.between(50, 500);
        let delay_max_us = delay_min_us + dice.between(100, 5_000);
        Network {
            dice,
            cuts: BTreeMap::new(),
            flaky: BTreeMap::new(),
            slow: BTreeMap::new(),
            bandwidths: BTreeMap::new(),
            noises: Vec::new(),
            delay_min_us,
            delay_max_us,
        }
    }

    /// What comes next is left to other dice.
    pub fn draw_anew(&mut self, seed: u64) {
        self.dice = Dice::new(seed, Purpose::Network, 0);
    }

    /// The delays after which the message arrives: none when it is lost, two when it is repeated.
    pub fn send(&mut self, from: Endpoint, to: Endpoint) -> [Option<u64>; 2] {
        // Always the same number of draws, so that a cut does not shift what follows.
        let (loss, repeat) = (self.dice.below(1_000), self.dice.below(1_000));
        let first = self.dice.between(self.delay_min_us, self.delay_max_us);
        let longer = self.slow.get(&(from, to));
        let first = first + longer.map_or(0, |longer| longer.iter().sum());
        let (extra, second) = (self.dice.word(), self.dice.word());
        let noise = self.noises.last().copied();
        let slow = |word: u64| noise.map_or(0, |noise| word % (noise.delay_max_us + 1));
        let flaky = self.flaky.get(&(from, to)).copied().unwrap_or(0);
        if loss < u64::from(flaky) {
            return [None, None];
        }
        if !self.reaches(from, to) || noise.is_some_and(|n| loss < u64::from(n.loss_permille)) {
            return [None, None];
        }
        let again = noise.is_some_and(|n| repeat < u64::from(n.repeat_permille));
        [
            Some(first + slow(extra)),
            again.then(|| first + slow(second)),
        ]
    }

    pub fn reaches(&self, from: Endpoint, to: Endpoint) -> bool {
        !self.cuts.contains_key(&(from, to))
    }

    pub fn cut(&mut self, from: Endpoint, to: Endpoint) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    pub fn mend(&mut self, from: Endpoint, to: Endpoint) {
        if let Some(count) = self.cuts.get_mut(&(from, to)) {
            *count -= 1;
            if *count == 0 {
                self.cuts.remove(&(from, to));
            }
        }
    }

    /// From now on the link loses so much; `None`: nothing by itself.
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
        if let Some(longer) = self.slow.get_mut(&(from, to))
            && let Some(at) = longer.iter().position(|us| *us == by_us)
        {
            longer.remove(at);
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

    pub fn take_noise(&mut self, noise: Noise) {
        if let Some(at) = self.noises.iter().position(|n| *n == noise) {
            self.noises.remove(at);
        }
    }

    /// Everything works from now on.
    pub fn heal(&mut self) {
        self.cuts.clear();
        self.flaky.clear();
        self.slow.clear();
        self.bandwidths.clear();
        self.noises.clear();
    }
}
