//! The timeouts of connections between servers, and of the connections that a server accepts.

use super::section::section;
use serde::{Deserialize, Serialize};
use std::time::Duration;

section! {
    /// When a connection counts as broken. None of these limits how long a transfer may take.
    pub struct Network {
        /// A connection to another server that is silent for this long gets a ping, and is closed if the response takes as long again.
        /// Managers use half of this time.
        keepalive_ms: u64 = 2_000 => 100..=600_000,
        /// How long the response to a ping may take where the ping can queue behind much data: on accepted connections, and on those
        /// for large requests and snapshots.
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
