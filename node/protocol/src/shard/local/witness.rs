//! A copy as witness: how long it stands by what it answered to the beacons of a primary.
//!
//! A copy that answered a beacon stands by it for the lease that the beacon asked for and the drift allowance, from when it
//! answered; until then it does not let itself be sealed. What an earlier process of it answered it does not know, so it waits after
//! its start, too. Beacons are the pulses of a primary, and the answers the acknowledgements of its copies.

use crate::shard::message::{Beacon, BeaconAnswer};
use crate::tables::ClusterSettings;
use crate::time::{Duration, Instant};
use understudy_proto::Epoch;

/// How long a copy stands by an answer, from when it gave it.
fn grace(lease: Duration) -> Duration {
    lease + ClusterSettings::drift_allowance(lease)
}

/// What a copy remembers of the beacons of its primaries.
#[derive(Debug)]
pub struct Witness {
    /// When the process started, as far as this copy knows.
    started: Instant,
    /// Until then it stands by what it answered.
    stands_until: Instant,
    /// Since when, and in which epoch, all beacons said that the primary has no lease, and what the last one asked for.
    leaseless: Option<(Epoch, Instant, Duration)>,
    /// Beacons of that epoch are answered no more.
    silent_in: Option<Epoch>,
}

impl Witness {
    pub fn new(now: Instant) -> Witness {
        Witness {
            started: now,
            stands_until: Instant::ZERO,
            leaseless: None,
            silent_in: None,
        }
    }

    /// `able`: the copy could stand by an answer. `None`: the beacon gets none.
    pub fn answer(
        &mut self,
        epoch: Epoch,
        beacon: &Beacon,
        able: bool,
        now: Instant,
    ) -> Option<BeaconAnswer> {
        self.hear(epoch, beacon, now);
        if !able || self.silent_in == Some(epoch) {
            return None;
        }
        self.stands_until = self.stands_until.max(now + grace(beacon.lease));
        Some(BeaconAnswer {
            sent: beacon.sent,
            lease: beacon.lease,
        })
    }

    /// Whether it lets itself be sealed for that epoch. `longest`: the longest lease that a beacon ever asked for.
    pub fn may_be_sealed(&mut self, epoch: Epoch, longest: Duration, now: Instant) -> bool {
        let over = self.grace_is_over(longest, now);
        if !over {
            self.fall_silent(epoch, now);
        }
        over
    }

    fn hear(&mut self, epoch: Epoch, beacon: &Beacon, now: Instant) {
        if beacon.leased {
            self.leaseless = None;
            return;
        }
        let since = match self.leaseless {
            Some((known, since, _)) if known == epoch => since,
            _ => now,
        };
        self.leaseless = Some((epoch, since, beacon.lease));
    }

    fn grace_is_over(&self, longest: Duration, now: Instant) -> bool {
        let earlier = now >= self.started + grace(longest);
        earlier && now >= self.stands_until
    }

    /// The managers ask, and for one lease the primary said that it has none: it gets no more answers, so that the grace of
    /// the last one ends. A seal for the primary's own epoch is late: no failover follows it that would end the silence.
    fn fall_silent(&mut self, sealed_for: Epoch, now: Instant) {
        if let Some((epoch, since, lease)) = self.leaseless
            && epoch < sealed_for
            && now.since(since) >= lease
        {
            self.silent_in = Some(epoch);
        }
    }
}
