//! The phases of one run: start the processes, prepare, run the workload under faults, heal, wait for recovery, run the
//! final operations, and check the history.
//!
//! An error in the harness makes the run invalid, never successful, because such a run proves nothing.

mod final_phase;
mod result;

pub(super) use final_phase::Recovery;
pub use result::{Conclusion, Crash, RunResult};

use super::check::{check_history, read_history};
use super::evidence::{Evidence, Onsets, Timeline};
use super::failovers::{Failovers, PrimarySampler};
use super::faults::{self, FaultSelection, Nemesis};
use super::lane::Lane;
use super::machines::{HarnessDevice, Isolation, Machines};
use super::pace::Pace;
use super::recorder::{self, Recorder};
use super::supervisor::Supervisor;
use super::system::System;
use super::worker::{IdleWorkers, Load, Workers};
use super::workload::Workload;
use crate::note;
use anyhow::{Context, anyhow, bail};
use final_phase::FinalPhase;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The timeout for recovery after the faults; far more than a system needs.
pub const HEAL_TIMEOUT: Duration = Duration::from_secs(90);
#[doc(hidden)]
pub const HEAL_LIMIT: Duration = HEAL_TIMEOUT;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct RunPlan {
    pub system: Arc<dyn System>,
    pub workload: Arc<dyn Workload>,
    /// The faults that were selected for the run.
    pub wanted: Vec<FaultSelection>,
    pub load: Load,
    /// The harness's network device, or `None` on loopback.
    pub device: Option<HarnessDevice>,
    pub isolation: Isolation,
    /// The directory for the processes' data and logs.
    pub scratch: PathBuf,
    /// The directory for the history and the results.
    pub store: PathBuf,
    /// The system must recover within this time after the faults (I13).
    pub heal_limit: Duration,
}

/// Executes a run. Errors of the harness are part of the result.
pub async fn run(plan: RunPlan) -> RunResult {
    run_with_time_limit(plan, None).await.0
}

/// Like [`run`], with a time limit for checking the history. Also returns the evidence.
pub(super) async fn run_with_time_limit(
    plan: RunPlan,
    time_limit: Option<Duration>,
) -> (RunResult, Evidence) {
    let mut result = RunResult {
        expectation: Some(plan.workload.expectation(plan.system.guarantees())),
        ..RunResult::default()
    };
    let evidence = run_phases(plan, time_limit, &mut result).await;
    let evidence = evidence.unwrap_or_else(|error| {
        result.broken.push(format!("{error:#}"));
        Evidence::default()
    });
    (result, evidence)
}

async fn run_phases(
    plan: RunPlan,
    time_limit: Option<Duration>,
    result: &mut RunResult,
) -> anyhow::Result<Evidence> {
    let RunPlan {
        system,
        workload,
        wanted: selections,
        load,
        device,
        isolation,
        scratch,
        store,
        heal_limit: heal_timeout,
    } = plan;
    let machines = Machines::new(&*system, &scratch, device, isolation, load.seed);
    let machines = Arc::new(machines.context("making sandboxes for the processes")?);
    for why in machines.missing_resources() {
        note!("{why}");
    }
    machines.initialize(&*system).await?;
    machines.start_all().await?;
    tokio::select! {
        prepared = system.clone().prepare(machines.hosts().to_vec()) => prepared?,
        ended = first_exit(&machines) => bail!("the system does not start: {ended}"),
    }
    let (recorder, writer) = recorder::record(&store)?;
    let mut lane = Lane::new(load.workers, load.workers, &recorder);
    let ready = tokio::select! {
        ready = system.set_up(&*workload, &mut lane) => ready,
        ended = first_exit(&machines) => Err(anyhow!("the system failed before any fault: {ended}")),
    };
    if let Err(error) = ready.and_then(|()| machines.check_servers()) {
        drop((lane, recorder));
        return writer.finish().and(Err(error));
    }
    // Clients that fail over would hide a server that hangs in its restart, or that died behind a running script.
    let listening = match system.failover_time() {
        Some(_) => machines.listening(),
        None => Vec::new(),
    };
    let sampler = PrimarySampler::start(system.clone(), recorder.clone());
    let supervisor = Supervisor::start(
        system.clone(),
        machines.clone(),
        recorder.clone(),
        listening.clone(),
    );

    let timeout = Recovery::new(heal_timeout, system.failover_time(), &[]).timeout;
    let onsets = Arc::new(Onsets::new(workload.clone()));
    let phase = FaultPhase {
        system: &system,
        workload: &workload,
        onsets: onsets.clone(),
        selections: &selections,
        load,
        pace: Arc::new(Pace::new(timeout)),
        store: &store,
    };
    let began_ns = recorder.now_ns();
    let outcome = run_workload(phase, &machines, &recorder, result).await;
    let timeline = Timeline {
        onsets: onsets.of(&result.faults),
        workload_ns: began_ns..recorder.now_ns(),
    };
    // After an error, skip the final phase but still check what was recorded.
    let finale = match outcome {
        Ok(workers) => {
            let phase = FinalPhase {
                system: &*system,
                workload: &workload,
                history: store.join(recorder::HISTORY),
                listening,
                recovery: Recovery::new(heal_timeout, system.failover_time(), &result.faults),
            };
            phase
                .finish(&machines, &recorder, workers, &mut lane, result)
                .await
        }
        Err(error) => Err(error),
    };
    result.primaries = sampler.end().await;
    let failovers = Failovers::assess(
        machines.members(),
        system.failover_time(),
        &result.faults,
        &result.primaries,
    );
    result.failovers.missing = failovers.missing;
    result.failovers.remarks.extend(failovers.remarks);
    let (crashes, restarts) = supervisor.end().await;
    result.crashes = crashes;
    result.failovers.remarks.extend(restarts);
    if selections.iter().any(|it| faults::cuts_power(&it.name)) {
        result.failovers.remarks.extend(machines.missing_cache());
    }
    if let Some(network) = machines.network() {
        result.traffic = Some(network.traffic());
        result.broken.extend(network.broken());
    }
    machines.end().await;
    drop((lane, recorder));
    // Check a truncated history too: a violation in it is real, whatever went wrong in the harness.
    let history = writer.json_lines.clone();
    // Use blocking threads: checking can take minutes, and the signal handlers must stay responsive.
    let finished = tokio::task::spawn_blocking(|| writer.finish()).await?;
    if let Err(error) = system.close_clients().await {
        // These observations came from the faulty clients.
        (result.healed, result.last) = (None, None);
        result.found.clear();
        return Err(error);
    }
    let errors = [finale.err(), finished.err()];
    let began = Instant::now();
    let guarantees = system.guarantees();
    let totals = result.counts.sums();
    let (path, checked) = (history.clone(), workload.clone());
    let check = move || check_history(path, guarantees, checked, time_limit, totals);
    let reports = tokio::task::spawn_blocking(check)
        .await
        .context("the checker panicked")?;
    result.judging = began.elapsed();
    let errors = errors.into_iter().flatten();
    result
        .broken
        .extend(errors.map(|error| format!("{error:#}")));
    result.found.splice(..0, reports?);
    assess_evidence(history, workload, timeline, result).await
}

async fn assess_evidence(
    history: PathBuf,
    workload: Arc<dyn Workload>,
    timeline: Timeline,
    result: &mut RunResult,
) -> anyhow::Result<Evidence> {
    let mut assessed = std::mem::take(result);
    let assess = move || {
        let evidence = read_history(&history)
            .and_then(|history| Evidence::assess(&history, &*workload, &timeline, &mut assessed));
        (assessed, evidence)
    };
    let evidence;
    (*result, evidence) = tokio::task::spawn_blocking(assess).await?;
    evidence.context("counting the evidence")
}

/// The phase in which the workload runs under faults.
struct FaultPhase<'a> {
    system: &'a Arc<dyn System>,
    workload: &'a Arc<dyn Workload>,
    onsets: Arc<Onsets>,
    selections: &'a [FaultSelection],
    load: Load,
    pace: Arc<Pace>,
    store: &'a Path,
}

async fn run_workload(
    phase: FaultPhase<'_>,
    machines: &Arc<Machines>,
    recorder: &Recorder,
    result: &mut RunResult,
) -> anyhow::Result<IdleWorkers> {
    let FaultPhase {
        system,
        workload,
        onsets,
        selections,
        load,
        pace,
        store,
    } = phase;
    let planned = match (system.planned_faults(), system.failover_time()) {
        (Some(planned), _) => planned,
        (None, Some(failover)) => {
            faults::plan_for_failover(selections, load.time, load.seed, failover)
        }
        (None, None) => faults::plan(selections, load.time, load.seed),
    };
    let workers = Workers::start(load, &**system, workload, recorder, &pace).await?;
    note!("running the workload for {:?}", load.time);
    let began = Instant::now();
    let nemesis = Nemesis::start_paced(
        planned,
        selections,
        machines.clone(),
        system.clone(),
        recorder.clone(),
        Some((pace.clone(), onsets)),
    );
    let beside = async {
        tokio::select! {
            biased;
            done = system.beside_workload(load.time, store) => done,
            never = pace.extend_workload(began + load.time) => match never {},
        }
    };
    let (ended, beside) = tokio::join!(workers.end(), beside);
    result.worked = began.elapsed();
    // Heal all faults first, even if the workers failed.
    let (faults, errors) = nemesis.end().await;
    result.faults = faults;
    result
        .broken
        .extend(errors.iter().map(|error| format!("{error:#}")));
    let (counts, workers) = ended?;
    result.counts = counts;
    beside.map(|()| workers)
}

/// Waits until any process exits, and returns its name and last log lines.
async fn first_exit(machines: &Machines) -> String {
    loop {
        for (member, process) in machines.members().iter().zip(machines.processes()) {
            if let Some(status) = process.take_exit_status() {
                let log_tail = process.last_lines(3).join("\n    ");
                return format!("{} ended ({status}):\n    {log_tail}", member.name);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
