//! Converts a gRPC response into JSON: one document, or one line for each message of a stream.
//!
//! Errors have the fields of both generations of etcd's gateway, because clients read either.

use super::METADATA_PREFIX;
use crate::data_node::etcd::methods::Shape;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Buf, Bytes};
use futures::StreamExt;
use serde_json::{Value, json};
use std::convert::Infallible;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::{DecodeBuf, Decoder};
use tonic::{Code, Status, Streaming};
use understudy_etcd::json::JsonCodec;

pub struct ResponseReader {
    headers: HeaderMap,
    documents: Streaming<Vec<u8>>,
    deadline: Option<Instant>,
}

impl ResponseReader {
    /// Fails with the call's status if the call was refused.
    pub fn new(
        response: Response,
        codec: JsonCodec,
        deadline: Option<Instant>,
    ) -> Result<ResponseReader, Status> {
        let (mut parts, body) = response.into_parts();
        if let Some(status) = parts.extensions.remove::<Status>() {
            return Err(status);
        }
        Ok(ResponseReader {
            headers: http_headers(&parts.headers),
            documents: Streaming::new_response(
                ToJson(codec),
                body,
                parts.status,
                None,
                Some(usize::MAX),
            ),
            deadline,
        })
    }

    pub async fn into_document(mut self) -> Result<Response, Status> {
        let document = self.next().await?;
        let document = document.ok_or_else(|| Status::internal("the service sent no response"))?;
        Ok((self.headers, document).into_response())
    }

    /// Streams the messages. With `await_first`, an error before the first message determines the HTTP status.
    pub async fn into_lines(mut self, await_first: bool) -> Result<Response, Status> {
        let headers = std::mem::take(&mut self.headers);
        let mut first = None;
        if await_first {
            let Some(document) = self.next().await? else {
                return Ok(headers.into_response());
            };
            first = Some(result_line(&document));
        }
        // A task converts the messages, because the body is polled by a data thread, which must not be delayed.
        let (lines, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            tokio::select! {
                () = self.send_lines(&lines) => {}
                () = lines.closed() => {}
            }
        });
        let lines = futures::stream::iter(first).chain(ReceiverStream::new(receiver));
        Ok((headers, Body::from_stream(lines.map(Ok::<_, Infallible>))).into_response())
    }

    async fn send_lines(mut self, lines: &mpsc::Sender<Bytes>) {
        while let Ok(slot) = lines.reserve().await {
            match self.next().await {
                Ok(Some(document)) => slot.send(result_line(&document)),
                Ok(None) => return,
                Err(status) => {
                    let error = json!({ "error": stream_error(&status) });
                    slot.send(format!("{error}\n").into());
                    return;
                }
            }
        }
    }

    async fn next(&mut self) -> Result<Option<Vec<u8>>, Status> {
        before(self.deadline, self.documents.message()).await?
    }
}

struct ToJson(JsonCodec);

impl Decoder for ToJson {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        self.0
            .decode_response(message)
            .map(Some)
            .map_err(Status::internal)
    }
}

/// Runs `work` until the call's deadline, if it has one.
pub async fn before<T>(
    deadline: Option<Instant>,
    work: impl Future<Output = T>,
) -> Result<T, Status> {
    let result = match deadline {
        None => Some(work.await),
        // A timeout alone would never end a stream that always has a message ready.
        Some(deadline) if deadline <= Instant::now() => None,
        Some(deadline) => timeout_at(deadline, work).await.ok(),
    };
    result.ok_or_else(|| Status::deadline_exceeded("context deadline exceeded"))
}

pub fn error_response(status: &Status, shape: Shape) -> Response {
    let error = match shape {
        Shape::Unary => json!(status.message()),
        _ => stream_error(status),
    };
    let body = json!({ "error": error, "message": status.message(), "code": status.code() as i32 });
    let headers = http_headers(status.metadata().as_ref());
    (http_status(status.code()), headers, body.to_string()).into_response()
}

fn stream_error(status: &Status) -> Value {
    let (code, http) = (status.code() as i32, http_status(status.code()));
    json!({
        "message": status.message(),
        "code": code,
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason(),
    })
}

fn result_line(document: &[u8]) -> Bytes {
    [&b"{\"result\":"[..], document, &b"}\n"[..]]
        .concat()
        .into()
}

fn http_headers(metadata: &HeaderMap) -> HeaderMap {
    let prefixed = metadata.iter().filter_map(|(name, value)| {
        let name = HeaderName::try_from(format!("{METADATA_PREFIX}{name}")).ok()?;
        Some((name, value.clone()))
    });
    let json = (
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    prefixed.chain([json]).collect()
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
