//! The cost model: how much time each part of a server takes. A scenario sets the values in `[costs]`.

use serde::Serialize;
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Costs {
    /// The CPU time of one iteration of a thread's loop. `wake_us` is the time that an idle core needs to wake up.
    pub turn_us: f64,
    pub wake_us: f64,
    pub message_us: f64,
    pub operation_us: f64,
    pub record_us: f64,
    pub byte_ns: f64,
    pub client_us: f64,
    pub sync_ms: f64,
    /// The disk's write bandwidth in MB/s.
    pub disk_mbyte: f64,
    pub read_ms: f64,
    pub write_ms: f64,
}

impl Costs {
    /// Each key of the table `[costs]` with its value.
    pub fn entries(&self) -> [(&'static str, f64); 11] {
        [
            ("turn_us", self.turn_us),
            ("wake_us", self.wake_us),
            ("message_us", self.message_us),
            ("operation_us", self.operation_us),
            ("record_us", self.record_us),
            ("byte_ns", self.byte_ns),
            ("client_us", self.client_us),
            ("sync_ms", self.sync_ms),
            ("disk_mbyte", self.disk_mbyte),
            ("read_ms", self.read_ms),
            ("write_ms", self.write_ms),
        ]
    }

    /// Formats the costs on one line.
    pub fn summary(&self) -> String {
        let entries = self.entries().map(|(key, value)| format!("{key} {value}"));
        entries.join(", ")
    }
}

/// Formats the costs as the `[costs]` table of a scenario file.
impl fmt::Display for Costs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "[costs]")?;
        let mut entries = self.entries().into_iter();
        entries.try_for_each(|(key, value)| writeln!(f, "{key} = {value}"))
    }
}
