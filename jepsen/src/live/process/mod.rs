//! Controls one member's process: starts, kills, pauses and restarts it, and detects its exit.
//!
//! The process runs in a [`Sandbox`], and every action covers its whole [`ProcessTree`]. An exit that the harness did
//! not cause is reported as a finding.

mod keeper;
mod procfs;
mod tree;

pub use tree::{Lifetime, ProcessTree};

use super::sandbox::Sandbox;
use anyhow::{Context, bail};
use std::fs::OpenOptions;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tree::Listener;

/// The timeout for a clean shutdown, after which the process is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// The command that starts a process.
#[derive(Clone, Debug)]
pub struct Start {
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// The file to which stdout and stderr are appended.
    pub log: PathBuf,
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

    pub fn log(&self) -> &std::path::Path {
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
            state.child = Some(spawn(&state.start)?);
            state.paused = false;
            Ok(())
        };
        self.sandbox.run(work).await?
    }

    /// Sends SIGKILL and waits for the exit. Returns false if the process was not running.
    pub async fn kill(&self) -> anyhow::Result<bool> {
        let state = self.state.clone();
        let work = move || {
            let mut state = lock(&state);
            // Leave a child that exited by itself in place, so that `take_exit_status` reports it.
            let has_exited = match state.child.as_mut() {
                None => true,
                Some(child) => child.try_wait().context("polling the process")?.is_some(),
            };
            let child = if has_exited { None } else { state.child.take() };
            drop(state);
            let Some(mut child) = child else {
                return Ok(false);
            };
            child.kill()?;
            Ok(true)
        };
        self.sandbox.run(work).await?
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
            state.child = Some(spawn(&state.start)?);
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

    /// Returns the last `count` lines of the process's log.
    pub fn last_lines(&self, count: usize) -> Vec<String> {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        let from = lines.len().saturating_sub(count);
        lines[from..].iter().map(ToString::to_string).collect()
    }
}

fn spawn(start: &Start) -> anyhow::Result<ProcessTree> {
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
    let child = ProcessTree::spawn(command, Lifetime::LastProcess);
    child.with_context(|| format!("{} cannot be started", start.program.display()))
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
