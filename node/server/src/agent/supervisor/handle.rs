//! Starts a supervisor task, sends requests to it, and reads the status that it publishes. Reading the status never
//! waits for the task.

use super::{Action, ProcessView, Responder, Task, Timing};
use crate::agent::logs::Logs;
use crate::agent::program::Program;
use crate::agent::report::Reporter;
use crate::agent::saver::Saver;
use crate::agent::state::StateFiles;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::AgentProcess;

/// The maximum number of queued requests. Further callers get `OVERLOADED`.
const ACTIONS_MAX: usize = 16;

/// The handle of the supervisor task. The task ends with the agent.
#[derive(Debug)]
pub struct Supervisor {
    actions: mpsc::Sender<(Action, Responder)>,
    view: Arc<Mutex<ProcessView>>,
}

impl Supervisor {
    pub fn start(
        program: Program,
        states: StateFiles,
        timing: Timing,
        reporter: Reporter,
        address: String,
        logs: Logs,
    ) -> Supervisor {
        let (actions, inbox) = mpsc::channel(ACTIONS_MAX);
        let saved = states.read(&program.name);
        let view = Arc::new(Mutex::new(ProcessView {
            process: AgentProcess {
                name: program.name.clone(),
                command: program.command.clone(),
                ..AgentProcess::default()
            },
            launch: saved.launch.clone(),
            starts_at: None,
        }));
        let task = Task {
            saver: Saver::start(states, program.name.clone()),
            program,
            saved,
            backoff: timing.backoff,
            grace: timing.grace,
            reporter,
            address,
            logs,
            view: view.clone(),
        };
        tokio::spawn(task.run(inbox));
        Supervisor { actions, view }
    }

    /// Executes the action, and returns when it is complete.
    pub async fn execute(&self, action: Action) -> Result<(), Failure> {
        let (response, responded) = oneshot::channel();
        self.actions
            .try_send((action, response))
            .map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => Failure::no(
                    Reason::Overloaded,
                    "too many requests wait for this process",
                ),
                mpsc::error::TrySendError::Closed(_) => {
                    Failure::no(Reason::Stopping, "the agent is stopping")
                }
            })?;
        let stopping = |_| Failure::unknown(Reason::Stopping, "the agent is stopping");
        responded.await.map_err(stopping)?
    }

    /// Returns whether the process's latest start had this launch id.
    pub fn is_launch(&self, launch: &str) -> bool {
        let view = self.view.lock();
        view.launch.as_ref().is_some_and(|ours| ours.0 == launch)
    }

    pub fn status(&self) -> AgentProcess {
        let view = self.view.lock();
        let left = view
            .starts_at
            .map(|at| at.saturating_duration_since(Instant::now()));
        AgentProcess {
            starts_in_ms: left.map_or(0, |left| left.as_millis() as u64),
            ..view.process.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::time::Duration;
    use understudy_proto::v1::agent_process::State;
    use understudy_runtime::channels::Channels;
    use understudy_runtime::config::AgentConfig;
    use understudy_runtime::connector::Connector;
    use understudy_runtime::known_managers::KnownManagers;

    fn supervise(command: &str, states: &StateFiles) -> Supervisor {
        let config = AgentConfig {
            stop_timeout_ms: 400,
            ..AgentConfig::default()
        };
        let program = Program::parse("p", command).unwrap();
        let no_managers = KnownManagers::open(&[], Path::new("none"));
        let reporter = Reporter::new(Channels::new(Connector::plain()), no_managers);
        let timing = Timing::from_config(&config);
        let (states, address) = (states.clone(), String::new());
        // The test processes print nothing.
        Supervisor::start(program, states, timing, reporter, address, Logs::Journal)
    }

    fn stop(remember: bool) -> Action {
        Action::Stop {
            launch: None,
            grace: None,
            remember,
        }
    }

    async fn until(supervisor: &Supervisor, state: State) {
        while supervisor.status().state() != state {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn operator_stop_is_saved_before_the_exit_and_stays_saved() {
        let dir = tempfile::tempdir().unwrap();
        let states = StateFiles::open(dir.path()).unwrap();
        let trap_installed = dir.path().join("deaf");
        let program = format!(
            "sh -c 'trap \"\" TERM; : > {}; exec sleep 60'",
            trap_installed.display()
        );
        let supervisor = supervise(&program, &states);
        // Before the trap is installed, SIGTERM would end the process at once.
        while !trap_installed.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let other = Action::Stop {
            launch: Some("another".to_string()),
            grace: None,
            remember: true,
        };
        let failure = supervisor.execute(other).await.unwrap_err();
        assert_eq!(failure.reason, Reason::NotFound);
        let watching = async {
            until(&supervisor, State::Stopping).await;
            assert!(states.read("p").stopped);
        };
        let (stopped, ()) = tokio::join!(supervisor.execute(stop(true)), watching);
        stopped.unwrap();
        until(&supervisor, State::Stopped).await;
        supervisor.execute(stop(false)).await.unwrap();
        assert!(
            states.read("p").stopped,
            "the agent's own stop changes nothing"
        );
    }

    #[tokio::test]
    async fn process_that_its_cluster_removed_is_not_restarted() {
        let dir = tempfile::tempdir().unwrap();
        let states = StateFiles::open(dir.path()).unwrap();
        let removed = supervise("sh -c 'exit 4'", &states);
        until(&removed, State::Stopped).await;
        assert_eq!(removed.status().starts, 1);
        let failed = supervise("sh -c 'exit 1'", &states);
        until(&failed, State::Waiting).await;
    }

    #[tokio::test]
    async fn failure_to_start_or_save_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let states = StateFiles::open(dir.path()).unwrap();
        let supervisor = supervise("/nowhere/there", &states);
        let failed = supervisor.execute(Action::Start { launch: None }).await;
        assert!(failed.unwrap_err().message.contains("cannot be started"));
        std::fs::remove_dir_all(dir.path().join("processes")).unwrap();
        let failed = supervisor.execute(stop(true)).await.unwrap_err();
        assert!(failed.message.contains("written down"), "{failed}");
        assert_eq!(supervisor.status().state(), State::Stopped);
    }
}
