//! The stop signal with which the starter of a component stops all its parts.

use tokio::sync::watch;

/// The receiving side of the stop signal. All clones see it, and it is never reset.
#[derive(Clone, Debug)]
pub struct Stop(watch::Receiver<bool>);

/// Sends the stop signal. Dropping it also does, so that nothing outlives its starter.
#[derive(Debug)]
pub struct Stopper(watch::Sender<bool>);

pub fn stopper() -> (Stopper, Stop) {
    let (sender, receiver) = watch::channel(false);
    (Stopper(sender), Stop(receiver))
}

impl Stopper {
    pub fn stop(&self) {
        self.0.send_replace(true);
    }
}

impl Stop {
    pub fn is_stopping(&self) -> bool {
        *self.0.borrow()
    }

    /// Ends when the process is to stop. For `serve_with_incoming_shutdown`, `select!` and the like.
    pub async fn wait(&self) {
        let mut receiver = self.0.clone();
        // An error means that the `Stopper` was dropped, which is also a stop.
        let _ = receiver.wait_for(|stopping| *stopping).await;
    }
}
