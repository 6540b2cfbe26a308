//! The cost model: how much time each part of a server takes. A scenario sets the values in `[costs]`.

use serde::Serialize;
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Costs {
    /// The CPU time of one iteration of a thread's loop. `wake_us` is the time that an idle core needs to wake up.
    pub turn_us: f64,
    pub wake_us: f64,
    pub message_us: f64,
    pub http_us: f64,
    pub item_us: f64,
    pub operation_us: f64,
    pub record_us: f64,
    pub commit_us: f64,
    pub byte_ns: f64,
    pub client_us: f64,
    /// The duration of a sync, and the part of it that is CPU time.
    pub sync_ms: f64,
    pub sync_cpu_us: f64,
    /// The disk's write bandwidth in MB/s.
    pub disk_mbyte: f64,
    pub read_ms: f64,
    pub write_ms: f64,
}

/// The units of a server's work. Each has a CPU cost in [`Costs`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unit {
    Turn,
    Message,
    Http,
    Item,
    Operation,
    Record,
    Commit,
    Sync,
    /// A thousand bytes, so that `byte_ns` is its cost in microseconds.
    Kilobyte,
}

/// One number for each unit of a server's work: its cost in microseconds, or how often it occurs.
pub type PerUnit = [f64; 9];

impl Costs {
    /// Each key of the table `[costs]` with its value.
    pub fn entries(&self) -> [(&'static str, f64); 15] {
        [
            ("turn_us", self.turn_us),
            ("wake_us", self.wake_us),
            ("message_us", self.message_us),
            ("http_us", self.http_us),
            ("item_us", self.item_us),
            ("operation_us", self.operation_us),
            ("record_us", self.record_us),
            ("commit_us", self.commit_us),
            ("byte_ns", self.byte_ns),
            ("client_us", self.client_us),
            ("sync_ms", self.sync_ms),
            ("sync_cpu_us", self.sync_cpu_us),
            ("disk_mbyte", self.disk_mbyte),
            ("read_ms", self.read_ms),
            ("write_ms", self.write_ms),
        ]
    }

    /// Returns the servers' CPU costs, in the order of [`Forecast::work`](crate::Forecast::work).
    pub fn of_units(mut self) -> PerUnit {
        self.units_mut().map(|cost| *cost)
    }

    /// Replaces the costs that [`Costs::of_units`] returns.
    pub fn with_units(mut self, costs: PerUnit) -> Costs {
        for (field, cost) in self.units_mut().into_iter().zip(costs) {
            *field = cost;
        }
        self
    }

    /// The fields, in the order of `Unit`.
    fn units_mut(&mut self) -> [&mut f64; 9] {
        [
            &mut self.turn_us,
            &mut self.message_us,
            &mut self.http_us,
            &mut self.item_us,
            &mut self.operation_us,
            &mut self.record_us,
            &mut self.commit_us,
            &mut self.sync_cpu_us,
            &mut self.byte_ns,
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
