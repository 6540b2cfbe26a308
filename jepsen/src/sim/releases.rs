//! The release that each member runs. In some worlds, some members begin with release 558b942 and come back with the
//! current one after a restart, so the feature level rises during the run, or never.
//!
//! In worlds without `Releases`, no member reports its feature level, and all behave as in release 558b942.

use crate::dice::{Purpose, SeededRng};
use understudy_protocol::features::FeatureLevel;

const VERSIONS_PERMILLE: u32 = 150;
/// The managers' bits follow those of the nodes.
const FIRST_MANAGER: usize = 32;

#[derive(Clone, Copy, Debug)]
pub struct Releases {
    /// A bit for each member that begins with release 558b942.
    old: u64,
}

impl Releases {
    /// Returns `Some` for `VERSIONS_PERMILLE` of the worlds. In those, none, a quarter or half of the members begin
    /// with release 558b942.
    pub fn draw(seed: u64) -> Option<Releases> {
        let mut rng = SeededRng::new(seed, Purpose::Versions, 0);
        let enabled = rng.permille(VERSIONS_PERMILLE);
        let half = rng.next_u64();
        let old = *rng.pick(&[0, half & half.rotate_left(7), half]);
        enabled.then_some(Releases { old })
    }

    /// All members begin with the current release.
    pub fn newest() -> Releases {
        Releases { old: 0 }
    }

    /// Returns the feature level of a node's process. `run` counts the node's processes, including this one.
    pub fn of_node(self, node: usize, run: u64) -> FeatureLevel {
        self.level(node, run)
    }

    pub fn of_manager(self, manager: usize, run: u64) -> FeatureLevel {
        self.level(FIRST_MANAGER + manager, run)
    }

    fn level(self, bit: usize, run: u64) -> FeatureLevel {
        match run == 1 && self.old >> bit & 1 == 1 {
            true => FeatureLevel::RELEASED,
            false => FeatureLevel::KNOWN,
        }
    }
}
