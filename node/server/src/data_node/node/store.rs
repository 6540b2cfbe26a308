//! Reads the store for the services, off the threads that serve requests.

use super::{Node, stopping};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use understudy_proto::ShardId;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::store::StoreError;
use understudy_store::storage::Database;

/// The number of pieces that are read ahead of the consumer. A *piece* is one item of a `stream_store` stream.
const PIECE_BUFFER: usize = 2;
/// The time that a consumer may take for one piece. The data being read stays pinned for that long.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

impl Node {
    /// Like `read_store`, for the data of one replica. If that is corrupt, the replica is marked as damaged.
    pub(in crate::data_node) async fn read_replica<T: Send + 'static>(
        &self,
        shard: ShardId,
        read: impl FnOnce(&Database) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<Result<T, StoreError>, Failure> {
        let report = self.host.corruption_reporter(shard);
        self.read_store(move |database| read(database).inspect_err(report))
            .await
    }

    /// Reads the store off the threads that serve requests, because a disk may hang.
    pub(in crate::data_node) async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Database) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<Result<T, StoreError>, Failure> {
        let database = self.database.clone();
        let read = self.store_reads.run(move || read(&database)).await;
        read.ok_or_else(stopping)
    }

    /// Reads the store on a blocking thread, and streams the pieces at the consumer's pace. An aborted stream ends
    /// without an error, so a complete stream needs its own end marker. Corruption is reported to the replica of `shard`.
    pub(in crate::data_node) fn stream_store<T: Send + 'static>(
        &self,
        shard: Option<ShardId>,
        read: impl FnOnce(&Database, &mut dyn FnMut(T) -> bool) -> Result<(), StoreError>
        + Send
        + 'static,
    ) -> mpsc::Receiver<Result<T, Failure>> {
        let (pieces, receiver) = mpsc::channel(PIECE_BUFFER);
        let report = shard.map(|shard| self.host.corruption_reporter(shard));
        let (database, runtime) = (self.database.clone(), Handle::current());
        tokio::task::spawn_blocking(move || {
            let send = |piece| {
                let sending = async { timeout(PIECE_TIMEOUT, pieces.send(piece)).await };
                matches!(runtime.block_on(sending), Ok(Ok(())))
            };
            if let Err(error) = read(&database, &mut |piece| send(Ok(piece))) {
                if let Some(report) = report {
                    report(&error);
                }
                send(Err(store_failure(&error)));
            }
        });
        receiver
    }
}

pub(in crate::data_node) fn store_failure(error: &StoreError) -> Failure {
    let reason = match error {
        StoreError::Io(_) => Reason::StorageFailed,
        StoreError::Corrupt(_) => Reason::StorageCorrupt,
    };
    Failure::no(reason, error.to_string())
}
