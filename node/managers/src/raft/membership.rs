//! Runs the membership changes that operators and joining managers request, one at a time.
//!
//! The steps of a change are in `membership_steps`. An id that was ever in the group is never given to another manager, because a manager
//! that starts empty under a known id could vote twice. A leader that is to be removed transfers leadership first.

use super::join;
use super::leader_call::ManagerChange;
use super::member::not_leader;
use super::membership_steps::Reconfigurer;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use understudy_proto::failure::{Failure, Reason};

/// The queue of membership changes at the leader. At most one change runs at a time.
pub(super) struct Changes {
    pub(super) steps: Arc<Reconfigurer>,
    running: Mutex<Option<RunningChange>>,
}

type ResultWatch = watch::Receiver<Option<Result<(), Failure>>>;

struct RunningChange {
    change: ManagerChange,
    result: ResultWatch,
}

impl Changes {
    pub(super) fn new(steps: Arc<Reconfigurer>) -> Changes {
        Changes {
            steps,
            running: Mutex::default(),
        }
    }

    /// Runs the change at the leader. The change continues in its own task if the caller times out, and a retry waits for the same task.
    pub(super) async fn run(
        &self,
        change: ManagerChange,
        timeout: Duration,
    ) -> Result<(), Failure> {
        // The response should arrive before the caller times out.
        let end = Instant::now() + timeout.mul_f32(0.9);
        loop {
            if !self.steps.member.leader().here {
                return Err(not_leader(&"another manager leads, or there is no leader"));
            }
            let (running, mut result) = self.begin(&change);
            let outcome = timeout_at(end, result.wait_for(Option::is_some)).await;
            let outcome = outcome.map(|outcome| outcome.ok().and_then(|outcome| outcome.clone()));
            match (outcome, running == change) {
                (Ok(Some(result)), true) => return result,
                // Another change was running, and has finished.
                (Ok(Some(_)), false) => {}
                (Ok(None), _) => {
                    let why = "the membership change was interrupted; retry";
                    return Err(Failure::unknown(Reason::Internal, why));
                }
                (Err(_), true) => {
                    let why = format!(
                        "{change} is still in progress, and continues; retry to wait for it"
                    );
                    return Err(Failure::unknown(Reason::DeadlinePassed, why));
                }
                (Err(_), false) => {
                    let why = format!("{running} is in progress; retry when it is done");
                    return Err(Failure::no(Reason::Overloaded, why));
                }
            }
        }
    }

    /// Starts the change, or returns the one that is running.
    fn begin(&self, change: &ManagerChange) -> (ManagerChange, ResultWatch) {
        // A removal cancels a running addition of the same manager, also one by `membership_repair`.
        if let ManagerChange::Remove { id } = change {
            self.steps.cancel_add(*id);
        }
        let mut running = self.running.lock();
        if let Some(running) = running.as_ref()
            && running.result.borrow().is_none()
            && running.result.has_changed().is_ok()
        {
            return (running.change.clone(), running.result.clone());
        }
        let (sender, result) = watch::channel(None);
        let (steps, request) = (self.steps.clone(), change.clone());
        tokio::spawn(async move {
            let started = Instant::now();
            let outcome = make_change(&steps, &request).await;
            let took_ms = started.elapsed().as_millis() as u64;
            match &outcome {
                Ok(()) => tracing::info!(took_ms, "membership: finished {request}"),
                Err(failure) if failure.reason == Reason::NotLeader => {
                    tracing::info!(%failure, took_ms, "membership: only the leader can finish {request}")
                }
                Err(failure) => tracing::warn!(%failure, took_ms, "membership: failed {request}"),
            }
            sender.send_replace(Some(outcome));
        });
        *running = Some(RunningChange {
            change: change.clone(),
            result: result.clone(),
        });
        (change.clone(), result)
    }
}

async fn make_change(steps: &Reconfigurer, change: &ManagerChange) -> Result<(), Failure> {
    let _guard = steps.lock.lock().await;
    steps.leave_joint().await?;
    steps.bind_dirs().await?;
    match change {
        ManagerChange::Add { id, node } => steps.add(*id, node).await,
        ManagerChange::Remove { id } => steps.remove(*id).await,
        ManagerChange::ReserveId { joiner } => join::reserve_id(steps, joiner).await,
        ManagerChange::Join { id, joiner } => join::replace_or_add(steps, *id, joiner).await,
    }
}
