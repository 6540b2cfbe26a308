//! The queue from the tasks of a response stream to the stream's connection, limited by the node's backlog.
//!
//! The queue holds a few small messages, or one large batch. A stream that waits holds only its positions in the log.

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::task::Poll;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tonic::Status;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::VALUE_BYTES_MAX;
use understudy_runtime::memory::backlog::{BACKLOG, Held, LARGE_BYTES, Reader};

pub const QUEUE_LEN: usize = 16;
/// The size that is assumed for a batch before it is read: a record with the request, the old value and the new value.
const READ_BYTES: usize = 3 * VALUE_BYTES_MAX;

type Message<T> = Result<T, Status>;

pub struct ClientQueue<T> {
    sender: mpsc::Sender<Message<T>>,
    /// Emptied by an eviction, which drops the queued messages and closes `sender`.
    receiver: Weak<Mutex<Option<mpsc::Receiver<Message<T>>>>>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The right to read one batch. The tasks of a stream take turns, so that a stalled stream holds only one batch.
pub struct Turn {
    _guard: OwnedMutexGuard<()>,
    _reserved: Held,
}

impl<T: Send + 'static> ClientQueue<T> {
    pub fn open() -> (ClientQueue<T>, BoxStream<'static, Message<T>>) {
        let (sender, receiver) = mpsc::channel(QUEUE_LEN);
        let receiver = Arc::new(Mutex::new(Some(receiver)));
        let queue = ClientQueue {
            sender,
            receiver: Arc::downgrade(&receiver),
            turn: Arc::default(),
        };
        let mut eviction = Some(
            "the stream was read too slowly, and this node needs the memory; resume the stream",
        );
        let messages = stream::poll_fn(move |context| match &mut *receiver.lock() {
            Some(receiver) => receiver.poll_recv(context),
            None => Poll::Ready(
                eviction
                    .take()
                    .map(|why| Err(Failure::no(Reason::Overloaded, why).into())),
            ),
        });
        (queue, Box::pin(messages))
    }

    /// Returns `None` if the client is gone.
    pub async fn turn(&self, reader: Reader) -> Option<Turn> {
        let _guard = self.turn.clone().lock_owned().await;
        self.sender.reserve().await.ok().map(drop)?;
        Some(Turn {
            _guard,
            _reserved: BACKLOG.reserve(reader, READ_BYTES).await,
        })
    }

    /// Runs `sending`, which queues a batch of this size. Returns `None` if the client is gone.
    pub async fn deliver(
        &self,
        turn: Option<Turn>,
        bytes: usize,
        sending: impl Future<Output = Option<()>>,
    ) -> Option<()> {
        if bytes < LARGE_BYTES {
            drop(turn);
            return sending.await;
        }
        let (_held, _guard) = (BACKLOG.hold(bytes), turn.map(|turn| turn._guard));
        let receiver = self.receiver.clone();
        let _wait = BACKLOG
            .wait_for_client(move || drop(receiver.upgrade().and_then(|it| it.lock().take())));
        sending.await?;
        self.sender.reserve_many(QUEUE_LEN).await.ok().map(drop)
    }
}

impl<T> Clone for ClientQueue<T> {
    fn clone(&self) -> ClientQueue<T> {
        ClientQueue {
            sender: self.sender.clone(),
            receiver: self.receiver.clone(),
            turn: self.turn.clone(),
        }
    }
}

impl<T> Deref for ClientQueue<T> {
    type Target = mpsc::Sender<Message<T>>;

    fn deref(&self) -> &Self::Target {
        &self.sender
    }
}

/// Holds each large message back until the backlog has room for its encoding. This is enough for a stream that shares its
/// data with other streams, or of which there are few.
pub fn paced<T: prost::Message>(
    messages: impl Stream<Item = Message<T>>,
) -> impl Stream<Item = Message<T>> {
    messages.then(|message| async move {
        if BACKLOG.is_limited()
            && message
                .as_ref()
                .is_ok_and(|it| it.encoded_len() >= LARGE_BYTES)
        {
            BACKLOG.reserve(Reader::Stream, 0).await;
        }
        message
    })
}
