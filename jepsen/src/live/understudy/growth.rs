//! Multiplies the shards of the workload's namespace while the workers and the faults run.

use super::{Mode, POLL_INTERVAL, Understudy};
use crate::note;
use crate::run::HEAL_TIMEOUT;
use anyhow::ensure;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use understudy_client::Error;
use understudy_client::v1::GrowNamespaceRequest;

/// The planned growths of a run, and their progress.
#[derive(Default)]
pub struct Growths {
    /// The number of shards after each growth.
    targets: Vec<u32>,
    /// The number of shards after the last completed growth. Zero before the first.
    reached: AtomicU32,
    failure: OnceLock<String>,
}

impl Growths {
    pub fn new(targets: Vec<u32>) -> Growths {
        Growths {
            targets,
            ..Growths::default()
        }
    }

    /// Returns the violation if the namespace has not reached its final number of shards.
    pub fn check(&self) -> Option<String> {
        let last = self.targets.last()?;
        let why = self.failure.get().map_or("no attempt", String::as_str);
        (self.reached.load(Relaxed) != *last)
            .then(|| format!("the namespace did not grow to {last} shards: {why}"))
    }
}

impl Understudy {
    /// The number of shards that the namespace is known to have.
    pub(super) fn shards(&self) -> u32 {
        self.plan.shards.max(self.growths.reached.load(Relaxed))
    }

    /// An in_sync namespace with one shard can grow only if it allows transactions.
    pub(super) fn allows_transactions(&self) -> bool {
        self.across_shards || (self.plan.mode == Mode::InSync && !self.growths.targets.is_empty())
    }

    /// Spreads the growths evenly over `time`. A growth that faults have delayed is followed by the next one at once.
    pub(super) async fn grow(&self, time: Duration) {
        let (began, growths) = (Instant::now(), &self.growths);
        for (number, &shards) in (1..).zip(&growths.targets) {
            sleep_until(began + time * number / (growths.targets.len() as u32 + 1)).await;
            let at = began.elapsed();
            // Faults may delay the switch for as long as they last.
            let until = began + time.max(at) + HEAL_TIMEOUT;
            if let Err(error) = self.grow_to(shards, until).await {
                let failure = format!("the growth to {shards} shards failed: {error:#}");
                note!("{}", growths.failure.get_or_init(|| failure));
                return;
            }
            growths.reached.store(shards, Relaxed);
            let ended = began.elapsed();
            note!("the namespace grew to {shards} shards between {at:.1?} and {ended:.1?}");
        }
    }

    async fn grow_to(&self, shards: u32, until: Instant) -> anyhow::Result<()> {
        let cluster = self.admin_client()?.cluster();
        let request = GrowNamespaceRequest {
            shards,
            separate_keys: !self.allows_transactions(),
            ..GrowNamespaceRequest::default()
        };
        while let Err(error) = cluster.grow_namespace(self.namespace(), request).await {
            let is_transient =
                matches!(error, Error::OutcomeUnknown { .. } | Error::Unavailable(_));
            ensure!(is_transient && Instant::now() < until, error);
            sleep(POLL_INTERVAL).await;
        }
        // The request is not repeated from here on, because the cluster has to finish the growth by itself.
        loop {
            let state = match cluster.find_namespace(self.namespace()).await {
                Ok(info) => {
                    let info = info.unwrap_or_default();
                    let Some(growth) = info.growth else {
                        let found = info.policy.unwrap_or_default().shards;
                        ensure!(found == shards, "it ended with {found} shards");
                        return Ok(());
                    };
                    format!("{growth:?}")
                }
                Err(error) => error.to_string(),
            };
            ensure!(Instant::now() < until, "it did not end in time: {state}");
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_misses_its_last_growth_is_a_violation() {
        assert_eq!(Growths::default().check(), None);
        let growths = Growths::new(vec![4, 16]);
        for (reached, is_violation) in [(0, true), (4, true), (16, false)] {
            growths.reached.store(reached, Relaxed);
            assert_eq!(growths.check().is_some(), is_violation, "{reached}");
        }
    }
}
