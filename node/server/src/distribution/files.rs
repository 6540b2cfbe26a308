//! Sends a subscriber the large file that it wants, piece by piece, among the other messages of its stream.
//!
//! Only a few are sent at a time, and each in turns: what waits to be taken by slow subscribers is in memory.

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

/// How long a piece may wait until what was sent before it is taken. That the subscriber takes nothing is found by its stream.
const TAKE_LIMIT: Duration = Duration::from_secs(60);

type Out = mpsc::Sender<Result<SubscribeResponse, Status>>;

/// Of all subscribers of the process.
static TURNS: Semaphore = Semaphore::const_new(LARGE_FILES_SENT_MAX);

/// The file that a subscriber is sent. It ends with this.
#[derive(Debug, Default)]
pub struct FileStream(Option<Sending>);

#[derive(Debug)]
struct Sending {
    hash: FileHash,
    /// So far it is sent.
    next: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FileStream {
    /// Sends this one from now on, in place of the one before. Who asks again for what comes already loses no time.
    pub fn want(&mut self, want: Want, source: &Arc<dyn Source>, out: &Out) -> Result<(), Failure> {
        let hash = FileHash::from_slice(&want.sha256);
        let hash = hash.ok_or_else(|| Failure::field("want.sha256", "32 bytes"))?;
        let comes = self.0.as_ref().is_some_and(|sending| {
            let next = sending.next.load(Relaxed);
            sending.hash == hash && next >= want.from && !sending.task.is_finished()
        });
        if comes {
            return Ok(());
        }
        let next = Arc::new(AtomicU64::new(want.from));
        let to_send = ToSend {
            key: want.key,
            hash,
            next: next.clone(),
            source: source.clone(),
            out: out.clone(),
        };
        self.0 = Some(Sending {
            hash,
            next,
            task: tokio::spawn(to_send.run()),
        });
        Ok(())
    }
}

struct ToSend {
    /// The object that names it.
    key: Bytes,
    hash: FileHash,
    next: Arc<AtomicU64>,
    source: Arc<dyn Source>,
    out: Out,
}

impl ToSend {
    async fn run(self) {
        loop {
            let turn = TURNS.acquire().await;
            let _turn = turn.expect("nobody closes it");
            if !self.a_part().await {
                return;
            }
        }
    }

    /// Sends the rest of a part. False: that was all, or nobody takes it.
    async fn a_part(&self) -> bool {
        let file = match self.source.file(&self.key, self.hash).await {
            Ok(Some(file)) => file,
            // The object names it no more: a newer state says so.
            Ok(None) => return false,
            Err(failure) => return self.end(&failure.message).await,
        };
        let at = self.next.load(Relaxed);
        if at >= file.bytes {
            return false;
        }
        let number = (at / u64::from(file.part_bytes)) as u32;
        let part = match self.source.file_part(self.hash, number).await {
            Ok(Some(part)) if part.len() == file.part_length(number) => part,
            Ok(_) => {
                let why = format!("somebody deleted part {number}");
                return self.end(&why).await;
            }
            Err(failure) => return self.end(&failure.message).await,
        };
        let mut rest = part.slice((at - file.part_at(number)) as usize..);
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

    async fn end(&self, why: &str) -> bool {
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
        // One piece at a time: what else the subscriber is told does not wait for long.
        let room = self.out.reserve_many(self.out.max_capacity());
        let Ok(Ok(mut room)) = timeout(TAKE_LIMIT, room).await else {
            return false;
        };
        let permit = room.next();
        permit.map(|permit| permit.send(Ok(message))).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Piece, SubscriberState};
    use super::*;
    use futures::future::BoxFuture;
    use understudy_proto::large_file::LargeFile;
    use understudy_proto::scope::Scope;

    /// Has a file of three parts, of which one may be lost.
    struct Parts {
        lost: u32,
    }

    const HASH: FileHash = FileHash([7; 32]);
    const MIB: u64 = 1024 * 1024;

    impl Source for Parts {
        fn lacking(
            &self,
            _scope: &Scope,
            _has: Option<&SubscriberState>,
        ) -> mpsc::Receiver<Result<Piece, Failure>> {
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

    /// Up to where it came without a gap, and whether that was all.
    async fn sent(lost: u32, key: &'static str, from: u64) -> (u64, bool) {
        let (out, mut taken) = mpsc::channel(4);
        let source: Arc<dyn Source> = Arc::new(Parts { lost });
        let want = Want {
            key: key.into(),
            sha256: HASH.to_bytes(),
            from,
        };
        let mut stream = FileStream::default();
        stream.want(want, &source, &out).unwrap();
        // It ends when nothing more is sent.
        drop(out);
        let (mut at, mut whole) = (from, true);
        while let Some(message) = taken.recv().await {
            let Some(Kind::FilePart(part)) = message.unwrap().kind else {
                panic!("only parts are sent");
            };
            assert!(part.at == at && part.data.len() <= PART_BYTES);
            at += part.data.len() as u64;
            whole = part.missing.is_empty();
        }
        (at, whole)
    }

    #[tokio::test]
    async fn the_rest_of_a_file_comes_in_pieces() {
        assert_eq!(sent(9, "all/x", 0).await, (2 * MIB + 1, true));
        assert_eq!(sent(9, "all/x", MIB + 5).await, (2 * MIB + 1, true));
        assert_eq!(sent(1, "all/x", 0).await, (MIB, false));
        assert_eq!(sent(9, "all/other", 0).await, (0, true), "it names none");
    }
}
