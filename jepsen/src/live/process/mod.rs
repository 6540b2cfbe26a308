//! Controls one member's process: starts, kills, pauses and restarts it, and detects its exit.
//!
//! The process runs in a [`Sandbox`], and every action covers its whole [`ProcessTree`]. An exit that the harness did
//! not cause is reported as a finding.

mod keeper;
mod procfs;
mod server_watch;
mod tree;

pub use tree::{Lifetime, ProcessTree};

use super::disk::{CacheLoss, Device};
use super::sandbox::Sandbox;
use crate::rng::SeededRng;
use anyhow::{Context, bail};
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Barrier, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tree::Listener;

/// The timeout for a clean shutdown, after which the process is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(10);
const STEP_LOG_LINES: usize = 5;

/// The command that starts a process.
#[derive(Clone, Debug)]
pub struct Start {
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// The file to which stdout and stderr are appended.
    pub log: PathBuf,
}

impl Start {
    /// Runs the command to its end, and kills the processes that it leaves behind. An error has the end of the log.
    pub(super) async fn complete(&self, timeout: Duration) -> anyhow::Result<()> {
        wait_for_step(spawn(self, Lifetime::FirstProcess)?, self, timeout).await
    }
}

/// The effect of [`Process::cut_power`].
pub(super) struct PowerLoss {
    pub was_running: bool,
    pub lost_unsynced_write: bool,
    pub cache: CacheLoss,
}

#[derive(Debug)]
pub struct Process {
    sandbox: Sandbox,
    log: PathBuf,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    start: Start,
    child: Option<ProcessTree>,
    paused: bool,
    /// The number of active faults that give the process a reason to exit.
    exit_allowances: u32,
}

impl Process {
    /// Does not start the process.
    pub fn new(sandbox: Sandbox, start: Start) -> Process {
        let log = start.log.clone();
        let state = State {
            start,
            child: None,
            paused: false,
            exit_allowances: 0,
        };
        Process {
            sandbox,
            log,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Sets the command for future starts.
    pub fn set_start(&self, start: Start) {
        lock(&self.state).start = start;
    }

    /// Marks an exit as expected, so that it is not a finding, until [`Process::forbid_exit`] is called.
    pub fn allow_exit(&self) {
        lock(&self.state).exit_allowances += 1;
    }

    pub fn forbid_exit(&self) {
        let mut state = lock(&self.state);
        state.exit_allowances = state.exit_allowances.saturating_sub(1);
    }

    pub fn may_exit(&self) -> bool {
        lock(&self.state).exit_allowances > 0
    }

    pub fn log(&self) -> &Path {
        &self.log
    }

    pub fn is_running(&self) -> bool {
        lock(&self.state).child.is_some()
    }

    /// Returns the id of the first process, if the member is running.
    pub fn pid(&self) -> Option<u32> {
        lock(&self.state).child.as_ref().map(ProcessTree::id)
    }

    pub async fn start(&self) -> anyhow::Result<()> {
        let state = self.state.clone();
        let work = move || {
            let mut state = lock(&state);
            if state.child.is_some() {
                bail!("the process is already running");
            }
            state.child = Some(spawn(&state.start, Lifetime::LastProcess)?);
            state.paused = false;
            Ok(())
        };
        self.sandbox.run(work).await?
    }

    /// Sends SIGKILL and waits for the exit. Returns false if the process was not running.
    pub async fn kill(&self) -> anyhow::Result<bool> {
        let state = self.state.clone();
        let work = move || {
            let Some(mut child) = take_running(&state)? else {
                return Ok(false);
            };
            child.kill()?;
            Ok(true)
        };
        self.sandbox.run(work).await?
    }

    /// Kills the process, and discards unsynced writes on its disk. No start can interleave.
    ///
    /// All targets of a power loss meet at `together`, so that none syncs its data in reaction to the loss of another.
    pub(super) async fn cut_power(
        &self,
        disk: Arc<Device>,
        together: Arc<Barrier>,
        mut rng: SeededRng,
    ) -> anyhow::Result<PowerLoss> {
        let state = self.state.clone();
        let work = move || {
            // A disk without a cache cannot block flushes, so its process is paused instead. That process is killed only
            // afterwards, because closing a file can flush it.
            let has_cache = disk.why_no_cache().is_none();
            let child = take_running(&state).and_then(|mut child| {
                let to_pause = child.as_mut().filter(|_| !has_cache);
                to_pause.map_or(Ok(()), ProcessTree::pause)?;
                Ok(child)
            });
            together.wait();
            let mut child = child?;
            let running = child.as_mut().filter(|_| has_cache);
            let cache =
                disk.power_off(&mut rng, || running.map_or(Ok(()), ProcessTree::send_kill))?;
            child.as_mut().map(ProcessTree::kill).transpose()?;
            Ok(PowerLoss {
                was_running: child.is_some(),
                lost_unsynced_write: disk.power_on()?,
                cache,
            })
        };
        self.sandbox.run(work).await?
    }

    /// Runs another command in the process's sandbox. See [`Start::complete`].
    pub(super) async fn run_step(&self, step: &Start, timeout: Duration) -> anyhow::Result<()> {
        let start = step.clone();
        let work = move || spawn(&start, Lifetime::FirstProcess);
        wait_for_step(self.sandbox.run(work).await??, step, timeout).await
    }

    /// Kills the process if it is running, calls `between`, and starts the process. No other start can interleave.
    pub async fn restart_with(
        &self,
        between: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let state = self.state.clone();
        let work = move || {
            let child = lock(&state).child.take();
            if let Some(mut child) = child {
                child.kill()?;
            }
            between()?;
            let mut state = lock(&state);
            state.child = Some(spawn(&state.start, Lifetime::LastProcess)?);
            state.paused = false;
            Ok(())
        };
        self.sandbox.run(work).await?
    }

    /// Sends SIGSTOP and waits until all threads have stopped. Returns false if the process was not running or already
    /// paused.
    pub async fn pause(&self) -> anyhow::Result<bool> {
        let state = self.state.clone();
        let work = move || {
            let mut state = lock(&state);
            let paused = state.paused;
            let Some(child) = state.child.as_mut().filter(|_| !paused) else {
                return Ok(false);
            };
            if let Err(error) = child.pause() {
                // Do not leave a part of the tree stopped.
                let _ = child.resume();
                return Err(error);
            }
            if child.try_wait()?.is_some() {
                return Ok(false);
            }
            state.paused = true;
            Ok(true)
        };
        self.sandbox.run(work).await?
    }

    /// Sends SIGCONT if the process is paused, and returns whether it was.
    pub async fn resume(&self) -> anyhow::Result<bool> {
        let state = self.state.clone();
        let work = move || {
            let mut state = lock(&state);
            let paused = state.paused;
            let Some(child) = state.child.as_mut().filter(|_| paused) else {
                return Ok(false);
            };
            child.resume()?;
            state.paused = false;
            Ok(true)
        };
        self.sandbox.run(work).await?
    }

    /// Sends SIGTERM, and SIGKILL after a timeout. Returns true if the process exited successfully in time.
    pub async fn stop(&self) -> anyhow::Result<bool> {
        let state = self.state.clone();
        let work = move || {
            let Some(mut child) = lock(&state).child.take() else {
                return Ok(false);
            };
            let status = child.terminate(STOP_TIMEOUT)?;
            child.kill()?;
            Ok(status.is_some_and(|status| status.success()))
        };
        self.sandbox.run(work).await?
    }

    /// Whether a process runs although the harness has paused it.
    pub(super) fn escaped_pause(&self) -> std::io::Result<bool> {
        let mut state = lock(&self.state);
        let paused = state.paused;
        state
            .child
            .as_mut()
            .filter(|_| paused)
            .map_or(Ok(false), ProcessTree::is_active)
    }

    /// Whether the member is running, and this TCP port has a listener.
    pub(super) fn port_is_open(&self, port: u16) -> bool {
        lock(&self.state)
            .child
            .as_ref()
            .is_some_and(|tree| tree.port_is_open(port))
    }

    /// Whether the server on this TCP port is known to be outside the tree, where no signal reaches it.
    pub(super) fn server_is_outside(&self, port: u16) -> bool {
        self.listener(port) == Listener::Outside
    }

    /// Whether the server on this TCP port is known to run without the named shared library.
    pub(super) fn server_lacks_library(&self, port: u16, library: &str) -> bool {
        let Listener::Inside(pid) = self.listener(port) else {
            return false;
        };
        std::fs::read_to_string(procfs::path(pid, "maps")).is_ok_and(|maps| !maps.contains(library))
    }

    fn listener(&self, port: u16) -> Listener {
        let mut state = lock(&self.state);
        let listener = state
            .child
            .as_mut()
            .and_then(|tree| tree.listener(port).ok());
        listener.unwrap_or(Listener::Unknown)
    }

    /// Returns the exit status if the process has exited by itself since the last call.
    pub fn take_exit_status(&self) -> Option<ExitStatus> {
        let mut state = lock(&self.state);
        let status = state.child.as_mut()?.try_wait().ok().flatten()?;
        state.child = None;
        Some(status)
    }

    /// Returns true once for each server on this TCP port that has ended while its start script continues.
    pub(super) fn take_server_exit(&self, port: u16) -> bool {
        let mut state = lock(&self.state);
        let tree = state.child.as_mut();
        tree.is_some_and(|tree| tree.take_server_exit(port))
    }

    /// Returns the last `count` lines of the process's log.
    pub fn last_lines(&self, count: usize) -> Vec<String> {
        last_lines(&self.log, count)
    }
}

fn last_lines(log: &Path, count: usize) -> Vec<String> {
    let bytes = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(count);
    lines[from..].iter().map(ToString::to_string).collect()
}

/// Leaves a child that exited by itself in place, so that [`Process::take_exit_status`] reports it.
fn take_running(state: &Mutex<State>) -> anyhow::Result<Option<ProcessTree>> {
    let mut state = lock(state);
    let status = state.child.as_mut().map(ProcessTree::try_wait).transpose();
    Ok(match status.context("polling the process")?.flatten() {
        Some(_) => None,
        None => state.child.take(),
    })
}

async fn wait_for_step(
    mut tree: ProcessTree,
    step: &Start,
    timeout: Duration,
) -> anyhow::Result<()> {
    let until = Instant::now() + timeout;
    let problem = loop {
        match tree.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => break format!("the command failed ({status})"),
            None if Instant::now() >= until => break "the command did not end in time".to_string(),
            None => tokio::time::sleep(STEP_POLL_INTERVAL).await,
        }
    };
    let lines = [vec![problem], last_lines(&step.log, STEP_LOG_LINES)];
    bail!("{}", lines.concat().join("\n    "))
}

fn spawn(start: &Start, lifetime: Lifetime) -> anyhow::Result<ProcessTree> {
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&start.log)
        .with_context(|| start.log.display().to_string())?;
    let mut command = Command::new(&start.program);
    for (name, _) in std::env::vars_os() {
        // Settings in the user's environment must not affect the processes under test.
        if name.to_string_lossy().starts_with("UNDERSTUDY_") {
            command.env_remove(name);
        }
    }
    command
        .args(&start.arguments)
        .envs(start.environment.iter().cloned())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    let child = ProcessTree::spawn(command, lifetime);
    child.with_context(|| format!("{} cannot be started", start.program.display()))
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
