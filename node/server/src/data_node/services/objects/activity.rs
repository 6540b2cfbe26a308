//! Which clients wrote on one stream lately, so that the node's sessions hear of each only now and then.

use std::collections::HashMap;
use std::time::{Duration, Instant};
use understudy_proto::ClientId;

/// How often a client's activity is told, however much it writes.
const EVERY: Duration = Duration::from_secs(1);
/// Clients that are remembered.
const CLIENTS_MAX: usize = 4_096;

/// When the activity of each client was last told.
#[derive(Default)]
pub(super) struct Activity(HashMap<ClientId, Instant>);

impl Activity {
    /// Of a client that writes now. If so, it counts as told.
    pub fn is_to_be_told(&mut self, client: ClientId, now: Instant) -> bool {
        let told = self.0.get(&client);
        if told.is_some_and(|at| now.duration_since(*at) < EVERY) {
            return false;
        }
        if self.0.len() >= CLIENTS_MAX {
            // A gateway's stream has all its clients. Who is forgotten is told once more.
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
    fn a_client_that_writes_all_the_time_is_told_now_and_then() {
        let (mut activity, began) = (Activity::default(), Instant::now());
        let told = [0, 1, 2, 3, 4]
            .map(|halves| activity.is_to_be_told(ClientId(1), began + EVERY / 2 * halves));
        assert_eq!(told, [true, false, true, false, true]);
    }

    #[test]
    fn a_gateways_stream_tells_of_all_its_clients_and_remembers_few() {
        let (mut activity, now) = (Activity::default(), Instant::now());
        for client in 1..=3 * CLIENTS_MAX as u128 {
            assert!(activity.is_to_be_told(ClientId(client), now));
            assert!(activity.0.len() <= CLIENTS_MAX);
        }
    }
}
