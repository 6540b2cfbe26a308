//! Remembers the last chunk of a snapshot or a delta that was sent to a follower, so that a retried request does not
//! resend it needlessly.
//!
//! A follower retries its request after a timeout, because it cannot distinguish a slow link from a lost chunk. The
//! primary can. A shard's messages arrive in order in both directions. So once the follower has responded to a
//! heartbeat (pulse) that was sent after the chunk, a further request for that chunk means that the chunk was lost or
//! rejected. An earlier request may just have crossed the chunk, and is ignored.
//!
//! Ignoring a request is safe, because it is the same as losing it. If messages are reordered, a chunk is sent twice,
//! which is also safe.

use crate::shard::step::Step;
use crate::store::SnapshotProgress;
use crate::time::Instant;

/// A follower that responds to no lease requests (beacons) gets its chunk again after this many heartbeat intervals.
const IN_FLIGHT_INTERVALS_MAX: u64 = 300;

#[derive(Clone, Debug)]
pub struct SentChunk {
    /// The point of the transfer from which the chunk continues.
    pub starts_at: SnapshotProgress,
    pub sent_at: Instant,
}

impl SentChunk {
    /// Whether this is the requested chunk, and it may still arrive. The result is valid only at the moment when the
    /// request arrives. `answered_beacon` is the send time of the newest beacon to which the follower has responded.
    pub fn is_in_flight(
        &self,
        step: &Step<'_>,
        answered_beacon: Option<Instant>,
        requested: &SnapshotProgress,
    ) -> bool {
        // Without beacons nothing would show a loss.
        let sends_beacons = step.lease.beacon_lease(step.now).is_some();
        let limit = step.interval().scale(IN_FLIGHT_INTERVALS_MAX, 1);
        self.starts_at == *requested
            && sends_beacons
            && answered_beacon.is_none_or(|sent| sent <= self.sent_at)
            && step.now.since(self.sent_at) < limit
    }
}
