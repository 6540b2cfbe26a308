//! Applies planned faults to a run, and takes them back.
//!
//! A fault counts as installed when it was seen to hold: the process is gone or stands still, packets met the rule, the system
//! says that it did what was asked. Everything is taken back when its time is over or the run's is.

use super::links;
use super::plan::LENGTH_LEAST_MS;
use super::{
    AppliedFault, FaultKind, FaultOutcome, FaultSelection, PacketFault, Partition, PlannedFault,
    Target,
};
use crate::dice::{Dice, Purpose};
use crate::live::disk::{DiskLock, FrozenDisk};
use crate::live::machines::Machines;
use crate::live::network::Rule;
use crate::live::recorder::Recorder;
use crate::live::system::{Change, ChangeError, Role, System};
use anyhow::Context;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// Between two transfers while they come again and again.
const TRANSFER_EVERY: Duration = Duration::from_millis(1_200);
const LENGTH_LEAST: Duration = Duration::from_millis(LENGTH_LEAST_MS);
/// How long a node may take to hand over what it serves.
const DRAIN_LIMIT: Duration = Duration::from_secs(10);
/// How long the system is asked again for what it refuses.
const INSIST_LIMIT: Duration = Duration::from_secs(60);
pub(super) const OVER: &str = "the run was over";
pub(super) const TAKEN: &str = "another fault was there first";

/// All faults of a run, each in a task of its own.
pub struct Nemesis {
    tasks: JoinSet<anyhow::Result<AppliedFault>>,
    stop: watch::Sender<bool>,
}

/// Applies one fault, and takes it back.
#[derive(Clone)]
pub(super) struct FaultInjector {
    pub(super) machines: Arc<Machines>,
    pub(super) system: Arc<dyn System>,
    recorder: Recorder,
    stop: watch::Receiver<bool>,
    /// Held while somebody is replaced, or is without data that others have to have.
    pub(super) losing: Arc<Mutex<DataLoss>>,
}

#[derive(Default)]
pub(super) struct DataLoss {
    /// Whose disk may hold damage that nobody has met yet.
    pub(super) damaged: Option<usize>,
}

/// What has to be done to take a fault back.
pub(super) enum Undo {
    Heal(u64),
    CorrectAddresses,
    Resume(usize),
    Restart(usize),
    UseAgain(usize),
    /// Room again, and whether the process is started again.
    MakeRoom(usize, bool),
    Unfreeze(FrozenDisk),
    ResetClock(usize),
    /// Another one in the place of a manager that left.
    Join(usize),
    /// Somebody else may be replaced, or lose data.
    AllowLoss(OwnedMutexGuard<DataLoss>),
    /// The disk may have another fault.
    UnlockDisk(DiskLock),
}

/// A fault that was begun, or was to be.
pub(super) struct StartedFault {
    pub(super) what: String,
    /// From here on it holds.
    pub(super) begun: Instant,
    pub(super) outcome: FaultOutcome,
    pub(super) undo: Vec<Undo>,
}

impl StartedFault {
    pub(super) fn installed(what: impl Into<String>, undo: Vec<Undo>) -> StartedFault {
        StartedFault {
            what: what.into(),
            begun: Instant::now(),
            outcome: FaultOutcome::Installed,
            undo,
        }
    }

    pub(super) fn skipped(why: impl Into<String>) -> StartedFault {
        StartedFault {
            what: String::new(),
            begun: Instant::now(),
            outcome: FaultOutcome::Skipped(why.into()),
            undo: Vec::new(),
        }
    }
}

impl Nemesis {
    /// Times of the plan count from now.
    pub fn start(
        planned: Vec<PlannedFault>,
        wanted: &[FaultSelection],
        machines: Arc<Machines>,
        system: Arc<dyn System>,
        recorder: Recorder,
    ) -> Nemesis {
        let (stop, stopped) = watch::channel(false);
        let injector = FaultInjector {
            machines,
            system,
            recorder,
            stop: stopped,
            losing: Arc::default(),
        };
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        for fault in planned {
            let name = wanted[fault.wanted].name.clone();
            tasks.spawn(injector.clone().run(fault, name, began));
        }
        Nemesis { tasks, stop }
    }

    /// Takes back what holds, and tells what was, and what went wrong with those that are missing.
    pub async fn end(mut self) -> (Vec<AppliedFault>, Vec<anyhow::Error>) {
        // Everybody may have gone already.
        let _ = self.stop.send(true);
        let (mut all, mut troubles) = (Vec::new(), Vec::new());
        while let Some(applied) = self.tasks.join_next().await {
            match applied {
                Ok(Ok(applied)) => all.push(applied),
                Ok(Err(trouble)) => troubles.push(trouble.context("a fault")),
                Err(panicked) => troubles.push(panicked.into()),
            }
        }
        all.sort_by_key(|applied: &AppliedFault| applied.began_ns);
        (all, troubles)
    }
}

impl FaultInjector {
    async fn run(
        mut self,
        fault: PlannedFault,
        wanted: String,
        began: Instant,
    ) -> anyhow::Result<AppliedFault> {
        self.sleep_until(began + fault.at).await;
        let began_ns = self.recorder.now_ns();
        let name = fault.kind.name();
        // Finding out whom it hits, or doing it again and again, takes its time.
        self.recorder.nemesis(&format!("begin {name}"), "")?;
        let over = *self.stop.borrow();
        let mut begun = match over {
            true => StartedFault::skipped(OVER),
            false => self.begin(&fault).await?,
        };
        let mut held = begun.begun.elapsed();
        if begun.outcome.name() == "skipped" {
            let what = format!("skipped: {}", begun.outcome.why());
            self.recorder.nemesis(name, &what)?;
        } else {
            let what = format!(
                "{} {}: {}",
                begun.outcome.name(),
                begun.what,
                begun.outcome.why()
            );
            self.recorder
                .nemesis(name, what.trim_end_matches([':', ' ']))?;
            // Counted from when it began to hold, for finding out whom it hits may take as long as the fault.
            self.sleep_until(begun.begun + fault.length).await;
            held = begun.begun.elapsed();
            if held < LENGTH_LEAST && begun.outcome == FaultOutcome::Installed {
                let why = format!("it held for only {} ms", held.as_millis());
                begun.outcome = FaultOutcome::Indeterminate(why);
            }
            self.take_back(&mut begun).await?;
            self.recorder.nemesis(&format!("end {name}"), &begun.what)?;
        }
        Ok(AppliedFault {
            wanted,
            kind: fault.kind,
            began_ns,
            ended_ns: self.recorder.now_ns(),
            held,
            what: begun.what,
            outcome: begun.outcome,
        })
    }

    /// Or until the run's time is over.
    pub(super) async fn sleep_until(&mut self, until: Instant) {
        tokio::select! {
            () = sleep_until(until) => {}
            _ = self.stop.wait_for(|stop| *stop) => {}
        }
    }

    pub(super) fn is_over(&self) -> bool {
        *self.stop.borrow()
    }

    async fn begin(&mut self, fault: &PlannedFault) -> anyhow::Result<StartedFault> {
        let mut dice = Dice::new(fault.seed, Purpose::LiveFaults, 1);
        match fault.kind {
            FaultKind::Partition(partition) => self.partition(partition, &mut dice).await,
            FaultKind::Packets(fault) => Ok(self.packets(fault, &mut dice)),
            FaultKind::Kill(target) => self.processes(target, &mut dice, true).await,
            FaultKind::Pause(target) => self.processes(target, &mut dice, false).await,
            FaultKind::Transfer => Ok(self.transfers(&mut dice, fault.length).await),
            FaultKind::Drain => self.drain(&mut dice).await,
            FaultKind::Disk(disk_fault) => self.disk(disk_fault, &mut dice, fault.length).await,
            FaultKind::Clock => self.clock(&mut dice),
            FaultKind::Replace(whom) => self.replace(whom, &mut dice).await,
            FaultKind::Upgrade => self.upgrade().await,
            FaultKind::Bandwidth => Ok(self.bandwidth(&mut dice, fault.length).await),
            FaultKind::Swap(swap) => self.swap(swap, &mut dice).await,
        }
    }

    async fn partition(
        &self,
        partition: Partition,
        dice: &mut Dice,
    ) -> anyhow::Result<StartedFault> {
        let Some(network) = self.machines.network() else {
            return Ok(StartedFault::skipped(
                "the processes share the machine's network",
            ));
        };
        let primaries = match partition {
            Partition::Primary => match self.system.holders(Role::Primary).await {
                Ok(primaries) => primaries,
                Err(error) => return Ok(StartedFault::skipped(format!("who serves? {error:#}"))),
            },
            _ => Vec::new(),
        };
        if self.is_over() {
            return Ok(StartedFault::skipped(OVER));
        }
        let groups = self.machines.groups().into_iter();
        let groups: Vec<Vec<usize>> = groups.map(|group| self.machines.in_group(group)).collect();
        let (links, named) = match links::partition(partition, &groups, &primaries, dice) {
            Ok(cut) => cut,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        let what = format!("{} ({} links)", self.machines.names(&named), links.len());
        let rule = Rule {
            cut: true,
            ..Rule::default()
        };
        let id = network.install(links, rule);
        Ok(StartedFault {
            what,
            begun: Instant::now(),
            outcome: FaultOutcome::Installed,
            undo: vec![Undo::Heal(id)],
        })
    }

    /// Between all members, or all links of one; clients are members of the network like others.
    fn packets(&self, fault: PacketFault, dice: &mut Dice) -> StartedFault {
        let Some(network) = self.machines.network() else {
            return StartedFault::skipped("the processes share the machine's network");
        };
        let count = self.machines.members().len();
        let ends = 0..=count;
        let one = dice.permille(400).then(|| dice.index(count));
        let hit =
            |from: usize, to: usize| from != to && one.is_none_or(|one| from == one || to == one);
        let links = ends.clone().flat_map(|from| {
            let to = ends.clone().filter(move |to| hit(from, *to));
            to.map(move |to| (from, to))
        });
        let (rule, how) = links::packet_rule(fault, dice);
        let whom = one.map_or("everywhere".to_string(), |one| self.machines.names(&[one]));
        let id = network.install(links.collect(), rule);
        StartedFault {
            what: format!("{whom}, {how}"),
            begun: Instant::now(),
            outcome: FaultOutcome::Installed,
            undo: vec![Undo::Heal(id)],
        }
    }

    async fn processes(
        &self,
        target: Target,
        dice: &mut Dice,
        kill: bool,
    ) -> anyhow::Result<StartedFault> {
        let hit = match self.targets(target, dice).await {
            Ok(hit) => hit,
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        if self.is_over() {
            return Ok(StartedFault::skipped(OVER));
        }
        let (mut done, mut undo) = (Vec::new(), Vec::new());
        for member in hit.iter().copied() {
            let process = self.machines.process(member);
            let yes = match kill {
                true => process.kill().await?,
                false => process.pause().await?,
            };
            if yes {
                done.push(member);
                undo.push(match kill {
                    true => Undo::Restart(member),
                    false => Undo::Resume(member),
                });
            }
        }
        if done.is_empty() {
            let names = self.machines.names(&hit);
            return Ok(StartedFault::skipped(format!("{names}: {TAKEN}")));
        }
        let outcome = match done.len() == hit.len() {
            true => FaultOutcome::Installed,
            false => {
                FaultOutcome::Indeterminate("another fault was at some of them first".to_string())
            }
        };
        Ok(StartedFault {
            what: self.machines.names(&done),
            begun: Instant::now(),
            outcome,
            undo,
        })
    }

    pub(super) async fn targets(
        &self,
        target: Target,
        dice: &mut Dice,
    ) -> Result<Vec<usize>, String> {
        let count = self.machines.members().len();
        Ok(match target {
            Target::One => vec![dice.index(count)],
            Target::All => (0..count).collect(),
            Target::Majority => {
                let groups = self.machines.groups();
                let mut group = self.machines.in_group(groups[dice.index(groups.len())]);
                links::shuffle(&mut group, dice);
                group.truncate(group.len() / 2 + 1);
                group
            }
            Target::Holder(role) => {
                let holders = self.system.holders(role).await;
                let holders = holders.map_err(|error| format!("who is it? {error:#}"))?;
                // Each once, in an order that the managers' answer does not decide.
                let holders: BTreeSet<usize> = holders.into_iter().collect();
                let holders: Vec<usize> = holders.into_iter().collect();
                match holders.is_empty() {
                    true => return Err("nobody".to_string()),
                    false => vec![*dice.pick(&holders)],
                }
            }
        })
    }

    async fn transfers(&mut self, dice: &mut Dice, length: Duration) -> StartedFault {
        let begun = Instant::now();
        let until = begun + length;
        let (mut done, mut perhaps, mut refused) = (Vec::new(), Vec::new(), Vec::new());
        while Instant::now() < until && !self.is_over() {
            let pick = dice.word();
            match self.system.change(Change::Transfer { pick }).await {
                Ok(what) => done.push(what),
                Err(ChangeError::Unknown(why)) => perhaps.push(why),
                Err(ChangeError::Refused(why)) => refused.push(why),
            }
            self.sleep_until(Instant::now() + TRANSFER_EVERY).await;
        }
        let what = format!(
            "{} done, {} perhaps, {} refused",
            done.len(),
            perhaps.len(),
            refused.len()
        );
        let outcome = match (done.first(), perhaps.pop()) {
            (Some(_), _) => FaultOutcome::Installed,
            (None, Some(why)) => FaultOutcome::Indeterminate(why),
            (None, None) => FaultOutcome::Skipped(refused.pop().unwrap_or_default()),
        };
        StartedFault {
            what,
            begun,
            outcome,
            undo: Vec::new(),
        }
    }

    async fn drain(&self, dice: &mut Dice) -> anyhow::Result<StartedFault> {
        let member = match self.targets(Target::Holder(Role::Primary), dice).await {
            Ok(members) => members[0],
            Err(why) => return Ok(StartedFault::skipped(why)),
        };
        if self.is_over() {
            return Ok(StartedFault::skipped(OVER));
        }
        let change = Change::Drain {
            member,
            undo: false,
        };
        let (what, outcome) = match self.system.change(change).await {
            Ok(what) => (what, self.left_empty(member).await),
            Err(ChangeError::Unknown(why)) => (String::new(), FaultOutcome::Indeterminate(why)),
            Err(ChangeError::Refused(why)) => return Ok(StartedFault::skipped(why)),
        };
        Ok(StartedFault {
            what: format!("{} {what}", self.machines.names(&[member])),
            begun: Instant::now(),
            outcome,
            undo: vec![Undo::UseAgain(member)],
        })
    }

    /// The managers only begin when they say yes: it is a fault once nothing is served there any more.
    async fn left_empty(&self, member: usize) -> FaultOutcome {
        let until = Instant::now() + DRAIN_LIMIT;
        loop {
            let why = match self.system.holders(Role::Primary).await {
                Ok(holders) if !holders.contains(&member) => return FaultOutcome::Installed,
                Ok(_) => "it still serves".to_string(),
                Err(error) => format!("who serves? {error:#}"),
            };
            if Instant::now() >= until || self.is_over() {
                return FaultOutcome::Indeterminate(why);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn take_back(&self, begun: &mut StartedFault) -> anyhow::Result<()> {
        for undo in std::mem::take(&mut begun.undo) {
            match undo {
                Undo::Heal(id) => {
                    let met = self
                        .machines
                        .network()
                        .map_or(0, |network| network.remove(id));
                    begun.what = format!("{}, met by {met} packets", begun.what);
                    if met == 0 {
                        let why = "no packet met it".to_string();
                        begun.outcome = FaultOutcome::Indeterminate(why);
                    }
                }
                Undo::CorrectAddresses => {
                    let network = self.machines.network();
                    let redirected = network.map_or(0, |network| network.end_redirects());
                    begun.what = format!("{}, {redirected} connections redirected", begun.what);
                    if redirected == 0 {
                        let why = "no connection was redirected".to_string();
                        begun.outcome = FaultOutcome::Indeterminate(why);
                    }
                }
                Undo::Resume(member) => {
                    // Killed meanwhile when there is nothing to resume.
                    self.machines.process(member).resume().await?;
                }
                Undo::Restart(member) => {
                    let process = self.machines.process(member);
                    if !process.runs() {
                        process.start().await?;
                    }
                }
                Undo::UseAgain(member) => self.use_again(member).await?,
                Undo::MakeRoom(member, restart) => self.clear(member, restart).await?,
                Undo::Unfreeze(hanging) => tokio::task::spawn_blocking(|| hanging.wait()).await??,
                Undo::ResetClock(member) => self.reset_clock(member)?,
                Undo::Join(member) => self.join(member).await?,
                Undo::AllowLoss(losing) => drop(losing),
                Undo::UnlockDisk(alone) => drop(alone),
            }
        }
        Ok(())
    }

    async fn use_again(&self, member: usize) -> anyhow::Result<()> {
        let change = Change::Drain { member, undo: true };
        self.insist(change).await.context("taking a drain back")
    }

    /// Managers may be away just now; what stays half undone would be no fault of the system's.
    pub(super) async fn insist(&self, change: Change) -> anyhow::Result<()> {
        let until = Instant::now() + INSIST_LIMIT;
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
