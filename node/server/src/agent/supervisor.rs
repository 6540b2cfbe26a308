//! Supervises one process across all its starts: a task that waits for the process's exit, for the restart delay, and
//! for requests.
//!
//! An exit is reported as soon as it is seen, before anything else is done. Another task writes the state file, so that
//! a hung disk delays no report. The supervisor ends a process only on request.

mod handle;

pub use handle::Supervisor;

use super::backoff::Backoff;
use super::identify::{Adopted, Running, Unidentified};
use super::launch::Launch;
use super::logs::Logs;
use super::program::Program;
use super::report::Reporter;
use super::saver::Saver;
use super::state::SavedState;
use parking_lot::Mutex;
use rustix::process::Signal;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::AgentProcess;
use understudy_proto::v1::agent_process::State;
use understudy_runtime::clock;
use understudy_runtime::config::AgentConfig;
use understudy_runtime::process::{boot_id, start_time_of};

/// The wait for an exit after SIGKILL. Only a hung disk keeps a process alive that long.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to the supervisor. `launch` is a launch id, which identifies one start of the process.
#[derive(Debug)]
pub enum Action {
    Start {
        /// If set, the request applies only if this is the process's latest launch.
        launch: Option<String>,
    },
    Stop {
        /// If set, only the process of this launch is stopped.
        launch: Option<String>,
        /// The time between SIGTERM and SIGKILL. `None` selects the configured value.
        grace: Option<Duration>,
        /// Whether the process stays stopped until the operator starts it, even across a restart of the agent.
        remember: bool,
    },
    Restart {
        /// If set, only the process of this launch is restarted.
        launch: Option<String>,
        grace: Option<Duration>,
    },
}

type Responder = oneshot::Sender<Result<(), Failure>>;

/// The restart backoff, and the grace period for stopping.
#[derive(Clone, Debug)]
pub struct Timing {
    backoff: Backoff,
    grace: Duration,
}

impl Timing {
    pub fn from_config(config: &AgentConfig) -> Timing {
        let ms = Duration::from_millis;
        let restart = &config.restart;
        Timing {
            backoff: Backoff::new(
                ms(restart.first_ms),
                ms(restart.most_ms),
                ms(restart.stable_ms),
            ),
            grace: ms(config.stop_timeout_ms),
        }
    }
}

#[derive(Debug)]
struct ProcessView {
    process: AgentProcess,
    /// The launch id is never included in a response, because any holder of it could report the process as exited.
    launch: Option<Launch>,
    starts_at: Option<Instant>,
}

struct Task {
    program: Program,
    saver: Saver,
    saved: SavedState,
    backoff: Backoff,
    grace: Duration,
    reporter: Reporter,
    address: String,
    logs: Logs,
    view: Arc<Mutex<ProcessView>>,
}

/// The state of the supervised process.
enum Phase {
    /// The process has been running since this time.
    Running(Running, Instant),
    /// The process is restarted at this time.
    Waiting(Instant),
    Stopped,
}

impl Task {
    async fn run(mut self, mut inbox: mpsc::Receiver<(Action, Responder)>) {
        let mut phase = self.adopt_or_launch().await;
        loop {
            phase = match phase {
                Phase::Running(mut running, since) => tokio::select! {
                    end = running.wait_for_exit() => match running.was_removed() {
                        false => self.on_exit(end, since),
                        true => self.on_removal(end),
                    },
                    request = inbox.recv() => match request {
                        Some((action, response)) => self.while_running(running, since, action, response).await,
                        None => return,
                    },
                },
                Phase::Waiting(until) => tokio::select! {
                    () = sleep_until(until) => self.launch().await.0,
                    request = inbox.recv() => match request {
                        Some((action, response)) => self.while_not_running(action, response, Some(until)).await,
                        None => return,
                    },
                },
                Phase::Stopped => match inbox.recv().await {
                    Some((action, response)) => {
                        self.while_not_running(action, response, None).await
                    }
                    None => return,
                },
            };
        }
    }

    /// Adopts the process that an earlier agent started, or starts the process.
    async fn adopt_or_launch(&mut self) -> Phase {
        let name = self.program.name.clone();
        let running = if let Some(process) = Adopted::find(&self.saved) {
            tracing::info!(
                name,
                pid = process.pid,
                "agent: adopted a process that is already running"
            );
            self.saved.pid = Some(process.pid);
            self.saved.start_time = Some(process.start_time);
            self.save_in_background();
            Some((process.pid, Running::Adopted(process)))
        } else {
            Unidentified::find(&self.saved).map(|process| {
                let pid = process.pid;
                tracing::warn!(name, pid, "agent: process seems to run already, and is not started a second time; its exit will not be reported");
                (pid, Running::Unidentified(process))
            })
        };
        match running {
            // The earlier agent exited while it was stopping the process.
            Some((_, running)) if self.saved.stopped => {
                match self.terminate(running, Instant::now(), self.grace).await {
                    Ok(()) => self.stopped(),
                    Err((phase, _)) => phase,
                }
            }
            Some((pid, running)) => {
                self.publish(State::Running, pid);
                Phase::Running(running, Instant::now())
            }
            None if self.saved.stopped => self.stopped(),
            None => self.launch().await.0,
        }
    }

    /// Starts the process. After an error the start is retried with backoff.
    async fn launch(&mut self) -> (Phase, Result<(), Failure>) {
        let launch = Launch::random();
        self.saved = SavedState {
            launch: Some(launch.clone()),
            boot: boot_id(),
            started_at_ms: clock::unix_ms(),
            ..SavedState::default()
        };
        // Save before the start, so that the next agent does not start the process a second time if this one is killed
        // in between. A failed save is ignored: it only matters when the agent restarts.
        let _ = self.save().await;
        let name = &self.program.name;
        match self.program.spawn(&launch, &self.address, &self.logs) {
            Ok(child) => {
                let pid = child.id().unwrap_or(0);
                tracing::info!(
                    name,
                    pid,
                    log = self.logs.location(name),
                    "agent: process started"
                );
                self.saved.pid = child.id();
                self.saved.start_time = start_time_of(pid);
                self.save_in_background();
                self.view.lock().process.starts += 1;
                self.publish(State::Running, pid);
                (Phase::Running(Running::Ours(child), Instant::now()), Ok(()))
            }
            Err(error) => {
                tracing::error!(name, %error, "agent: process cannot be started");
                let why = format!("it cannot be started: {error}");
                self.view.lock().process.last_end = why.clone();
                (
                    self.schedule_restart(Duration::ZERO),
                    Err(Failure::no(Reason::NotAllowed, why)),
                )
            }
        }
    }

    /// Handles an exit that no pending request waits for.
    fn on_exit(&mut self, end: std::io::Result<String>, since: Instant) -> Phase {
        self.record_exit(end);
        // `stopped` is set if the operator had the process killed and it took long to exit.
        match self.saved.stopped {
            true => self.stopped(),
            false => self.schedule_restart(since.elapsed()),
        }
    }

    /// Handles the exit of a process that its cluster removed. A restart would fail in the same way. The next agent
    /// tries once more.
    fn on_removal(&mut self, end: std::io::Result<String>) -> Phase {
        self.record_exit(end);
        let name = &self.program.name;
        tracing::warn!(
            name,
            "agent: process was removed from its cluster, and is not started again"
        );
        self.stopped()
    }

    fn record_exit(&mut self, end: std::io::Result<String>) {
        let is_known = end.is_ok();
        let end = end.unwrap_or_else(|error| format!("its exit status is unknown: {error}"));
        if let Some(launch) = self.saved.launch.clone().filter(|_| is_known) {
            self.reporter.report_exit(launch);
        }
        tracing::warn!(name = self.program.name, end, "agent: process ended");
        self.view.lock().process.last_end = end;
    }

    fn schedule_restart(&mut self, uptime: Duration) -> Phase {
        let pause = self.backoff.next_delay(uptime);
        let until = Instant::now() + pause;
        let pause_ms = pause.as_millis() as u64;
        tracing::info!(
            name = self.program.name,
            pause_ms,
            "agent: restarting the process after a pause"
        );
        self.publish(State::Waiting, 0);
        self.view.lock().starts_at = Some(until);
        Phase::Waiting(until)
    }

    fn stopped(&mut self) -> Phase {
        self.publish(State::Stopped, 0);
        Phase::Stopped
    }

    async fn while_running(
        &mut self,
        running: Running,
        since: Instant,
        action: Action,
        response: Responder,
    ) -> Phase {
        let result = match action {
            Action::Start { launch } | Action::Stop { launch, .. }
                if self.is_other_launch(launch.as_deref()) =>
            {
                Err(another_launch())
            }
            Action::Start { .. } => self.set_stopped(false).await,
            Action::Restart { launch, .. } if self.is_other_launch(launch.as_deref()) => Ok(()),
            // The process was killed and has not exited yet.
            Action::Restart {
                launch: Some(_), ..
            } if self.saved.stopped => Err(stopped_by_operator()),
            Action::Stop {
                grace, remember, ..
            } => {
                // Save first, or the next agent would restart the process if this one is killed meanwhile.
                let saved = match remember {
                    true => self.set_stopped(true).await,
                    false => Ok(()),
                };
                let (phase, result) =
                    match self.terminate(running, since, self.grace_for(grace)).await {
                        Ok(()) => (self.stopped(), Ok(())),
                        Err((phase, failure)) => (phase, Err(failure)),
                    };
                let _ = response.send(result.and(saved));
                return phase;
            }
            Action::Restart { grace, .. } => {
                self.saved.stopped = false;
                let (phase, result) =
                    match self.terminate(running, since, self.grace_for(grace)).await {
                        Ok(()) => self.launch().await,
                        Err((phase, failure)) => {
                            self.save_in_background();
                            (phase, Err(failure))
                        }
                    };
                let _ = response.send(result);
                return phase;
            }
        };
        let _ = response.send(result);
        Phase::Running(running, since)
    }

    async fn while_not_running(
        &mut self,
        action: Action,
        response: Responder,
        until: Option<Instant>,
    ) -> Phase {
        let unchanged = match until {
            Some(until) => Phase::Waiting(until),
            None => Phase::Stopped,
        };
        let (phase, result) = match action {
            Action::Start { launch } | Action::Stop { launch, .. }
                if self.is_other_launch(launch.as_deref()) =>
            {
                (unchanged, Err(another_launch()))
            }
            Action::Stop { remember, .. } => {
                let saved = match remember {
                    true => self.set_stopped(true).await,
                    false => Ok(()),
                };
                (self.stopped(), saved)
            }
            // The request is from a manager, which must not restart a process that the operator stopped.
            Action::Restart {
                launch: Some(_), ..
            } if until.is_none() => (unchanged, Err(stopped_by_operator())),
            // The process is restarted when the backoff ends. Repeated requests from a manager do not shorten the
            // backoff.
            Action::Restart {
                launch: Some(_), ..
            } => (unchanged, Ok(())),
            // An explicit start resets the backoff.
            Action::Start { .. } | Action::Restart { launch: None, .. } => {
                self.backoff.reset();
                self.launch().await
            }
        };
        let _ = response.send(result);
        phase
    }

    /// Saves whether the operator has stopped the process. After an error the flag holds only as long as this agent
    /// runs.
    async fn set_stopped(&mut self, stopped: bool) -> Result<(), Failure> {
        if self.saved.stopped == stopped && !stopped {
            return Ok(());
        }
        self.saved.stopped = stopped;
        self.save().await.map_err(|why| {
            let why = format!("the request was carried out, but cannot be written down, so a restarted agent will not know of it: {why}");
            Failure::unknown(Reason::Internal, why)
        })
    }

    fn grace_for(&self, requested: Option<Duration>) -> Duration {
        requested.unwrap_or(self.grace)
    }

    fn is_other_launch(&self, launch: Option<&str>) -> bool {
        let ours = self.saved.launch.as_ref().map(|ours| ours.0.as_str());
        launch.is_some() && launch != ours
    }

    /// Sends SIGTERM, and SIGKILL after the grace period. Fails if the process survives both.
    #[expect(clippy::result_large_err, reason = "a process rarely stops")]
    async fn terminate(
        &mut self,
        mut running: Running,
        since: Instant,
        grace: Duration,
    ) -> Result<(), (Phase, Failure)> {
        let name = self.program.name.clone();
        tracing::info!(
            name,
            grace_ms = grace.as_millis() as u64,
            "agent: stopping the process"
        );
        let pid = self.saved.pid.unwrap_or(0);
        self.publish(State::Stopping, pid);
        running.signal(Signal::TERM);
        let mut end = timeout(grace, running.wait_for_exit()).await;
        if end.is_err() {
            tracing::warn!(
                name,
                "agent: process did not stop within the grace period; killing it"
            );
            running.signal(Signal::KILL);
            end = timeout(KILL_TIMEOUT, running.wait_for_exit()).await;
        }
        match end {
            Ok(end) => {
                self.record_exit(end);
                Ok(())
            }
            Err(_) => {
                self.publish(State::Running, pid);
                let why = "the process has not exited after SIGKILL: a disk may hang";
                let failure = Failure::unknown(Reason::DeadlinePassed, why);
                Err((Phase::Running(running, since), failure))
            }
        }
    }

    fn publish(&self, state: State, pid: u32) {
        let mut view = self.view.lock();
        view.starts_at = None;
        view.process.set_state(state);
        view.process.pid = pid;
        view.process.started_at_ms = self.saved.started_at_ms;
        view.launch = self.saved.launch.clone();
    }

    async fn save(&self) -> Result<(), String> {
        self.saver.save(self.saved.clone()).await
    }

    /// Saves the state without waiting for the write.
    fn save_in_background(&self) {
        drop(self.saver.enqueue(self.saved.clone()));
    }
}

fn another_launch() -> Failure {
    let why = "the last start of that process has another launch id";
    Failure::no(Reason::NotFound, why)
}

fn stopped_by_operator() -> Failure {
    Failure::no(Reason::NotAllowed, "the operator stopped it")
}
