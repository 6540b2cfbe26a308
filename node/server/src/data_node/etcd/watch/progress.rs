//! Progress notifications, periodic and on request.
//!
//! A notification promises that the watch has received all events up to its revision. kube-apiserver serves consistent
//! reads from its cache on that promise, and clients resume there. So a watch that is behind gets none.

use super::stream::{NO_WATCH, Step, WatchStream};

/// The maximum number of progress requests that wait on one stream. Further ones share the response to the last.
const REQUESTS_MAX: usize = 64;

impl WatchStream {
    /// Notes a request for the progress of all watches. Clients with a cache repeat it until they get the newest
    /// revision, so the response waits for that revision.
    pub async fn on_progress_request(&mut self) -> Step {
        let newest = self.head().await?.position;
        self.progress_requests.truncate(REQUESTS_MAX - 1);
        self.progress_requests.push_back(newest);
        self.send_pending().await
    }

    /// Responds to the progress requests whose revision all watches have reached.
    pub async fn send_requested_progress(&mut self) -> Step {
        if self.watches.is_empty() {
            self.progress_requests.clear();
        }
        while let Some(awaited) = self.progress_requests.front() {
            if self.at < self.newest_created.max(*awaited) || !self.behind.is_empty() {
                break;
            }
            self.progress_requests.pop_front();
            if self.watches.values().all(|watch| watch.has_begun(self.at)) {
                self.outbox.send(self.empty_response(NO_WATCH)).await?;
            }
        }
        Ok(())
    }

    /// Notifies the watches that want it. As in etcd, a watch that had events during the interval is skipped.
    pub async fn send_periodic_progress(&mut self) -> Step {
        self.send_pending().await?;
        let mut due = Vec::new();
        for (serial, watch) in &mut self.watches {
            let was_quiet = !std::mem::take(&mut watch.had_events);
            let is_current = watch.has_begun(self.at) && !self.behind.contains(watch.next, *serial);
            if watch.wants_progress && was_quiet && is_current {
                due.push(watch.id);
            }
        }
        for id in due {
            self.outbox.send(self.empty_response(id)).await?;
        }
        Ok(())
    }
}
