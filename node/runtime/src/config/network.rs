//! The timeouts of connections between servers, and of the connections that a server accepts.

use super::section::section;
use serde::{Deserialize, Serialize};
use std::time::Duration;

section! {
    /// When a connection counts as broken. None of these limits how long a transfer may take.
    pub struct Network {
        /// A connection to another server is pinged after this much silence, and closed if the ping gets no response
        /// within the same time. Connections between managers use half of this value.
        keepalive_ms: u64 = 2_000 => 100..=600_000,
        /// The ping timeout on connections where a ping can be delayed by bulk data. These are all incoming
        /// connections, and the outgoing ones for large requests and snapshots.
        transfer_timeout_ms: u64 = 30_000 => 1_000..=3_600_000,
    }
}

impl Network {
    pub fn keepalive(&self) -> Duration {
        Duration::from_millis(self.keepalive_ms)
    }

    pub fn transfer_timeout(&self) -> Duration {
        Duration::from_millis(self.transfer_timeout_ms)
    }
}
