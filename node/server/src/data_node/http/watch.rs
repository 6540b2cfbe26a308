//! A watch as server-sent events. Each event has the JSON that `understudy watch -o json` prints.
//!
//! The watch ends if the client stops reading, even if its connection still responds to pings.

use super::answer::ApiError;
use axum::response::sse::{self, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use understudy_client::Event;
use understudy_proto::limits::HTTP_WAIT_MS_MAX;
use understudy_proto::v1;
use understudy_wire::json::event_json;

/// The number of events that are buffered for the client.
const EVENT_BUFFER: usize = 16;

type Out = mpsc::Sender<Result<sse::Event, Infallible>>;

/// Streams the watch's events. With `progress`, the stream also reports each shard's position while nothing changes.
pub fn events(
    watch: impl Stream<Item = Result<v1::WatchResponse, Status>> + Send + Unpin + 'static,
    progress: bool,
) -> Response {
    let (out, events) = mpsc::channel(EVENT_BUFFER);
    let limit = Duration::from_millis(HTTP_WAIT_MS_MAX);
    tokio::spawn(forward(watch, progress, limit, out));
    let events = Sse::new(ReceiverStream::new(events));
    events.keep_alive(KeepAlive::new()).into_response()
}

async fn forward(
    mut watch: impl Stream<Item = Result<v1::WatchResponse, Status>> + Unpin,
    progress: bool,
    limit: Duration,
    out: Out,
) {
    loop {
        let next = tokio::select! {
            next = watch.next() => next,
            () = out.closed() => return,
        };
        let (document, has_more) = match next {
            Some(Ok(message)) => (to_document(message, progress), true),
            Some(Err(status)) => (Some(error(status)), false),
            None => return,
        };
        if let Some(document) = document {
            let event = sse::Event::default().data(document.to_string());
            let sent = timeout(limit, out.send(Ok(event))).await;
            if !matches!(sent, Ok(Ok(()))) {
                return;
            }
        }
        if !has_more {
            return;
        }
    }
}

fn to_document(message: v1::WatchResponse, progress: bool) -> Option<Value> {
    let event = Event::from_wire(message)?;
    let is_included = progress || !matches!(event, Event::Progress(_));
    is_included.then(|| event_json(&event))
}

fn error(status: Status) -> Value {
    let mut document = ApiError::from(status).document();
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
        let (out, mut events) = mpsc::channel(EVENT_BUFFER);
        let endless = futures::stream::repeat_with(gap);
        forward(endless, false, Duration::from_millis(20), out).await;
        let mut left = 0;
        while events.recv().await.is_some() {
            left += 1;
        }
        assert_eq!(left, EVENT_BUFFER);
    }

    #[tokio::test]
    async fn an_error_is_the_last_event() {
        let (out, mut events) = mpsc::channel(EVENT_BUFFER);
        let failure = Failure::no(Reason::Stopping, "this node is stopping");
        let messages = [gap(), Err(failure.into()), gap()];
        forward(
            futures::stream::iter(messages),
            false,
            Duration::from_secs(60),
            out,
        )
        .await;
        for expected in ["gap", "STOPPING"] {
            let event = format!("{:?}", events.recv().await.unwrap().unwrap());
            assert!(event.contains(expected), "{event}");
        }
        assert!(events.recv().await.is_none());
    }
}
