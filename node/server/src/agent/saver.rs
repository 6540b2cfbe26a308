//! Saves the state of one process, in order and on a blocking thread, so that a hung disk blocks nothing else.

use super::state::{SavedState, StateFiles};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The maximum wait for a write. The write may still complete later.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

type WriteAck = oneshot::Sender<Result<(), String>>;

/// The handle of the writer task. The task ends after the last write.
#[derive(Debug)]
pub struct Saver(mpsc::UnboundedSender<(SavedState, WriteAck)>);

impl Saver {
    pub fn start(states: StateFiles, name: String) -> Saver {
        // The channel can be unbounded: the backoff limits the rate of starts, and the supervisor's queue limits
        // requests.
        let (sender, inbox) = mpsc::unbounded_channel();
        tokio::spawn(write_all(states, name, inbox));
        Saver(sender)
    }

    /// Saves the state, and returns when it is on disk.
    pub async fn save(&self, saved: SavedState) -> Result<(), String> {
        let timed_out = || "the disk does not answer".to_string();
        let written = timeout(WRITE_TIMEOUT, self.enqueue(saved)).await;
        written.map_err(|_| timed_out())?.map_err(|_| timed_out())?
    }

    /// Queues the state for saving, without waiting.
    pub fn enqueue(&self, saved: SavedState) -> oneshot::Receiver<Result<(), String>> {
        let (written, response) = oneshot::channel();
        // The task lives as long as this handle.
        let _ = self.0.send((saved, written));
        response
    }
}

async fn write_all(
    states: StateFiles,
    name: String,
    mut inbox: mpsc::UnboundedReceiver<(SavedState, WriteAck)>,
) {
    while let Some((mut saved, written)) = inbox.recv().await {
        let mut waiting = vec![written];
        // Only the newest state needs to be written.
        while let Ok((newer, written)) = inbox.try_recv() {
            saved = newer;
            waiting.push(written);
        }
        let (states, file) = (states.clone(), name.clone());
        let writing = tokio::task::spawn_blocking(move || states.write(&file, &saved));
        let result = match writing.await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = &result {
            tracing::error!(
                name,
                error,
                "agent: cannot write the state file of a process"
            );
        }
        for written in waiting {
            let _ = written.send(result.clone());
        }
    }
}
