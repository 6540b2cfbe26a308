//! The end of a run: heals the machines, waits until the system has recovered, and runs the final operations.

use super::{POLL_INTERVAL, RunResult};
use crate::check::read_history;
use crate::faults::{self, AppliedFault, FaultOutcome};
use crate::final_operations::{FINAL_WRITE_TIMEOUT, FinalOperations};
use crate::lane::Lane;
use crate::machines::Machines;
use crate::note;
use crate::recheck::{Clients, Recheck};
use crate::recorder::Recorder;
use crate::system::System;
use crate::trimmed_log::TrimCauses;
use crate::worker::IdleWorkers;
use crate::workload::Workload;
use anyhow::Context;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The system counts as recovered once it has been healthy for this long without a change of leader or primary. Longer
/// than a lease, its grace period and an election, so that no failover is pending during the final reads.
const HEALTHY_FOR: Duration = Duration::from_secs(3);
/// The minimum settle time after a partition, for a system that states a failover time. An old primary may look healthy
/// until it is demoted, which takes Redis Sentinel about 10 s whatever its timeout.
const SETTLE_AFTER_PARTITION: Duration = Duration::from_secs(15);
/// The recovery may take at least this many failover times. TCP's backoff after a partition can take two of them.
const HEAL_FAILOVERS: u32 = 6;

/// The phase after the workload: healing, waiting for recovery, final operations and inspection.
pub(super) struct FinalPhase<'a> {
    pub system: &'a dyn System,
    pub workload: &'a Arc<dyn Workload>,
    pub history: PathBuf,
    /// The members that listened before the faults. Empty if only the system decides whether it is healthy.
    pub listening: Vec<usize>,
    pub recovery: Recovery,
}

/// The times of the final phase.
pub(crate) struct Recovery {
    pub timeout: Duration,
    /// The system must be healthy and unchanged for this long before the final operations.
    pub settle: Duration,
    pub write_timeout: Duration,
}

impl Recovery {
    pub fn new(timeout: Duration, failover: Option<Duration>, faults: &[AppliedFault]) -> Recovery {
        let is_partition = |fault: &AppliedFault| {
            matches!(fault.kind, faults::FaultKind::Partition(_))
                && fault.outcome == FaultOutcome::Installed
        };
        let settle = match failover {
            Some(failover) if faults.iter().any(is_partition) => {
                failover.max(SETTLE_AFTER_PARTITION)
            }
            Some(failover) if !faults.is_empty() => failover.max(HEALTHY_FOR),
            _ => HEALTHY_FOR,
        };
        let failover = failover.unwrap_or_default();
        Recovery {
            timeout: timeout.max(failover * HEAL_FAILOVERS),
            settle,
            // The final write may need one more failover, but must not take longer than the recovery may.
            write_timeout: timeout.min(FINAL_WRITE_TIMEOUT).max(failover * 2),
        }
    }
}

impl FinalPhase<'_> {
    pub async fn finish(
        &self,
        machines: &Machines,
        recorder: &Recorder,
        workers: IdleWorkers,
        lane: &mut Lane,
        result: &mut RunResult,
    ) -> anyhow::Result<()> {
        machines.heal().await?;
        note!(
            "waiting until the system has been healthy for {:?}",
            self.recovery.settle
        );
        recorder.nemesis("healed", "everything runs and is joined")?;
        let last_ns = result.faults.iter().map(|fault| fault.ended_ns).max();
        let healed = self.wait_until_healthy(machines).await.map(|since| {
            let healthy_ns = since.duration_since(recorder.began().into()).as_nanos() as i64;
            let since_ns = healthy_ns - last_ns.unwrap_or(healthy_ns);
            Duration::from_nanos(since_ns.max(0).unsigned_abs())
        });
        let problem = healed.as_ref().err().map_or("", String::as_str);
        recorder.nemesis("whole", problem)?;
        result.healed = Some(healed);
        let Recheck { probes, goals } = self.plan_recheck(recorder, lane.workers, result).await?;
        let goals = Arc::new(goals);
        workers.resume(&goals, self.recovery.write_timeout).await?;
        goals.report(result);
        let operations = FinalOperations {
            system: self.system,
            workload: &**self.workload,
            lane,
            recorder,
            history: self.history.clone(),
            trim_causes: TrimCauses::of(result, machines.hosts()),
            write_timeout: self.recovery.write_timeout,
        };
        let state = operations.run(&probes).await;
        let inspected = self.system.inspect().await.context("the final inspection");
        // Keep the findings of each step even if the other one failed.
        result.inspected = inspected.as_ref().map_or(Vec::new(), Vec::clone);
        result.last = Some(state?.map(|state| {
            result.found.extend(state.durability);
            result.failovers.remarks.extend(state.disagreement);
            state.reads
        }));
        inspected.map(|_| ())
    }

    async fn plan_recheck(
        &self,
        recorder: &Recorder,
        workers: usize,
        result: &RunResult,
    ) -> anyhow::Result<Recheck> {
        recorder.flush().await?;
        let servers = self.system.final_readers().len();
        let (path, workload) = (self.history.clone(), self.workload.clone());
        let (faults, functions) = (result.faults.clone(), result.counts.functions());
        let plan = move || {
            let (history, clients) = (read_history(&path)?, Clients { workers, servers });
            Ok(Recheck::plan(
                &history, &*workload, clients, &faults, &functions,
            ))
        };
        tokio::task::spawn_blocking(plan).await?
    }

    /// Waits until the system has been healthy and unchanged for the settle time, and returns the start of that period.
    async fn wait_until_healthy(&self, machines: &Machines) -> Result<Instant, String> {
        let began = Instant::now();
        let mut healthy: Option<(Instant, String)> = None;
        loop {
            let polled_at = Instant::now();
            let state = self.system.healthy().await;
            let state = machines.check_listening(&self.listening).and(state);
            let problem = match (state, &healthy) {
                (Ok(state), Some((since, before))) if state == *before => {
                    if since.elapsed() >= self.recovery.settle {
                        return Ok(*since);
                    }
                    String::new()
                }
                (Ok(state), before) => {
                    let problem = match before {
                        Some((_, before)) => format!("{before} became {state}"),
                        None => String::new(),
                    };
                    healthy = Some((polled_at, state));
                    problem
                }
                (Err(problem), _) => {
                    healthy = None;
                    problem
                }
            };
            if began.elapsed() >= self.recovery.timeout && !problem.is_empty() {
                let limit = self.recovery.timeout;
                return Err(format!(
                    "not whole {limit:?} after the last fault: {problem}"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
