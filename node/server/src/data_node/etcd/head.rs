//! The state of the etcd namespace at one moment.

use understudy_etcd::revision;
use understudy_proto::LogPosition;

#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// The log position of the newest record that any client may have seen.
    pub position: LogPosition,
    /// The revision up to which the history has been compacted.
    pub compacted: i64,
    /// Whether etcd authentication is enabled, so that callers have to be etcd users.
    pub auth_enabled: bool,
}

impl Head {
    pub fn revision(&self) -> i64 {
        revision::of(self.position)
    }

    /// Returns the oldest revision that a client may name, if `wanted` is older.
    pub fn compacted_after(&self, wanted: i64) -> Option<i64> {
        match revision::is_skipped(wanted, self.revision()) {
            true => Some(self.revision()),
            false => (wanted < self.compacted).then_some(self.compacted),
        }
    }
}
