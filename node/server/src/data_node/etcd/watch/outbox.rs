//! The queue of responses from a watch stream to its connection, limited in bytes.
//!
//! A large response waits as references into shared pages, and is built only when the connection can send it. However
//! many watches a revision affects, a stream thus holds one encoded response, or one fragment.

use super::page::Page;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use prost::Message;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use understudy_etcd::messages::etcdserverpb::WatchResponse;
use understudy_etcd::messages::mvccpb::Event;
use understudy_runtime::memory::pool::Borrower;

/// The maximum size of the queued responses. The events of a group commit should fit, because the connection runs on a
/// data thread, and takes responses only between two syncs. A larger response waits until the queue is empty.
const QUEUE_BYTES: usize = 256 * 1024;
/// Responses with up to this many events are built at once, so that they keep no page alive.
const SMALL_EVENTS: usize = 64;
/// An upper bound for the tag and the length of an encoded event.
const EVENT_FRAMING_BYTES: usize = 6;

pub type WatchOut = BoxStream<'static, Result<WatchResponse, Status>>;
/// Events, as pages with indexes into each.
pub type Selection = Vec<(Arc<Page>, Vec<usize>)>;
type Responses = Box<dyn Iterator<Item = Result<WatchResponse, Status>> + Send>;

/// The form in which a watch wants its events.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    pub with_previous: bool,
    /// The size at which a response is split. `usize::MAX` if the client accepts no fragments.
    pub fragment_bytes: usize,
}

#[derive(Clone)]
pub struct Outbox {
    queue: mpsc::UnboundedSender<(Responses, OwnedSemaphorePermit)>,
    free_bytes: Arc<Semaphore>,
}

impl Outbox {
    pub fn open(memory: Borrower) -> (Outbox, WatchOut) {
        let (queue, receiver) = mpsc::unbounded_channel();
        let outbox = Outbox {
            queue,
            free_bytes: Arc::new(Semaphore::new(QUEUE_BYTES)),
        };
        let queued = UnboundedReceiverStream::new(receiver);
        (
            outbox,
            Box::pin(crate::client_queue::paced(
                memory,
                queued.flat_map(|(responses, _)| stream::iter(responses)),
            )),
        )
    }

    /// Queues a response, and waits while the client does not read.
    pub async fn send(&self, response: WatchResponse) -> Result<(), Status> {
        let bytes =
            size_of::<WatchResponse>() + size_of_val(&response.events[..]) + response.encoded_len();
        self.push(Box::new(std::iter::once(Ok(response))), bytes)
            .await
    }

    /// Queues the events of complete revisions. `empty` has the other fields of the response.
    pub async fn send_events(
        &self,
        empty: WatchResponse,
        selection: Selection,
        format: Format,
    ) -> Result<(), Status> {
        let is_small = count(&selection) <= SMALL_EVENTS;
        let responses = fragments(empty, selection, format);
        if !is_small {
            return self.push(Box::new(responses.map(Ok)), QUEUE_BYTES).await;
        }
        for response in responses {
            self.send(response).await?;
        }
        Ok(())
    }

    /// Ends the stream with an error, after the queued responses.
    pub async fn fail(&self, error: Status) {
        let _ = self.push(Box::new(std::iter::once(Err(error))), 0).await;
    }

    /// Waits until the client has disconnected.
    pub async fn closed(&self) {
        self.queue.closed().await;
    }

    async fn push(&self, responses: Responses, bytes: usize) -> Result<(), Status> {
        let permit = self
            .free_bytes
            .clone()
            .acquire_many_owned(bytes.min(QUEUE_BYTES) as u32);
        let permit = permit.await.expect("the semaphore is never closed");
        let sent = self.queue.send((responses, permit));
        sent.map_err(|_| Status::cancelled("the client disconnected"))
    }
}

pub fn count(selection: &Selection) -> usize {
    selection.iter().map(|(_, indexes)| indexes.len()).sum()
}

/// Builds the responses one by one. Each has at least one event.
fn fragments(
    empty: WatchResponse,
    selection: Selection,
    format: Format,
) -> impl Iterator<Item = WatchResponse> + Send {
    let events = selection.into_iter().flat_map(move |(page, indexes)| {
        indexes
            .into_iter()
            .map(move |index| format.apply(&page.events[index].1))
    });
    let mut events = events.peekable();
    std::iter::from_fn(move || {
        let mut response = WatchResponse {
            events: vec![events.next()?],
            fragment: true,
            ..empty.clone()
        };
        let mut bytes = response.encoded_len();
        while let Some(event) = events.peek() {
            bytes += EVENT_FRAMING_BYTES + event.encoded_len();
            if bytes >= format.fragment_bytes {
                return Some(response);
            }
            response.events.extend(events.next());
        }
        response.fragment = false;
        Some(response)
    })
}

impl Format {
    fn apply(self, event: &Event) -> Event {
        Event {
            r#type: event.r#type,
            kv: event.kv.clone(),
            prev_kv: event
                .prev_kv
                .as_ref()
                .filter(|_| self.with_previous)
                .cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn only_one_large_response_waits_for_the_client() {
        let page = Arc::new(Page::of_puts(1, &["k"; 1_000], 1));
        let format = Format {
            with_previous: false,
            fragment_bytes: usize::MAX,
        };
        let (outbox, mut responses) = Outbox::open(Borrower::own());
        let is_queued = || {
            let selection = vec![(page.clone(), (0..1_000).collect())];
            outbox
                .send_events(WatchResponse::default(), selection, format)
                .now_or_never()
                .is_some()
        };
        assert!(is_queued());
        assert!(!is_queued());
        assert_eq!(responses.next().await.unwrap().unwrap().events.len(), 1_000);
        assert!(is_queued());
    }
}
