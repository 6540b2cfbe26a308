//! A watch as server-sent events. Each event has the JSON that `understudy watch -o json` prints.
//!
//! The watch ends if the client stops reading, even if its connection still responds to pings.

use super::cursor::Cursor;
use super::response::ApiError;
use crate::client_queue::ClientQueue;
use axum::response::sse::{self, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{FutureExt, Stream, StreamExt};
use serde_json::{Value, json};
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use understudy_client::{DetailedEvent, Event};
use understudy_proto::limits::HTTP_WAIT_MS_MAX;
use understudy_proto::v1;
use understudy_runtime::memory::pool::Borrower;
use understudy_wire::json::event_json;

/// The response headers that keep proxies from storing, compressing or buffering the stream. The second is for nginx.
const UNBUFFERED: [(&str, &str); 2] = [
    ("cache-control", "no-store, no-transform"),
    ("x-accel-buffering", "no"),
];

type Out = ClientQueue<sse::Event>;

/// Streams the watch's events. With `progress`, the stream also reports each shard's position while nothing changes.
pub fn events(
    watch: impl Stream<Item = Result<v1::WatchResponse, Status>> + Send + Unpin + 'static,
    cursor: Cursor,
    progress: bool,
    memory: Borrower,
) -> Response {
    let (out, events) = ClientQueue::open(memory);
    let limit = Duration::from_millis(HTTP_WAIT_MS_MAX);
    tokio::spawn(forward(watch, cursor, progress, limit, out));
    let events = Sse::new(events);
    (UNBUFFERED, events.keep_alive(KeepAlive::new())).into_response()
}

/// Sends events until the watch ends or the client is gone. Each event waits at most `limit` for the client.
async fn forward(
    watch: impl Stream<Item = Result<v1::WatchResponse, Status>> + Unpin,
    mut cursor: Cursor,
    progress: bool,
    limit: Duration,
    out: Out,
) -> Option<()> {
    let mut watch = pin!(watch.peekable());
    let mut sent_id = String::new();
    loop {
        // An event without data updates the client's last id, and is not delivered to the application. It lets a client
        // resume that has seen no change yet.
        if watch.as_mut().peek().now_or_never().is_none() && cursor.id() != sent_id {
            sent_id = cursor.id();
            send(&out, limit, (sse::Event::default().id(&sent_id), 0)).await?;
        }
        let next = tokio::select! {
            next = watch.next() => next?,
            () = out.closed() => return None,
        };
        let detailed = match next {
            Ok(message) => DetailedEvent::from_wire(message),
            Err(status) => return send(&out, limit, with_data(&error(status))).await,
        };
        let Some(DetailedEvent {
            event,
            across_shards,
            parts,
            ..
        }) = detailed
        else {
            continue;
        };
        for event in cursor.gaps_before(&event).into_iter().chain([event]) {
            cursor.advance(&event);
            if progress || !matches!(event, Event::Progress(_)) {
                sent_id = cursor.id();
                let (data, bytes) = with_data(&event_json(&event, across_shards, parts));
                drop(event);
                send(&out, limit, (data.id(&sent_id), bytes)).await?;
            }
        }
    }
}

async fn send(out: &Out, limit: Duration, (event, bytes): (sse::Event, usize)) -> Option<()> {
    let sending = async { out.send(Ok(event)).await.ok() };
    timeout(limit, out.deliver(None, bytes, sending))
        .await
        .ok()?
}

/// Returns the event and its size.
fn with_data(document: &Value) -> (sse::Event, usize) {
    let text = document.to_string();
    (sse::Event::default().data(&text), text.len())
}

fn error(status: Status) -> Value {
    let mut document = ApiError::from(status).0.document();
    document["event"] = json!("error");
    document
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::failure::{Failure, Reason};
    use v1::watch_response::{Gap, Kind};

    fn gap() -> Result<v1::WatchResponse, Status> {
        let kind = Kind::Gap(Gap::default());
        Ok(v1::WatchResponse { kind: Some(kind) })
    }

    #[tokio::test]
    async fn watch_ends_if_the_client_does_not_read() {
        let (out, mut events) = ClientQueue::open(Borrower::own());
        let endless = futures::stream::repeat_with(gap);
        forward(
            endless,
            Cursor::default(),
            false,
            Duration::from_millis(20),
            out,
        )
        .await;
        let mut left = 0;
        while events.next().await.is_some() {
            left += 1;
        }
        assert_eq!(left, crate::client_queue::QUEUE_LEN);
    }

    #[tokio::test]
    async fn an_error_is_the_last_event() {
        let (out, mut events) = ClientQueue::open(Borrower::own());
        let failure = Failure::no(Reason::Stopping, "this node is stopping");
        let messages = [gap(), Err(failure.into()), gap()];
        forward(
            futures::stream::iter(messages),
            Cursor::default(),
            false,
            Duration::from_secs(60),
            out,
        )
        .await;
        for expected in ["gap", "STOPPING"] {
            let event = format!("{:?}", events.next().await.unwrap().unwrap());
            assert!(event.contains(expected), "{event}");
        }
        assert!(events.next().await.is_none());
    }
}
