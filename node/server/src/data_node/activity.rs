//! Throttles the reports of client activity from one thread to the node's next heartbeat.

use foldhash::HashMap;
use understudy_proto::ClientId;
use understudy_protocol::time::{Duration, Instant};

/// The minimum interval between two reports for one client.
const INTERVAL: Duration = Duration::from_millis(1_000);
/// The maximum number of tracked clients.
const CLIENTS_MAX: usize = 4_096;

/// The time of the last report for each client.
#[derive(Debug, Default)]
pub(super) struct Activity(HashMap<ClientId, Instant>);

impl Activity {
    /// Records a write of `client`, and returns whether the caller should report the activity now.
    pub fn on_write(&mut self, client: ClientId, now: Instant) -> bool {
        let reported = self.0.get(&client);
        if reported.is_some_and(|at| now.since(*at) < INTERVAL) {
            return false;
        }
        if self.0.len() >= CLIENTS_MAX {
            // Forgetting a client only costs one extra report.
            self.0.clear();
        }
        self.0.insert(client, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_client_is_reported_once_per_interval() {
        let (mut activity, began) = (Activity::default(), Instant::ZERO);
        let reported = [0, 1, 2, 3, 4]
            .map(|halves| activity.on_write(ClientId(1), began + INTERVAL.scale(halves, 2)));
        assert_eq!(reported, [true, false, true, false, true]);
    }

    #[test]
    fn all_clients_of_a_gateway_are_reported_with_bounded_memory() {
        let (mut activity, now) = (Activity::default(), Instant::ZERO);
        for client in 1..=3 * CLIENTS_MAX as u128 {
            assert!(activity.on_write(ClientId(client), now));
            assert!(activity.0.len() <= CLIENTS_MAX);
        }
    }
}
