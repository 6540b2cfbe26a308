//! Injects the planned faults of a run, and heals them.
//!
//! A fault counts as *installed* (it took effect) only with evidence: the process is gone or stopped, packets matched
//! the network rule, or the system confirmed the change. Every fault is healed when its duration or the run ends.

use super::failover_plan::gap;
use super::links;
use super::plan::LENGTH_MIN_MS;
use super::{
    AppliedFault, FaultKind, FaultOutcome, FaultSelection, KILL_ZONE, PlannedFault, Target,
    cuts_power, name_in,
};
use crate::clock::ClockWatch;
use crate::disk::{DiskLock, FrozenDisk};
use crate::evidence::Onsets;
use crate::machines::Machines;
use crate::pace::Pace;
use crate::recorder::Recorder;
use crate::rng::{Purpose, SeededRng};
use crate::system::{Change, ChangeError, Role, System};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LENGTH_MIN: Duration = Duration::from_millis(LENGTH_MIN_MS);
/// The timeout for retrying a change that the system refuses.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const RUN_OVER: &str = "the run was over";
pub(super) const TARGET_BUSY: &str = "another fault already affects the target";

/// Runs all faults of a run, each in its own task.
pub struct Nemesis {
    tasks: JoinSet<anyhow::Result<AppliedFault>>,
    stop: watch::Sender<bool>,
}

/// Injects one fault and heals it.
#[derive(Clone)]
pub(super) struct FaultInjector {
    pub(super) machines: Arc<Machines>,
    pub(super) system: Arc<dyn System>,
    recorder: Recorder,
    stop: watch::Receiver<bool>,
    onsets: Option<Arc<Onsets>>,
    /// Whether the system reported a primary before the first fault.
    has_primaries: Arc<OnceCell<bool>>,
    /// Locked while a member is being replaced or has lost data, so that only one member loses data at a time.
    pub(super) data_loss: Arc<Mutex<DataLoss>>,
}

#[derive(Default)]
pub(super) struct DataLoss {
    /// The member whose disk may have corruption that has not been detected yet.
    pub(super) damaged: Option<usize>,
}

/// One step of healing a fault.
pub(super) enum Undo {
    RemoveRule(u64),
    CorrectAddresses,
    Resume(usize),
    Restart(usize),
    Undrain(usize),
    /// Frees the member's disk space, and restarts the process if the flag is set.
    FreeSpace(usize, bool),
    Unfreeze(FrozenDisk),
    ResetClock(usize, Option<ClockWatch>),
    /// Adds a new manager to replace one that left.
    Join(usize),
    /// Releases the data-loss lock, so that another member may be replaced or lose data.
    AllowLoss(OwnedMutexGuard<DataLoss>),
    /// Allows other faults on the disk.
    UnlockDisk(DiskLock),
}

/// The result of starting a fault, which may have been skipped.
pub(super) struct StartedFault {
    pub(super) description: String,
    /// The time at which the fault took effect.
    pub(super) started_at: Instant,
    /// See [`AppliedFault::isolated`].
    pub(super) isolated: Option<usize>,
    pub(super) outcome: FaultOutcome,
    pub(super) undo: Vec<Undo>,
}

impl StartedFault {
    pub(super) fn installed(description: impl Into<String>, undo: Vec<Undo>) -> StartedFault {
        StartedFault {
            description: description.into(),
            started_at: Instant::now(),
            isolated: None,
            outcome: FaultOutcome::Installed,
            undo,
        }
    }

    pub(super) fn skipped(why: impl Into<String>) -> StartedFault {
        StartedFault {
            description: String::new(),
            started_at: Instant::now(),
            isolated: None,
            outcome: FaultOutcome::Skipped(why.into()),
            undo: Vec::new(),
        }
    }
}

impl Nemesis {
    /// Starts the faults. The plan's times are relative to now.
    pub fn start(
        planned: Vec<PlannedFault>,
        selections: &[FaultSelection],
        machines: Arc<Machines>,
        system: Arc<dyn System>,
        recorder: Recorder,
    ) -> Nemesis {
        Nemesis::start_paced(planned, selections, machines, system, recorder, None)
    }

    /// Like [`Nemesis::start`]. The pace can postpone the faults, and the onsets receive their times.
    pub(crate) fn start_paced(
        planned: Vec<PlannedFault>,
        selections: &[FaultSelection],
        machines: Arc<Machines>,
        system: Arc<dyn System>,
        recorder: Recorder,
        run: Option<(Arc<Pace>, Arc<Onsets>)>,
    ) -> Nemesis {
        let (pace, onsets) = run.unzip();
        let (stop, stopped) = watch::channel(false);
        let injector = FaultInjector {
            machines,
            system,
            recorder,
            stop: stopped,
            onsets,
            has_primaries: Arc::default(),
            data_loss: Arc::default(),
        };
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        for fault in planned {
            let selection = selections[fault.wanted].clone();
            tasks.spawn(injector.clone().run(fault, selection, began, pace.clone()));
        }
        Nemesis { tasks, stop }
    }

    /// Heals all active faults. Returns the records of the faults, and the errors of those whose task failed.
    pub async fn end(mut self) -> (Vec<AppliedFault>, Vec<anyhow::Error>) {
        // All tasks may have finished already.
        let _ = self.stop.send(true);
        let (mut all, mut errors) = (Vec::new(), Vec::new());
        while let Some(applied) = self.tasks.join_next().await {
            match applied {
                Ok(Ok(applied)) => all.push(applied),
                Ok(Err(error)) => errors.push(error.context("a fault failed")),
                Err(panicked) => errors.push(panicked.into()),
            }
        }
        all.sort_by_key(|applied: &AppliedFault| applied.began_ns);
        (all, errors)
    }
}

impl FaultInjector {
    async fn run(
        mut self,
        fault: PlannedFault,
        selection: FaultSelection,
        began: Instant,
        pace: Option<Arc<Pace>>,
    ) -> anyhow::Result<AppliedFault> {
        let Some(pace) = pace else {
            self.sleep_until(began + fault.at).await;
            return self.inject(&fault, &selection.name, None, None).await;
        };
        let failover = self.system.failover_time();
        let has_primaries = self.has_primaries.clone();
        let has_primaries =
            failover.is_some() && *has_primaries.get_or_init(|| self.reports_primary()).await;
        let obstacle = tokio::select! {
            begun = pace.begin_fault(began + fault.at, failover.is_some()) => begun.err(),
            _ = self.stop.wait_for(|stop| *stop) => Some(RUN_OVER.to_string()),
        };
        let Some(failover) = failover.filter(|_| obstacle.is_none()) else {
            return self.inject(&fault, &selection.name, obstacle, None).await;
        };
        if has_primaries && fault.kind.targets_primary() {
            pace.excluding(self.wait_for_primary(gap(failover) / 2))
                .await;
        }
        let applied = self.inject_or_replace(fault, selection, &pace).await;
        pace.end_fault();
        applied
    }

    /// Replaces a fault that does not apply to the system by another of its family, because this schedule has few faults.
    async fn inject_or_replace(
        &mut self,
        mut fault: PlannedFault,
        selection: FaultSelection,
        pace: &Pace,
    ) -> anyhow::Result<AppliedFault> {
        let mut others = selection.kinds;
        others.retain(|kind| *kind != fault.kind);
        let mut rng = SeededRng::new(fault.seed, Purpose::Faults, 2);
        loop {
            let applied = self
                .inject(&fault, &selection.name, None, Some(pace))
                .await?;
            if others.is_empty() || !matches!(applied.outcome, FaultOutcome::Skipped(_)) {
                return Ok(applied);
            }
            fault.kind = others.swap_remove(rng.index(others.len()));
        }
    }

    /// Waits until the system reports a primary, which it may still be electing after the previous fault.
    async fn wait_for_primary(&mut self, timeout: Duration) {
        let until = Instant::now() + timeout;
        while Instant::now() < until && !self.is_over() && !self.reports_primary().await {
            self.sleep_until(Instant::now() + POLL_INTERVAL).await;
        }
    }

    async fn reports_primary(&self) -> bool {
        let primaries = self.system.holders(Role::Primary).await;
        primaries.is_ok_and(|primaries| !primaries.is_empty())
    }

    /// Injects and heals the fault, or records it as skipped if there is an obstacle.
    async fn inject(
        &mut self,
        fault: &PlannedFault,
        selection: &str,
        obstacle: Option<String>,
        pace: Option<&Pace>,
    ) -> anyhow::Result<AppliedFault> {
        let began_ns = self.recorder.now_ns();
        let name = name_in(selection, fault.kind);
        // Record the beginning now: choosing targets, or a fault that repeats an action, can take a while.
        self.recorder.nemesis(&format!("begin {name}"), "")?;
        let obstacle = obstacle.or_else(|| self.is_over().then(|| RUN_OVER.to_string()));
        let mut started = match (obstacle, pace) {
            (Some(why), _) => StartedFault::skipped(why),
            (None, Some(pace)) => pace.excluding(self.begin(fault, selection)).await?,
            (None, None) => self.begin(fault, selection).await?,
        };
        let mut held = started.started_at.elapsed();
        if started.outcome.name() == "skipped" {
            let description = format!("skipped: {}", started.outcome.why());
            self.recorder.nemesis(name, &description)?;
        } else {
            let description = format!(
                "{} {}: {}",
                started.outcome.name(),
                started.description,
                started.outcome.why()
            );
            if let Some(onsets) = &self.onsets {
                onsets.record(began_ns, started.started_at, &self.recorder);
            }
            self.recorder
                .nemesis(name, description.trim_end_matches([':', ' ']))?;
            // Count from when the fault took effect, because choosing targets may take as long as the fault itself.
            self.sleep_until(started.started_at + fault.length).await;
            held = started.started_at.elapsed();
            if held < LENGTH_MIN && started.outcome == FaultOutcome::Installed {
                let why = format!("the fault lasted only {} ms", held.as_millis());
                started.outcome = FaultOutcome::Indeterminate(why);
            }
            self.heal(&mut started).await?;
            self.recorder
                .nemesis(&format!("end {name}"), &started.description)?;
        }
        Ok(AppliedFault {
            wanted: selection.to_string(),
            kind: fault.kind,
            began_ns,
            ended_ns: self.recorder.now_ns(),
            held,
            what: started.description,
            isolated: started.isolated,
            outcome: started.outcome,
        })
    }

    /// Sleeps until `until` or the end of the run.
    pub(super) async fn sleep_until(&mut self, until: Instant) {
        tokio::select! {
            () = sleep_until(until) => {}
            _ = self.stop.wait_for(|stop| *stop) => {}
        }
    }

    pub(super) fn is_over(&self) -> bool {
        *self.stop.borrow()
    }

    async fn begin(
        &mut self,
        fault: &PlannedFault,
        selection: &str,
    ) -> anyhow::Result<StartedFault> {
        let mut rng = SeededRng::new(fault.seed, Purpose::Faults, 1);
        match fault.kind {
            FaultKind::Partition(partition) => self.partition(partition, &mut rng).await,
            FaultKind::Packets(fault) => Ok(self.packets(fault, &mut rng)),
            FaultKind::Kill(target) if cuts_power(selection) => {
                self.cut_power(target, &mut rng).await
            }
            FaultKind::Kill(_) if selection == KILL_ZONE => {
                let zone = *rng.pick(&self.machines.groups());
                self.kill_or_pause_all(self.machines.in_group(zone), true)
                    .await
            }
            FaultKind::Kill(target) => self.kill_or_pause(target, &mut rng, true).await,
            FaultKind::Pause(target) => self.kill_or_pause(target, &mut rng, false).await,
            FaultKind::Transfer => Ok(self.transfers(&mut rng, fault.length).await),
            FaultKind::Drain => self.drain(&mut rng).await,
            FaultKind::Disk(disk_fault) => self.disk(disk_fault, &mut rng, fault.length).await,
            FaultKind::Clock => self.clock(&mut rng),
            FaultKind::Replace(replaced) => self.replace(replaced, &mut rng).await,
            FaultKind::Upgrade => self.upgrade().await,
            FaultKind::Bandwidth => Ok(self.bandwidth(&mut rng, fault.length).await),
            FaultKind::Swap(swap) => self.swap(swap, &mut rng).await,
        }
    }

    pub(super) async fn targets(
        &self,
        target: Target,
        rng: &mut SeededRng,
    ) -> Result<Vec<usize>, String> {
        let count = self.machines.members().len();
        Ok(match target {
            Target::One => vec![rng.index(count)],
            Target::All => (0..count).collect(),
            Target::Majority => {
                let groups = self.machines.groups();
                let mut group = self.machines.in_group(groups[rng.index(groups.len())]);
                links::shuffle(&mut group, rng);
                group.truncate(group.len() / 2 + 1);
                group
            }
            Target::Holder(role) => {
                let holders = self.system.holders(role).await;
                let holders =
                    holders.map_err(|error| format!("cannot find the target: {error:#}"))?;
                // Deduplicate and sort, so that the choice does not depend on the order of the managers' response.
                let holders: BTreeSet<usize> = holders.into_iter().collect();
                let holders: Vec<usize> = holders.into_iter().collect();
                match holders.is_empty() {
                    true => return Err("no member has this role".to_string()),
                    false => vec![*rng.pick(&holders)],
                }
            }
        })
    }

    async fn heal(&self, started: &mut StartedFault) -> anyhow::Result<()> {
        for undo in std::mem::take(&mut started.undo) {
            match undo {
                Undo::RemoveRule(id) => {
                    let matched = self
                        .machines
                        .network()
                        .map_or(0, |network| network.remove(id));
                    started.description =
                        format!("{}, affected {matched} packets", started.description);
                    if matched == 0 {
                        let why = "the fault affected no packet".to_string();
                        started.outcome = FaultOutcome::Indeterminate(why);
                    }
                }
                Undo::CorrectAddresses => {
                    let network = self.machines.network();
                    let redirected = network.map_or(0, |network| network.end_redirects());
                    started.description = format!(
                        "{}, {redirected} connections redirected",
                        started.description
                    );
                    if redirected == 0 {
                        let why = "no connection was redirected".to_string();
                        started.outcome = FaultOutcome::Indeterminate(why);
                    }
                }
                Undo::Resume(member) => {
                    if self.machines.process(member).escaped_pause()? {
                        let why = "a process resumed before the pause ended".to_string();
                        started.outcome = FaultOutcome::Indeterminate(why);
                    }
                    // If the process was killed meanwhile, there is nothing to resume.
                    self.machines.process(member).resume().await?;
                }
                Undo::Restart(member) => {
                    let process = self.machines.process(member);
                    if !process.is_running() {
                        process.start().await?;
                    }
                }
                Undo::Undrain(member) => self.undrain(member).await?,
                Undo::FreeSpace(member, restart) => self.free_space(member, restart).await?,
                Undo::Unfreeze(frozen) => tokio::task::spawn_blocking(|| frozen.wait()).await??,
                Undo::ResetClock(member, watch) => {
                    if watch.is_some_and(|watch| !watch.was_read()) {
                        let why = "the member never read the shifted clock".to_string();
                        started.outcome = FaultOutcome::Indeterminate(why);
                    }
                    self.reset_clock(member)?;
                }
                Undo::Join(member) => self.join(member).await?,
                Undo::AllowLoss(data_loss) => drop(data_loss),
                Undo::UnlockDisk(disk_lock) => drop(disk_lock),
            }
        }
        Ok(())
    }

    /// Retries a change until it succeeds. The managers may be down, and a half-healed fault would be blamed on the
    /// system.
    pub(super) async fn retry_change(&self, change: Change) -> anyhow::Result<()> {
        let until = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.system.change(change).await {
                Ok(_) => return Ok(()),
                Err(ChangeError::Refused(why) | ChangeError::Unknown(why))
                    if Instant::now() >= until =>
                {
                    anyhow::bail!("{change:?} is refused: {why}")
                }
                Err(_) => sleep(Duration::from_millis(500)).await,
            }
        }
    }
}
