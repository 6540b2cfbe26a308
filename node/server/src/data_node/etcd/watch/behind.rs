//! A stream reads the log by itself: for a watch that begins in the past, and for what did not fit into its inbox.
//!
//! It reads up to where the hub stood, and no faster than its client. What comes after that is in the inbox meanwhile. As from etcd, an
//! answer then has the events of many revisions: those of one message of the log.

use super::changes::Changes;
use super::follower::PAUSE;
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

/// Without a primary that gives records. Then the stream ends, and its client makes its watches anew.
const PATIENCE: Duration = Duration::from_secs(7);

impl WatchStream {
    /// What a new watch wants of the records up to there.
    pub async fn tell_past(&mut self, serial: Serial, upto: LogPosition) -> Step {
        let from = self.watches[&serial].from as u64;
        self.tell_from_log(vec![serial], from, upto).await?;
        if let Some(watch) = self.watches.get_mut(&serial) {
            // Its stream may be behind, and read these records again.
            watch.from = watch.from.max(upto.version.0 as i64 + 1);
        }
        Ok(())
    }

    pub async fn tell_missed(&mut self, after: LogPosition, upto: LogPosition) -> Step {
        let all = self.watches.keys().copied().collect();
        self.tell_from_log(all, after.version.0 + 1, upto).await
    }

    async fn tell_from_log(
        &mut self,
        serials: Vec<Serial>,
        mut next: u64,
        upto: LogPosition,
    ) -> Step {
        let mut index = Index::default();
        for serial in &serials {
            index.insert(self.watches[serial].keys.clone(), *serial);
        }
        let mut went_on = Instant::now();
        while next <= upto.version.0 {
            let before = next;
            let read = self.read_log(&index, &mut next, upto).await?;
            let failure = read.and_then(|status| Failure::from_status(&status));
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
            if next > before {
                went_on = Instant::now();
            } else if went_on.elapsed() > PATIENCE {
                return Err(status(refusal::NO_LEADER));
            } else {
                sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    /// As far as one primary gives it. Gives that one's refusal, if there is one.
    async fn read_log(
        &self,
        index: &Index<Serial>,
        next: &mut u64,
        upto: LogPosition,
    ) -> Result<Option<Status>, Status> {
        let asked = v1::FollowRequest {
            from_version: *next,
            limit: upto.version.0 + 1 - *next,
            ..v1::FollowRequest::default()
        };
        let mut log = match self.server.follow(&self.asker.who, asked).await {
            Ok(log) => log,
            Err(refused) => return Ok(Some(refused)),
        };
        while let Some(message) = log.next().await {
            let records = match message {
                Ok(message) => message.records,
                Err(refused) => return Ok(Some(refused)),
            };
            let deliveries: Vec<Delivery> = records
                .iter()
                .map(|record| delivery(index, record))
                .collect();
            let Some(last) = deliveries.last().map(|last| last.changes.at) else {
                continue;
            };
            if last.epoch > upto.epoch {
                // Of another history, since a forced promotion.
                return Ok(Some(
                    Failure::no(Reason::Compacted, "it was cut off").into(),
                ));
            }
            self.tell(&deliveries).await?;
            *next = last.version.0 + 1;
        }
        Ok(None)
    }
}

fn delivery(index: &Index<Serial>, record: &v1::LogRecord) -> Delivery {
    let (changes, mut matches) = (Arc::new(Changes::of(record)), Vec::new());
    for (event, (key, _)) in changes.events.iter().enumerate() {
        index.find(key, |serial| matches.push((serial, event)));
    }
    Delivery { changes, matches }
}
