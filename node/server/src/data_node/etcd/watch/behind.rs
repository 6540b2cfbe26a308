//! Catch-up: a watch stream reads the log itself, instead of getting records from the hub, which distributes new
//! records to the streams' inboxes. That is needed for a watch that starts at an older revision, and after an inbox
//! overflowed.
//!
//! The stream reads up to the hub's position at that time, and no faster than its client. Later records wait in the
//! inbox. As with etcd, one response then has the events of many revisions: those of one message of the log.

use super::changes::Changes;
use super::follower::RETRY_DELAY;
use super::hub::{Delivery, Serial};
use super::index::Index;
use super::stream::{Step, WatchStream};
use crate::data_node::etcd::status::status;
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;
use understudy_etcd::refusal;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, v1};

/// The timeout for catch-up without progress. After it the stream ends, and the client creates its watches again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(7);

impl WatchStream {
    /// Sends a new watch its events up to `upto`.
    pub async fn send_history(&mut self, serial: Serial, upto: LogPosition) -> Step {
        let from = self.watches[&serial].from as u64;
        self.send_from_log(vec![serial], from, upto).await?;
        if let Some(watch) = self.watches.get_mut(&serial) {
            // The stream may be behind and read these records again. The watch must not get them twice.
            watch.from = watch.from.max(upto.version.0 as i64 + 1);
        }
        Ok(())
    }

    pub async fn send_missed(&mut self, after: LogPosition, upto: LogPosition) -> Step {
        let all = self.watches.keys().copied().collect();
        self.send_from_log(all, after.version.0 + 1, upto).await
    }

    async fn send_from_log(
        &mut self,
        serials: Vec<Serial>,
        mut next: u64,
        upto: LogPosition,
    ) -> Step {
        let mut index = Index::default();
        for serial in &serials {
            index.insert(self.watches[serial].keys.clone(), *serial);
        }
        let mut progressed_at = Instant::now();
        while next <= upto.version.0 {
            let start = next;
            let error = self.read_log(&index, &mut next, upto).await?;
            let failure = error.and_then(|status| Failure::from_status(&status));
            if let Some(trimmed) = failure.filter(|failure| failure.reason == Reason::Compacted) {
                let first = trimmed
                    .metadata
                    .get("first")
                    .and_then(|first| first.parse().ok());
                for serial in serials {
                    self.cancel(serial, first.unwrap_or(upto.version.0 as i64))
                        .await?;
                }
                return Ok(());
            }
            if next > start {
                progressed_at = Instant::now();
            } else if progressed_at.elapsed() > CATCH_UP_TIMEOUT {
                return Err(status(refusal::NO_LEADER));
            } else {
                sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    /// Sends events for as long as one primary delivers records. Returns `Some` with that primary's error, if there is
    /// one.
    async fn read_log(
        &self,
        index: &Index<Serial>,
        next: &mut u64,
        upto: LogPosition,
    ) -> Result<Option<Status>, Status> {
        let req = v1::FollowRequest {
            from_version: *next,
            limit: upto.version.0 + 1 - *next,
            ..v1::FollowRequest::default()
        };
        let mut log = match self.server.follow(&self.caller.identity, req).await {
            Ok(log) => log,
            Err(error) => return Ok(Some(error)),
        };
        while let Some(message) = log.next().await {
            let records = match message {
                Ok(message) => message.records,
                Err(error) => return Ok(Some(error)),
            };
            let deliveries: Vec<Delivery> = records
                .iter()
                .map(|record| delivery(index, record))
                .collect();
            let Some(last) = deliveries.last().map(|last| last.changes.position) else {
                continue;
            };
            if last.epoch > upto.epoch {
                // These records are from another history, after a forced promotion.
                return Ok(Some(
                    Failure::no(Reason::Compacted, "a forced promotion truncated the log").into(),
                ));
            }
            self.send_events(&deliveries).await?;
            *next = last.version.0 + 1;
        }
        Ok(None)
    }
}

fn delivery(index: &Index<Serial>, record: &v1::LogRecord) -> Delivery {
    let (changes, mut matches) = (Arc::new(Changes::from_record(record)), Vec::new());
    for (event, (key, _)) in changes.events.iter().enumerate() {
        index.find(key, |serial| matches.push((serial, event)));
    }
    Delivery { changes, matches }
}
