//! Executes a validated run in its own namespaces until it ends or a signal arrives, and keeps the logs and the report in
//! the run's directory.

use crate::faults::{self, FaultKind, FaultSelection};
use crate::kernel;
use crate::machines::{HarnessDevice, Isolation, enter_network};
use crate::note;
use crate::report::{self, RunDescription};
use crate::run::{self, Conclusion};
use crate::sandbox::why_not_isolated;
use crate::system::System;
use crate::worker::Load;
use crate::workload::{CheckerReport, Workload};
use anyhow::Context;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The validated inputs of a run.
pub(super) struct PreparedRun {
    pub workload: Arc<dyn Workload>,
    pub system: Arc<dyn System>,
    pub selections: Vec<FaultSelection>,
    pub load: Load,
    pub time_limit: Option<Duration>,
    pub plain: bool,
    /// The run's directory, which keeps the history and the results.
    pub store: PathBuf,
    /// The temporary directory for the processes' data and logs.
    pub scratch: PathBuf,
    pub description: RunDescription,
}

/// Enters the run's namespaces and executes the run. Needs a dedicated thread.
pub(super) fn run_isolated(mut prepared: PreparedRun) -> anyhow::Result<u8> {
    let why_not = match prepared.plain {
        true => Some("--plain".to_string()),
        false => why_not_isolated(),
    };
    let device = match why_not {
        None => Some(enter_network()?),
        Some(_) => None,
    };
    let mut isolation = isolation(&prepared.selections);
    if isolation.disks
        && let Err(why) = kernel::own_mounts()
    {
        note!("disk faults and power losses are skipped: mounting needs root ({why})");
        isolation.disks = false;
    }
    prepared.description.network = why_not
        .map_or("each process in a network of its own".to_string(), |why| {
            format!("all processes on loopback ({why})")
        });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let code = runtime.block_on(until_interrupted(prepared, device, isolation));
    // Tasks that hang must not keep the processes alive.
    runtime.shutdown_timeout(Duration::from_secs(2));
    code
}

/// Isolates only what the faults need, because a loop-mounted disk is slower than the machine's.
fn isolation(selections: &[FaultSelection]) -> Isolation {
    let mut kinds = selections.iter().flat_map(|selection| &selection.kinds);
    Isolation {
        disks: kinds.clone().any(|kind| kind.needs_disk())
            || selections.iter().any(|it| faults::cuts_power(&it.name)),
        clocks: kinds.any(|kind| *kind == FaultKind::Clock),
    }
}

async fn until_interrupted(
    mut prepared: PreparedRun,
    device: Option<HarnessDevice>,
    isolation: Isolation,
) -> anyhow::Result<u8> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    // A handler replaces the setting of `nohup`, so read that first.
    let ends_on_hangup = !kernel::ignores_hangup();
    let mut hangup = signal(SignalKind::hangup())?;
    prepared.store =
        create_run_dir(&prepared.store).with_context(|| prepared.store.display().to_string())?;
    let (scratch, store) = (prepared.scratch.clone(), prepared.store.clone());
    let cause = tokio::select! {
        code = run_and_report(prepared, device, isolation) => return code,
        _ = tokio::signal::ctrl_c() => "interrupted",
        _ = terminate.recv() => "terminated",
        _ = hangup.recv(), if ends_on_hangup => "the terminal was closed",
    };
    warn_on_error(keep_logs(&scratch, &store));
    note!(
        "{cause}; the run has no verdict\nstore: {}",
        store.display()
    );
    Ok(Conclusion::Invalid(Vec::new()).exit_code())
}

async fn run_and_report(
    prepared: PreparedRun,
    device: Option<HarnessDevice>,
    isolation: Isolation,
) -> anyhow::Result<u8> {
    let PreparedRun {
        workload,
        system,
        selections,
        load,
        store,
        scratch,
        description,
        time_limit,
        ..
    } = prepared;
    let plan = run::RunPlan {
        system,
        workload,
        wanted: selections.clone(),
        load,
        device,
        isolation,
        scratch: scratch.clone(),
        store: store.clone(),
        heal_limit: run::HEAL_TIMEOUT,
    };
    let (result, evidence) = run::run_with_time_limit(plan, time_limit).await;
    let history_is_violated = result.found.iter().any(CheckerReport::is_violated);
    let conclusion = match result.conclusion(&selections) {
        // A crash or a failed recovery is not the violation that an example is meant to show.
        Conclusion::Violated(reasons) if description.expect_violation && !history_is_violated => {
            Conclusion::Invalid([reasons, result.broken.clone()].concat())
        }
        conclusion => conclusion,
    };
    warn_on_error(keep_logs(&scratch, &store));
    report::publish_with(
        &description,
        &result,
        &evidence,
        &conclusion,
        &store,
        load.workers,
    );
    Ok(description.exit_code(&conclusion))
}

/// Creates the directory, with a suffix if it exists. Runs that start together with one seed must not share a history.
fn create_run_dir(path: &Path) -> std::io::Result<PathBuf> {
    std::fs::create_dir_all(path.with_file_name(""))?;
    let (mut dir, mut number) = (path.as_os_str().to_owned(), 1);
    loop {
        match std::fs::create_dir(&dir) {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => number += 1,
            created => return created.map(|()| dir.into()),
        }
        dir = path.into();
        dir.push(format!("-{number}"));
    }
}

/// Logs a failure to save the results. A full disk must not change the verdict.
fn warn_on_error(result: anyhow::Result<()>) {
    if let Err(error) = result {
        note!("the run's directory is incomplete: {error:#}");
    }
}

fn keep_logs(from: &Path, store: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(from)? {
        let path = entry?.path();
        if let Some(name) = path.file_name().filter(|_| path.is_file()) {
            std::fs::copy(&path, store.join(name))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_with_the_same_name_get_separate_directories() {
        let root = tempfile::tempdir().unwrap();
        for expected in ["store/run", "store/run-2", "store/run-3"] {
            let dir = create_run_dir(&root.path().join("store/run")).unwrap();
            assert_eq!(dir, root.path().join(expected));
        }
    }
}
