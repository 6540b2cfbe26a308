//! Lets an HTTP/1 client close its sending side, and still get its response.
//!
//! hyper either cancels a request at the end of the client's input, or never notices that end. A watch or a wait for a lock has
//! to notice it. So the connection hides the end from hyper while another kind of request has no response yet.

use crate::access::calls::is_etcd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A body that is still incomplete this long after the end of the input was cut off.
const BODY_WAIT: Duration = Duration::from_secs(1);

/// The state of a connection's requests. Each field counts its clones.
#[derive(Clone, Debug, Default)]
pub(super) struct OpenRequests(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    responses: Arc<()>,
    bodies: Arc<()>,
}

impl OpenRequests {
    /// Returns a value to keep until the response is written. Returns `None` for a call that need not end by itself.
    pub fn owe_response(&self, path: &str) -> Option<Arc<()>> {
        let is_wait =
            path.ends_with("/lock") || path.ends_with("/campaign") || path.ends_with("/observe");
        let is_endless = (path.ends_with("/watch") && path.matches('/').count() <= 3)
            || (is_wait && is_etcd(path));
        (!is_endless).then(|| self.0.responses.clone())
    }

    /// Returns a value to keep until the request's body is complete.
    pub fn await_body(&self) -> Arc<()> {
        self.0.bodies.clone()
    }
}

#[derive(Debug, Default)]
pub(super) struct HalfClose {
    pub requests: OpenRequests,
    /// The time at which the input ended, and the timer for the next check.
    ended: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl HalfClose {
    /// Ready when the end of the input may be reported. `is_writing`: a write waits for the client.
    #[cold]
    pub fn poll_end(&mut self, context: &mut Context<'_>, is_writing: bool) -> Poll<()> {
        let Counts { responses, bodies } = &*self.requests.0;
        let begin = || (Instant::now(), Box::pin(sleep(CHECK_INTERVAL)));
        while is_writing || Arc::strong_count(responses) > 1 {
            let (ended_at, timer) = self.ended.get_or_insert_with(begin);
            if Arc::strong_count(bodies) > 1 && ended_at.elapsed() >= BODY_WAIT {
                break;
            }
            ready!(timer.as_mut().poll(context));
            timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
        Poll::Ready(())
    }
}
