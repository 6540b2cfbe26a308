//! How the namespace stands, at one moment.

use understudy_proto::LogPosition;

#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// The newest record that somebody was told of.
    pub at: LogPosition,
    /// The revision up to which somebody gave up what was there before.
    pub compacted: i64,
    /// Callers have to be users of etcd.
    pub has_users: bool,
}

impl Head {
    pub fn revision(&self) -> i64 {
        self.at.version.0 as i64
    }
}
