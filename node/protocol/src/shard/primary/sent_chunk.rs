//! The last chunk of a full copy or a delta that was sent to a copy, so that a repeated request does not get it again.
//!
//! A copy repeats its request after a timeout, because it cannot tell a slow link from a lost chunk. The primary can. A shard's
//! messages arrive in order in both directions. So once the copy has answered a pulse that was sent after the chunk, a further request
//! for that chunk means that the chunk was lost or refused. An earlier request may just have crossed the chunk, and is ignored.
//!
//! Ignoring a request is safe, because it is the same as losing it. If messages are reordered, a chunk is sent twice, which is also safe.

use crate::shard::effect::Context;
use crate::shard::local::LocalCopy;
use crate::store::CopyProgress;
use crate::time::Instant;

/// A copy that answers no beacons gets its chunk again after this many intervals.
const IN_FLIGHT_INTERVALS_MAX: u64 = 300;

#[derive(Clone, Debug)]
pub struct SentChunk {
    pub continues: CopyProgress,
    pub at: Instant,
}

impl SentChunk {
    /// Whether this is the chunk that the copy asks for, and it may still arrive. Holds only at the moment when the request arrives.
    /// `answered_beacon`: when the newest beacon that the copy has answered was sent.
    pub fn is_in_flight(
        &self,
        local: &LocalCopy,
        context: &Context<'_>,
        answered_beacon: Option<Instant>,
        requested: &CopyProgress,
    ) -> bool {
        // Without beacons nothing would show a loss.
        let sends_beacons = context.lease.beacon(context.now).is_some();
        let limit = local.interval().scale(IN_FLIGHT_INTERVALS_MAX, 1);
        self.continues == *requested
            && sends_beacons
            && answered_beacon.is_none_or(|sent| sent <= self.at)
            && context.now.since(self.at) < limit
    }
}
