//! Records the operations of one sequential client under the right process numbers.

use super::recorder::Recorder;
use super::system::{Client, Completion, Op};
use crate::checker::history::event::Type;
use std::time::Duration;
use tokio::time::timeout;

/// A backstop for a client that hangs. The clients' own deadlines are shorter.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// A sequence of operations in the history. Each worker has a lane, and one more is for the setup and the final
/// operations.
pub struct Lane {
    pub(super) recorder: Recorder,
    /// Changes after each unknown outcome, and with each new session. Modulo `workers + 1`, it stays the lane's number.
    process: i64,
    /// Whether `process` has an operation.
    is_used: bool,
    pub(super) workers: usize,
}

impl Lane {
    pub(super) fn new(number: usize, workers: usize, recorder: &Recorder) -> Lane {
        Lane {
            recorder: recorder.clone(),
            process: number as i64,
            is_used: false,
            workers,
        }
    }

    /// Executes and records an operation. An error ends the run.
    pub async fn invoke(&mut self, client: &mut dyn Client, op: &Op) -> anyhow::Result<Completion> {
        if self.is_used && client.begins_session() {
            self.renumber();
        }
        self.is_used = true;
        self.recorder.invoked(self.process, op)?;
        let done = match client.enforces_timeout() {
            true => client.invoke(op).await,
            false => timeout(OPERATION_TIMEOUT, client.invoke(op))
                .await
                .unwrap_or_else(|_| Completion::info(op, "the client hangs")),
        };
        self.recorder.ended(self.process, op, &done)?;
        if done.kind == Type::Info {
            self.renumber();
        }
        client.check_protocol()?;
        Ok(done)
    }

    /// Gives the next operation a new process number, because another client will send it.
    pub(super) fn switch_client(&mut self) {
        if self.is_used {
            self.renumber();
        }
    }

    fn renumber(&mut self) {
        self.process += self.workers as i64 + 1;
        self.is_used = false;
    }
}
