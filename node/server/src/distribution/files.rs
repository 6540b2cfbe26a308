//! Sends a requested large file to a subscriber, between the other messages of its stream. A file is stored in *parts*,
//! and each part is sent in smaller *pieces*.
//!
//! Only a few files are sent at a time, and they alternate part by part, because data for slow subscribers waits in
//! memory.

use super::parts::PART_BYTES;
use super::source::Source;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;
use understudy_proto::failure::Failure;
use understudy_proto::large_file::FileHash;
use understudy_proto::limits::LARGE_FILES_SENT_MAX;
use understudy_proto::v1::SubscribeResponse;
use understudy_proto::v1::subscribe_request::Want;
use understudy_proto::v1::subscribe_response::{FilePart, Kind};

/// The time that a piece may wait for the subscriber to take the earlier messages. The subscriber's stream detects a
/// stuck subscriber.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

type Out = mpsc::Sender<Result<SubscribeResponse, Status>>;

/// Limits the file parts in flight, across all subscribers of the process.
static SEND_PERMITS: Semaphore = Semaphore::const_new(LARGE_FILES_SENT_MAX);

/// The file transfer to one subscriber, if any. Dropping it cancels the transfer.
#[derive(Debug, Default)]
pub struct FileStream(Option<Sending>);

#[derive(Debug)]
struct Sending {
    hash: FileHash,
    /// The offset of the next byte to send.
    next: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FileStream {
    /// Starts sending the requested file, in place of any earlier one. A repeated request for the running transfer does
    /// not restart it.
    pub fn on_request(
        &mut self,
        want: Want,
        source: &Arc<dyn Source>,
        out: &Out,
    ) -> Result<(), Failure> {
        let hash = FileHash::from_slice(&want.sha256);
        let hash = hash.ok_or_else(|| Failure::field("want.sha256", "32 bytes"))?;
        let in_progress = self.0.as_ref().is_some_and(|sending| {
            let next = sending.next.load(Relaxed);
            sending.hash == hash && next >= want.from && !sending.task.is_finished()
        });
        if in_progress {
            return Ok(());
        }
        let next = Arc::new(AtomicU64::new(want.from));
        let transfer = Transfer {
            key: want.key,
            hash,
            next: next.clone(),
            source: source.clone(),
            out: out.clone(),
        };
        self.0 = Some(Sending {
            hash,
            next,
            task: tokio::spawn(transfer.run()),
        });
        Ok(())
    }
}

struct Transfer {
    /// The key of the object that refers to the file.
    key: Bytes,
    hash: FileHash,
    next: Arc<AtomicU64>,
    source: Arc<dyn Source>,
    out: Out,
}

impl Transfer {
    async fn run(self) {
        loop {
            let permit = SEND_PERMITS.acquire().await;
            let _permit = permit.expect("the semaphore is never closed");
            if !self.send_part().await {
                return;
            }
        }
    }

    /// Sends the rest of the current part. Returns false if the transfer has finished or failed.
    async fn send_part(&self) -> bool {
        let file = match self.source.file(&self.key, self.hash).await {
            Ok(Some(file)) => file,
            // The object no longer refers to the file. The subscriber learns that from a newer state.
            Ok(None) => return false,
            Err(failure) => return self.fail(&failure.message).await,
        };
        let offset = self.next.load(Relaxed);
        if offset >= file.bytes {
            return false;
        }
        let number = (offset / u64::from(file.part_bytes)) as u32;
        let part = match self.source.file_part(self.hash, number).await {
            Ok(Some(part)) if part.len() == file.part_length(number) => part,
            Ok(_) => {
                let why = format!("part {number} was deleted");
                return self.fail(&why).await;
            }
            Err(failure) => return self.fail(&failure.message).await,
        };
        let mut rest = part.slice((offset - file.part_at(number)) as usize..);
        while !rest.is_empty() {
            let piece = rest.split_to(rest.len().min(PART_BYTES));
            let length = piece.len() as u64;
            if !self.send(piece, String::new()).await {
                return false;
            }
            self.next.fetch_add(length, Relaxed);
        }
        true
    }

    /// Reports to the subscriber why the file is unavailable. Always returns false, which ends the transfer.
    async fn fail(&self, why: &str) -> bool {
        self.send(Bytes::new(), why.to_string()).await;
        false
    }

    async fn send(&self, data: Bytes, missing: String) -> bool {
        let part = FilePart {
            sha256: self.hash.to_bytes(),
            at: self.next.load(Relaxed),
            data,
            missing,
        };
        let message = SubscribeResponse {
            kind: Some(Kind::FilePart(part)),
        };
        // Reserving the whole channel queues one piece at a time, so that other messages do not wait long.
        let permits = self.out.reserve_many(self.out.max_capacity());
        let Ok(Ok(mut permits)) = timeout(SEND_TIMEOUT, permits).await else {
            return false;
        };
        let permit = permits.next();
        permit.map(|permit| permit.send(Ok(message))).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CatchUpItem, SubscriberState};
    use super::*;
    use futures::future::BoxFuture;
    use understudy_proto::large_file::LargeFile;
    use understudy_proto::scope::Scope;

    /// A source with one file of three parts, of which one may be lost.
    struct Parts {
        lost: u32,
    }

    const HASH: FileHash = FileHash([7; 32]);
    const MIB: u64 = 1024 * 1024;

    impl Source for Parts {
        fn catch_up(
            &self,
            _scope: &Scope,
            _has: Option<&SubscriberState>,
        ) -> mpsc::Receiver<Result<CatchUpItem, Failure>> {
            mpsc::channel(1).1
        }

        fn file(
            &self,
            key: &Bytes,
            hash: FileHash,
        ) -> BoxFuture<'static, Result<Option<LargeFile>, Failure>> {
            let file = LargeFile::new(hash, 2 * MIB + 1);
            let file = file.filter(|_| hash == HASH && *key == "all/x");
            Box::pin(async move { Ok(file) })
        }

        fn file_part(
            &self,
            _hash: FileHash,
            number: u32,
        ) -> BoxFuture<'static, Result<Option<Bytes>, Failure>> {
            let length = if number == 2 { 1 } else { MIB };
            let part = (number != self.lost).then(|| Bytes::from(vec![0; length as usize]));
            Box::pin(async move { Ok(part) })
        }
    }

    /// Returns the offset up to which the file arrived without a gap, and false if a part was reported missing.
    async fn sent(lost: u32, key: &'static str, from: u64) -> (u64, bool) {
        let (out, mut taken) = mpsc::channel(4);
        let source: Arc<dyn Source> = Arc::new(Parts { lost });
        let want = Want {
            key: key.into(),
            sha256: HASH.to_bytes(),
            from,
        };
        let mut stream = FileStream::default();
        stream.on_request(want, &source, &out).unwrap();
        // The channel closes when the transfer ends.
        drop(out);
        let (mut at, mut complete) = (from, true);
        while let Some(message) = taken.recv().await {
            let Some(Kind::FilePart(part)) = message.unwrap().kind else {
                panic!("only parts are sent");
            };
            assert!(part.at == at && part.data.len() <= PART_BYTES);
            at += part.data.len() as u64;
            complete = part.missing.is_empty();
        }
        (at, complete)
    }

    #[tokio::test]
    async fn a_file_is_sent_in_pieces_from_the_requested_offset() {
        assert_eq!(sent(9, "all/x", 0).await, (2 * MIB + 1, true));
        assert_eq!(sent(9, "all/x", MIB + 5).await, (2 * MIB + 1, true));
        assert_eq!(sent(1, "all/x", 0).await, (MIB, false));
        assert_eq!(
            sent(9, "all/other", 0).await,
            (0, true),
            "that key has no file"
        );
    }
}
