//! The permit for sending large messages to a subscriber. Each stream encodes its own messages, so thousands of
//! concurrent sends would exhaust the memory.

use super::stream::SEND_TIMEOUT;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// A permit and the time of its acquisition. A subscriber that stays slow continues without a permit, because it has
/// only a few small messages in memory.
pub struct SendPermit(pub Option<(OwnedSemaphorePermit, Instant)>);

impl SendPermit {
    pub fn release_if_slow(&mut self) {
        self.0.take_if(|(_, since)| since.elapsed() >= SEND_TIMEOUT);
    }
}
