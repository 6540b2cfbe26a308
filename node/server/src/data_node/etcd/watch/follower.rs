//! Follows the log for all watches of the node, from primary to primary, as long as there are any.

use super::changes::Changes;
use crate::data_node::etcd::{EtcdServer, NAMESPACE};
use futures::StreamExt;
use std::time::Duration;
use tokio::time::{Instant, interval, sleep, timeout};
use tonic::Status;
use understudy_ports::wire;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{Epoch, LogPosition, ShardId, v1};
use understudy_protocol::tables::ShardRow;

/// Before the log is asked for again when its primary went.
pub const PAUSE: Duration = Duration::from_millis(50);
/// Without a primary for so long the streams end whose clients asked for that. Nor is one waited for longer that does not answer.
const PATIENCE: Duration = Duration::from_secs(3);
/// Whether the tables name another primary: one that is cut off does not end its stream.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A follower that nobody needs stays for up to so long: locks watch briefly and often.
const LINGERS: Duration = Duration::from_secs(5);
/// Epochs from here on are those after a restore, or a recovery of the managers.
const RESTORED: u64 = 1 << 32;

struct Follower {
    server: EtcdServer,
    /// The last record that was handed out.
    at: LogPosition,
    /// When a primary was last known to be there.
    heard: Instant,
}

/// `after`: where the hub stands.
pub fn start(server: EtcdServer, after: LogPosition) {
    tokio::spawn(async move {
        let mut follower = Follower {
            server: server.clone(),
            at: after,
            heard: Instant::now(),
        };
        let unused = async {
            loop {
                sleep(LINGERS).await;
                if server.hub.end_if_unused() {
                    return;
                }
            }
        };
        tokio::select! {
            () = follower.until_broken() => server.hub.tell_broken(),
            () = unused => {}
            () = server.node.stop.wait() => {}
        }
    });
}

impl Follower {
    async fn until_broken(&mut self) {
        loop {
            let failure = self.follow_one().await.err();
            let failure = failure.and_then(|status| Failure::from_status(&status));
            if let Some(Reason::Forked | Reason::Compacted | Reason::NamespaceUnknown) =
                failure.map(|failure| failure.reason)
            {
                return;
            }
            if self.heard.elapsed() > PATIENCE {
                self.server.hub.tell_no_primary();
                self.heard = Instant::now();
            }
            sleep(PAUSE).await;
        }
    }

    /// Until there is another primary. It names the last record, so that a log which does not have that one refuses.
    async fn follow_one(&mut self) -> Result<(), Status> {
        let epoch = self.server.epoch();
        let asked = v1::FollowRequest {
            after: Some(wire::log_position(self.at)),
            follow: true,
            ..v1::FollowRequest::default()
        };
        let itself = self.server.node.access.itself();
        let Ok(log) = timeout(PATIENCE, self.server.follow(&itself, asked)).await else {
            return Ok(());
        };
        let (mut log, mut look) = (log?, interval(LOOK_EVERY));
        loop {
            self.heard = Instant::now();
            tokio::select! {
                message = log.next() => match message {
                    Some(message) => self.hand_out(&message?.records),
                    None => return Ok(()),
                },
                _ = look.tick() => if self.server.epoch() != epoch {
                    return Ok(());
                },
            }
        }
    }

    fn hand_out(&mut self, records: &[v1::LogRecord]) {
        for changes in records.iter().map(Changes::of) {
            self.at = changes.at;
            self.server.hub.hand_out(changes);
        }
    }
}

impl EtcdServer {
    fn of_row<T>(&self, read: impl FnOnce(ShardId, &ShardRow) -> T) -> Option<T> {
        let directory = self.node.directory.read();
        let shard = directory.namespace(NAMESPACE)?.shard(0)?;
        Some(read(shard, directory.shard(shard)?))
    }

    fn epoch(&self) -> Option<(ShardId, Epoch)> {
        self.of_row(|shard, row| (shard, row.epoch))
    }

    /// Whether clients may have seen revisions that are no more: there was a forced promotion, or a restore.
    pub(super) fn may_have_gone_back(&self) -> bool {
        self.of_row(|_, row| row.forced.is_some() || row.epoch.0 >= RESTORED) == Some(true)
    }
}
