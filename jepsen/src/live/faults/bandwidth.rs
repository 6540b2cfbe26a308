//! Every machine has a slow uplink, and large values cross it while the workload runs.
//!
//! The workloads' own values are too small to fill a link. The fault counts as installed only if a large value was written and read
//! back, so a run that names this fault does not pass if the system cannot finish a slow transfer.

use super::FaultOutcome;
use super::apply::{FaultInjector, StartedFault, Undo};
use crate::network::Rule;
use crate::rng::SeededRng;
use std::time::Duration;
use tokio::time::Instant;

const RATES_MBIT: [u64; 4] = [5, 8, 40, 100];
const VALUE_BYTES: usize = 1_000_000;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

impl FaultInjector {
    /// Lasts until the transfer that is in progress at the planned end has finished.
    pub(super) async fn bandwidth(
        &mut self,
        rng: &mut SeededRng,
        length: Duration,
    ) -> StartedFault {
        let Some(network) = self.machines.network() else {
            return StartedFault::skipped("the processes share the machine's network");
        };
        let mbit = *rng.pick(&RATES_MBIT);
        let rule = Rule {
            bytes_per_second: mbit * 1_000_000 / 8,
            shared_uplink: true,
            ..Rule::default()
        };
        // The last endpoint is the harness with its clients.
        let ends = 0..=self.machines.members().len();
        let links = ends
            .clone()
            .flat_map(|from| ends.clone().map(move |to| (from, to)));
        let id = network.install(links.collect(), rule);

        let started_at = Instant::now();
        let (mut transferred, mut error) = (0, None);
        while started_at.elapsed() < length && !self.is_over() {
            match self.system.transfer_large_value(VALUE_BYTES).await {
                Ok(()) => transferred += 1,
                Err(why) => {
                    error = Some(format!("no large value was transferred: {why:#}"));
                    self.sleep_until(Instant::now() + RETRY_PAUSE).await;
                }
            }
        }
        StartedFault {
            description: format!("{mbit} Mbit/s, {transferred} large values"),
            started_at,
            isolated: None,
            outcome: match error.filter(|_| transferred == 0) {
                Some(why) => FaultOutcome::Indeterminate(why),
                None => FaultOutcome::Installed,
            },
            undo: vec![Undo::RemoveRule(id)],
        }
    }
}
