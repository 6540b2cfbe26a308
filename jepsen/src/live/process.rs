//! Controls one real process: starts, kills, pauses and restarts it, and detects its exit.
//!
//! The process runs in a [`Sandbox`] and dies with it. An exit that the harness did not cause is reported as a finding.

use super::sandbox::Sandbox;
use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::OpenOptions;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The timeout for a signal to show in the process's state in `/proc`.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(2);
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
    child: Option<Child>,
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

    /// Returns the process id, if the process is running.
    pub fn pid(&self) -> Option<u32> {
        lock(&self.state).child.as_ref().map(Child::id)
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
            child.kill().context("SIGKILL")?;
            child.wait().context("waiting for the process to exit")?;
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
                child.kill().context("SIGKILL")?;
                child.wait().context("waiting for the process to exit")?;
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
            let Some(child) = state.child.as_ref().filter(|_| !state.paused) else {
                return Ok(false);
            };
            let pid = child.id();
            signal(pid, Signal::STOP)?;
            let until = Instant::now() + SIGNAL_TIMEOUT;
            while !is_stopped(pid)? {
                if Instant::now() >= until {
                    bail!("the process still runs after SIGSTOP");
                }
                std::thread::sleep(Duration::from_millis(1));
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
            let Some(child) = state.child.as_ref().filter(|_| state.paused) else {
                return Ok(false);
            };
            signal(child.id(), Signal::CONT)?;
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
            signal(child.id(), Signal::TERM)?;
            let until = Instant::now() + STOP_TIMEOUT;
            while Instant::now() < until {
                if let Some(status) = child.try_wait()? {
                    return Ok(status.success());
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            child.kill().context("SIGKILL")?;
            child.wait().context("waiting for the process to exit")?;
            Ok(false)
        };
        self.sandbox.run(work).await?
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

/// Kills the process and waits, so that it is gone before its directory is removed. The sandbox would kill it without
/// waiting.
impl Drop for Process {
    fn drop(&mut self) {
        let child = lock(&self.state).child.take();
        if let Some(mut child) = child {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn spawn(start: &Start) -> anyhow::Result<Child> {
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
    // A separate process group, so that Ctrl-C reaches only the harness, which then stops the children in order.
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    super::kernel::die_with_this_thread(&mut command);
    let child = command.spawn();
    child.with_context(|| format!("{} cannot be started", start.program.display()))
}

fn signal(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = Pid::from_raw(pid.cast_signed()).context("a process id is not 0")?;
    kill_process(pid, signal).context("sending a signal")
}

/// Whether all threads of the process have stopped. The main thread may stop before the others.
fn is_stopped(pid: u32) -> anyhow::Result<bool> {
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let stat = std::fs::read_to_string(thread?.path().join("stat"))?;
        // The name before the state field may contain any character.
        let state = stat
            .rsplit_once(") ")
            .and_then(|(_, rest)| rest.chars().next());
        if state != Some('T') {
            return Ok(false);
        }
    }
    Ok(true)
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleep_command(seconds: &str, dir: &std::path::Path) -> Start {
        Start {
            program: "sleep".into(),
            arguments: vec![seconds.to_string()],
            environment: Vec::new(),
            log: dir.join("log"),
        }
    }

    fn sleeper(seconds: &str, dir: &std::path::Path) -> Process {
        Process::new(
            Sandbox::on_host_network("a test").unwrap(),
            sleep_command(seconds, dir),
        )
    }

    #[tokio::test]
    async fn restart_works_for_running_and_exited_processes_without_a_finding() {
        let dir = tempfile::tempdir().unwrap();
        let process = sleeper("0", dir.path());
        process.start().await.unwrap();
        process.set_start(sleep_command("60", dir.path()));
        let done = dir.path().join("done");
        for _ in 0..2 {
            let made = done.clone();
            let between = move || Ok(std::fs::create_dir(made)?);
            process.restart_with(between).await.unwrap();
            assert!(process.is_running() && process.take_exit_status().is_none());
            std::fs::remove_dir(&done).unwrap();
        }
        process.allow_exit();
        process.allow_exit();
        process.forbid_exit();
        assert!(process.may_exit());
    }

    #[tokio::test]
    async fn a_process_is_paused_killed_and_started_again() {
        let dir = tempfile::tempdir().unwrap();
        let process = sleeper("60", dir.path());
        assert!(!process.kill().await.unwrap());
        for _ in 0..2 {
            process.start().await.unwrap();
            assert!(process.start().await.is_err());
            assert!(process.pause().await.unwrap());
            assert!(!process.pause().await.unwrap());
            assert!(process.resume().await.unwrap());
            assert!(!process.resume().await.unwrap());
            assert!(process.pause().await.unwrap());
            assert!(process.take_exit_status().is_none());
            assert!(process.kill().await.unwrap());
        }
        assert!(
            process.take_exit_status().is_none(),
            "a kill by the harness is not a finding"
        );
    }

    #[tokio::test]
    async fn exit_is_reported_once_and_process_dies_with_its_sandbox() {
        let dir = tempfile::tempdir().unwrap();
        let process = sleeper("0", dir.path());
        process.start().await.unwrap();
        let status = loop {
            if let Some(status) = process.take_exit_status() {
                break status;
            }
            tokio::task::yield_now().await;
        };
        assert!(status.success() && process.take_exit_status().is_none() && !process.is_running());
        let process = sleeper("60", dir.path());
        process.start().await.unwrap();
        let pid = process.pid().unwrap();
        let child = lock(&process.state).child.take();
        drop(process);
        assert!(!child.unwrap().wait().unwrap().success());
        assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
    }

    #[tokio::test]
    async fn dropping_a_process_kills_and_reaps_it() {
        let dir = tempfile::tempdir().unwrap();
        let process = sleeper("60", dir.path());
        process.start().await.unwrap();
        let pid = process.pid().unwrap();
        drop(process);
        assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
    }
}
