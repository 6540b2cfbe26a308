//! Checks whether a process is exactly the one that an agent started, and detects its exit.
//!
//! A pid alone proves nothing, because the kernel reuses pids. A process is identified by four values: its pid, its
//! kernel start time, the boot id, and the *launch id* in its environment, a random id that the agent generates for
//! each start. The agent then holds a pidfd, which can never refer to another process. If a process matches only in
//! part, the agent watches it so as not to start it a second time, but does not report its exit.

use super::launch::Launch;
use super::program::LAUNCH_VARIABLE;
use super::state::SavedState;
use rustix::fd::OwnedFd;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};
use std::fs;
use std::io;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::Child;
use understudy_runtime::process::{REMOVED_STATUS, RecordedProcess, boot_id, start_time_of};

/// The interval at which an unidentified process is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A running process that an earlier agent on this machine started.
#[derive(Debug)]
pub struct Adopted {
    pub pid: u32,
    pub start_time: u64,
    pidfd: AsyncFd<OwnedFd>,
}

/// A running process with the pid, start time and boot id of one that an earlier agent started, but that cannot be
/// identified fully: its environment is unreadable, or the kernel provides no pidfd.
#[derive(Clone, Copy, Debug)]
pub struct Unidentified {
    pub pid: u32,
    recorded: RecordedProcess,
}

impl Unidentified {
    pub fn find(saved: &SavedState) -> Option<Unidentified> {
        let recorded = RecordedProcess::find(saved.pid?, saved.start_time?, &saved.boot)?;
        Some(Unidentified {
            pid: recorded.pid,
            recorded,
        })
    }

    /// Waits until the process has exited.
    pub async fn wait_for_exit(self) {
        while self.recorded.is_running() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub fn signal(self, signal: Signal) {
        let pid = Pid::from_raw(self.pid.cast_signed()).filter(|_| self.recorded.is_running());
        if let Some(pid) = pid {
            let _ = kill_process(pid, signal);
        }
    }
}

impl Adopted {
    /// Returns the process of the saved launch, if it runs and is identified beyond doubt.
    pub fn find(saved: &SavedState) -> Option<Adopted> {
        let launch = saved.launch.as_ref()?;
        if saved.boot.is_empty() || saved.boot != boot_id() {
            return None;
        }
        match (saved.pid, saved.start_time) {
            (Some(pid), Some(start_time)) => Adopted::adopt(pid, Some(start_time), launch),
            // The earlier agent exited after starting the process and before saving its pid.
            _ => {
                let mut matches: Vec<Adopted> = all_processes()
                    .filter_map(|pid| Adopted::adopt(pid, None, launch))
                    .collect();
                matches.sort_by_key(|process| (process.start_time, process.pid));
                matches.into_iter().next()
            }
        }
    }

    /// Adopts the process if it matches. The pidfd is opened first, so that the start time check detects a pid that was
    /// reused meanwhile.
    fn adopt(pid: u32, start_time: Option<u64>, launch: &Launch) -> Option<Adopted> {
        let pidfd = pidfd_open(Pid::from_raw(pid.cast_signed())?, PidfdFlags::empty()).ok()?;
        let actual = start_time_of(pid)?;
        if start_time.is_some_and(|expected| expected != actual) || !has_launch_id(pid, launch) {
            return None;
        }
        Some(Adopted {
            pid,
            start_time: actual,
            pidfd: register_pidfd(pidfd)?,
        })
    }

    /// Waits until the process has exited.
    pub async fn wait_for_exit(&self) -> io::Result<()> {
        self.pidfd.readable().await.map(|_| ())
    }

    /// Sends a signal. Errors are ignored, because the process may have exited already.
    pub fn signal(&self, signal: Signal) {
        let _ = pidfd_send_signal(self.pidfd.get_ref(), signal);
    }
}

/// A process whose exit the agent can detect: its own child, or a child of an earlier agent. The exit of an
/// unidentified process is not reported to the managers.
pub enum Running {
    Ours(Child),
    Adopted(Adopted),
    Unidentified(Unidentified),
}

impl Running {
    /// Waits for the exit and describes it. An error means that the exit is not certain, and must not be reported to
    /// the managers.
    pub async fn wait_for_exit(&mut self) -> std::io::Result<String> {
        match self {
            Running::Ours(child) => child.wait().await.map(|status| status.to_string()),
            Running::Adopted(process) => {
                process.wait_for_exit().await?;
                Ok("ended (started by an earlier agent)".to_string())
            }
            Running::Unidentified(process) => {
                process.wait_for_exit().await;
                let why = "an earlier agent started it, and it was not identified beyond doubt";
                Err(std::io::Error::other(why))
            }
        }
    }

    /// Returns whether the process has exited with the status that says that its cluster removed it.
    pub fn was_removed(&mut self) -> bool {
        let Running::Ours(child) = self else {
            return false;
        };
        let status = child.try_wait().ok().flatten();
        status.and_then(|status| status.code()) == Some(i32::from(REMOVED_STATUS))
    }

    pub fn signal(&self, signal: Signal) {
        match self {
            // The kernel does not reuse a child's pid until the child has been waited for.
            Running::Ours(child) => {
                let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
                if let Some(pid) = pid {
                    let _ = kill_process(pid, signal);
                }
            }
            Running::Adopted(process) => process.signal(signal),
            Running::Unidentified(process) => process.signal(signal),
        }
    }
}

#[allow(unsafe_code)] // tokio's safe constructor is deprecated, because it takes more than owned descriptors.
fn register_pidfd(pidfd: OwnedFd) -> Option<AsyncFd<OwnedFd>> {
    // SAFETY: an OwnedFd names the same open descriptor from its creation to its drop, and no other code closes it.
    unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }.ok()
}

fn has_launch_id(pid: u32, launch: &Launch) -> bool {
    let Ok(environment) = fs::read(format!("/proc/{pid}/environ")) else {
        return false;
    };
    let expected = format!("{LAUNCH_VARIABLE}={}", launch.0);
    let mut variables = environment.split(|byte| *byte == 0);
    variables.any(|variable| variable == expected.as_bytes())
}

fn all_processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command};

    fn sleeper(launch: &Launch) -> (Child, SavedState) {
        let child = Command::new("sleep")
            .arg("60")
            .env(LAUNCH_VARIABLE, &launch.0)
            .spawn()
            .unwrap();
        let saved = SavedState {
            launch: Some(launch.clone()),
            pid: Some(child.id()),
            start_time: start_time_of(child.id()),
            boot: boot_id(),
            ..SavedState::default()
        };
        // Wait until the child has called `exec`, and is no longer a fork of this process.
        while !has_launch_id(child.id(), launch) {
            std::thread::yield_now();
        }
        (child, saved)
    }

    #[tokio::test]
    async fn process_is_adopted_only_if_all_four_marks_match_and_its_exit_is_detected() {
        let launch = Launch::random();
        let (mut child, saved) = sleeper(&launch);
        let with = |change: fn(&mut SavedState)| {
            let mut other = saved.clone();
            change(&mut other);
            Adopted::find(&other).map(|process| process.pid)
        };
        assert_eq!(with(|_| ()), Some(child.id()));
        assert_eq!(with(|s| s.launch = Some(Launch::random())), None);
        assert_eq!(with(|s| s.boot = "another".to_string()), None);
        assert_eq!(with(|s| s.start_time = s.start_time.map(|t| t + 1)), None);
        assert_eq!(with(|s| s.pid = Some(std::process::id())), None);
        let by_launch = with(|s| (s.pid, s.start_time) = (None, None));
        assert_eq!(by_launch, Some(child.id()), "found by its launch");

        // A process whose launch id is unknown counts as unidentified, unlike one with another start time or boot id.
        let unidentified = |change: fn(&mut SavedState)| {
            let mut other = saved.clone();
            change(&mut other);
            Unidentified::find(&other).map(|process| process.pid)
        };
        assert_eq!(unidentified(|s| s.launch = None), Some(child.id()));
        assert_eq!(unidentified(|s| s.boot = "another".to_string()), None);
        assert_eq!(
            unidentified(|s| s.start_time = s.start_time.map(|t| t + 1)),
            None
        );
        let unidentified = Unidentified::find(&saved).unwrap();

        let adopted = Adopted::find(&saved).unwrap();
        adopted.signal(Signal::KILL);
        adopted.wait_for_exit().await.unwrap();
        unidentified.wait_for_exit().await;
        assert!(
            Unidentified::find(&saved).is_none(),
            "a zombie does not run"
        );
        child.wait().unwrap();
        assert!(Adopted::find(&saved).is_none());
    }
}
