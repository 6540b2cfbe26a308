//! Faults that make primaries hand over their shards: transfers and drains.

use super::apply::{FaultInjector, POLL_INTERVAL, RUN_OVER, StartedFault, Undo};
use super::{FaultOutcome, Target};
use crate::rng::SeededRng;
use crate::system::{Change, ChangeError, Role};
use anyhow::Context;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval between transfers during the `transfer` fault.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(1_200);
/// The timeout for a drained node to hand over its shards.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

impl FaultInjector {
    pub(super) async fn transfers(
        &mut self,
        rng: &mut SeededRng,
        length: Duration,
    ) -> StartedFault {
        let started_at = Instant::now();
        let until = started_at + length;
        let (mut done, mut unknown, mut refused) = (Vec::new(), Vec::new(), Vec::new());
        while Instant::now() < until && !self.is_over() {
            let pick = rng.next_u64();
            match self.system.change(Change::Transfer { pick }).await {
                Ok(description) => done.push(description),
                Err(ChangeError::Unknown(why)) => unknown.push(why),
                Err(ChangeError::Refused(why)) => refused.push(why),
            }
            self.sleep_until(Instant::now() + TRANSFER_INTERVAL).await;
        }
        let description = format!(
            "{} done, {} unknown, {} refused",
            done.len(),
            unknown.len(),
            refused.len()
        );
        let outcome = match (done.first(), unknown.pop()) {
            (Some(_), _) => FaultOutcome::Installed,
            (None, Some(why)) => FaultOutcome::Indeterminate(why),
            (None, None) => FaultOutcome::Skipped(refused.pop().unwrap_or_default()),
        };
        StartedFault {
            description,
            started_at,
            isolated: None,
            outcome,
            undo: Vec::new(),
        }
    }

    pub(super) async fn drain(&self, rng: &mut SeededRng) -> anyhow::Result<StartedFault> {
        let member = match self.targets(Target::Holder(Role::Primary), rng).await {
            Ok(members) => members[0],
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        if self.is_over() {
            return Ok(StartedFault::skipped(RUN_OVER));
        }
        let change = Change::Drain {
            member,
            undo: false,
        };
        let (description, outcome) = match self.system.change(change).await {
            Ok(description) => (description, self.wait_until_drained(member).await),
            Err(ChangeError::Unknown(why)) => (String::new(), FaultOutcome::Indeterminate(why)),
            Err(ChangeError::Refused(why)) => return Ok(StartedFault::skipped(why)),
        };
        Ok(StartedFault {
            description: format!("{} {description}", self.machines.names(&[member])),
            started_at: Instant::now(),
            isolated: None,
            outcome,
            undo: vec![Undo::Undrain(member)],
        })
    }

    /// Waits until the member is primary of no shard. The managers' response means only that the drain has begun.
    async fn wait_until_drained(&self, member: usize) -> FaultOutcome {
        let until = Instant::now() + DRAIN_TIMEOUT;
        loop {
            let why = match self.system.holders(Role::Primary).await {
                Ok(holders) if !holders.contains(&member) => return FaultOutcome::Installed,
                Ok(_) => "the node is still a primary".to_string(),
                Err(error) => format!("cannot find the primaries: {error:#}"),
            };
            if Instant::now() >= until || self.is_over() {
                return FaultOutcome::Indeterminate(why);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn undrain(&self, member: usize) -> anyhow::Result<()> {
        let change = Change::Drain { member, undo: true };
        self.retry_change(change).await.context("undoing a drain")
    }
}
