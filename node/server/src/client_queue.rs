//! The queue from the tasks of a response stream to the stream's connection, which borrows its memory from the node's pool.
//!
//! The queue holds a few small messages, or one large batch. A stream that waits holds only its positions in the log.

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use std::ops::Deref;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tonic::Status;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::VALUE_BYTES_MAX;
use understudy_runtime::memory::pool::{Borrower, LARGE_BYTES, Loan, POOL, Use};

pub const QUEUE_LEN: usize = 16;
/// The size that is assumed for a batch before it is read: a record with the request, the old value and the new value.
const READ_BYTES: usize = 3 * VALUE_BYTES_MAX;
/// The least that a stream holds while its client does not read: the queue, and the buffers and windows on both sides of it.
const BLOCKED_BYTES_MIN: usize = 384 * 1024;

type Message<T> = Result<T, Status>;

pub struct ClientQueue<T> {
    sender: mpsc::Sender<Message<T>>,
    /// Emptied by an eviction, which drops the queued messages and closes `sender`.
    receiver: Weak<Mutex<Option<mpsc::Receiver<Message<T>>>>>,
    turn: Arc<tokio::sync::Mutex<()>>,
    memory: Borrower,
}

/// The right to read one batch. The tasks of a stream take turns, so that a stalled stream holds only one batch.
pub struct Turn {
    _guard: OwnedMutexGuard<()>,
    _reserved: Loan,
}

impl<T: Send + 'static> ClientQueue<T> {
    pub fn open(memory: Borrower) -> (ClientQueue<T>, BoxStream<'static, Message<T>>) {
        let (sender, receiver) = mpsc::channel(QUEUE_LEN);
        let receiver = Arc::new(Mutex::new(Some(receiver)));
        let queue = ClientQueue {
            sender,
            receiver: Arc::downgrade(&receiver),
            turn: Arc::default(),
            memory: memory.clone(),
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
        let messages = messages.inspect(move |_| memory.on_progress());
        (queue, Box::pin(messages))
    }

    /// Waits for room in the account for `purpose`. Returns `None` if the client is gone.
    pub async fn turn(&self, purpose: Use) -> Option<Turn> {
        let _guard = self.turn.clone().lock_owned().await;
        self.sender.reserve().await.ok().map(drop)?;
        Some(Turn {
            _guard,
            _reserved: self.memory.borrow(purpose, READ_BYTES).await,
        })
    }

    pub fn has_room(&self, bytes: usize) -> bool {
        bytes < LARGE_BYTES || self.memory.has_room(Use::Stream, bytes)
    }

    /// Runs `sending`, which queues a batch of this size. Returns `None` if the client is gone.
    pub async fn deliver(
        &self,
        turn: Option<Turn>,
        bytes: usize,
        sending: impl Future<Output = Option<()>>,
    ) -> Option<()> {
        let (mut sending, is_large) = (pin!(sending), bytes >= LARGE_BYTES);
        let _guard = turn.filter(|_| is_large).map(|turn| turn._guard);
        if !is_large && let Poll::Ready(sent) = futures::poll!(&mut sending) {
            return sent;
        }
        let receiver = self.receiver.clone();
        let evict = move || drop(receiver.upgrade().and_then(|it| it.lock().take()));
        let _unread = (self.memory).until_read(Use::Stream, bytes.max(BLOCKED_BYTES_MIN), evict);
        sending.await?;
        match is_large {
            true => self.sender.reserve_many(QUEUE_LEN).await.ok().map(drop),
            false => Some(()),
        }
    }
}

impl<T> Clone for ClientQueue<T> {
    fn clone(&self) -> ClientQueue<T> {
        ClientQueue {
            sender: self.sender.clone(),
            receiver: self.receiver.clone(),
            turn: self.turn.clone(),
            memory: self.memory.clone(),
        }
    }
}

impl<T> Deref for ClientQueue<T> {
    type Target = mpsc::Sender<Message<T>>;

    fn deref(&self) -> &Self::Target {
        &self.sender
    }
}

/// Holds each large message back until the client has room for its encoding. This is enough for a stream that shares its
/// data with other streams, or of which there are few.
pub fn paced<T: prost::Message>(
    memory: Borrower,
    messages: impl Stream<Item = Message<T>>,
) -> impl Stream<Item = Message<T>> {
    messages.then(move |message| {
        let sized = message.as_ref().ok().filter(|_| !POOL.is_mostly_free());
        let large = sized.map(T::encoded_len).filter(|it| *it >= LARGE_BYTES);
        let large = large.map(|bytes| (bytes, memory.clone()));
        async move {
            if let Some((bytes, memory)) = large {
                memory.borrow(Use::Stream, bytes).await;
            }
            message
        }
    })
}
