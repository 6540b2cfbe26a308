//! Records in the tables that the cluster time differs from most wall clocks. The difference may be gone at the next backup,
//! which must still learn that record times may be wrong.

use super::tables::TablesAccess;
use crate::raft::Group;
use std::time::Duration;
use tokio::time::Instant;
use understudy_protocol::tables::Tables;
use understudy_protocol::tables::backups::CLOCK_ERROR_MS_MAX;

/// A shorter difference may come from delayed heartbeats.
const DELAY: Duration = Duration::from_secs(5);
/// The interval at which a lasting difference is recorded again.
const REPEAT: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_millis(500);

pub struct WrongClock {
    access: TablesAccess,
    /// Set while the clocks differ.
    record_at: Option<Instant>,
}

impl WrongClock {
    pub fn new(group: Group) -> WrongClock {
        WrongClock {
            access: TablesAccess::new(group),
            record_at: None,
        }
    }

    /// Takes the difference that the leader has measured. It is 0 on other managers.
    pub async fn observe(&mut self, error_ms: u64) {
        let now = Instant::now();
        if error_ms <= CLOCK_ERROR_MS_MAX {
            self.record_at = None;
        } else if now >= *self.record_at.get_or_insert(now + DELAY)
            && let Ok(view) = self.access.group.stale()
        {
            let command = view.with(Tables::record_wrong_clock);
            if self.access.commit(None, command, TIMEOUT).await.is_ok() {
                self.record_at = Some(now + REPEAT);
            }
        }
    }
}
