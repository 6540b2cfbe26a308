//! Converts a body of JSON documents into gRPC messages, each as soon as its last byte has arrived.

use crate::data_node::etcd::status::{message_too_large, status};
use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use understudy_etcd::json::JsonCodec;
use understudy_etcd::refusal;
use understudy_proto::limits::HTTP_WAIT_MS_MAX;
use understudy_runtime::access::Principal;
use understudy_wire::json::Tree;

/// Enough for the largest gRPC message in base64.
const DOCUMENT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A parsed value takes far more memory than its text. This is enough for the highest `etcd.max_txn_ops`.
const DOCUMENT_VALUES_MAX: usize = 512 * 1024;

pub struct RequestReader {
    body: BodyDataStream,
    /// The received bytes that belong to no document yet.
    unread: Bytes,
    codec: JsonCodec,
    caller: Option<Principal>,
    message_bytes_max: usize,
}

impl RequestReader {
    pub fn new(
        body: Body,
        codec: JsonCodec,
        caller: Option<Principal>,
        message_bytes_max: usize,
    ) -> RequestReader {
        RequestReader {
            body: body.into_data_stream(),
            unread: Bytes::new(),
            codec,
            caller,
            message_bytes_max,
        }
    }

    /// Converts the first document. As in etcd, an empty body is a request without fields, and the rest is ignored.
    pub async fn into_first_message(mut self) -> Result<Bytes, Status> {
        let document = self.next_document(false).await?;
        // A connection can be reused only if the body was read to its end.
        let mut ignored = 0;
        while document.is_some() && ignored < DOCUMENT_BYTES_MAX && self.receive(false).await? {
            ignored += self.unread.len();
        }
        self.to_message(document.as_deref().unwrap_or(b"{}"))
    }

    pub fn into_messages(self) -> impl Stream<Item = Result<Bytes, Status>> {
        futures::stream::try_unfold(self, |mut reader| async move {
            let Some(document) = reader.next_document(true).await? else {
                return Ok::<_, Status>(None);
            };
            if let Some(call) = reader.caller.as_ref().and_then(Principal::call) {
                // Without this, all bytes of a long stream would count as one request.
                call.receive(0, document.len() as u64)?;
            }
            Ok(Some((reader.to_message(&document)?, reader)))
        })
    }

    /// Returns the next document with its leading whitespace. `may_idle` allows any wait before the document begins.
    async fn next_document(&mut self, may_idle: bool) -> Result<Option<Vec<u8>>, Status> {
        let (mut document, mut scanner) = (Vec::new(), Scanner::default());
        loop {
            if self.unread.is_empty() && !self.receive(may_idle && scanner.depth == 0).await? {
                return match scanner.depth {
                    0 => Ok(None),
                    _ => Err(Status::invalid_argument("unexpected EOF")),
                };
            }
            let end = scanner.find_end(&self.unread)?;
            document.extend_from_slice(&self.unread.split_to(end.unwrap_or(self.unread.len())));
            if document.len() > DOCUMENT_BYTES_MAX {
                return Err(message_too_large(document.len(), self.message_bytes_max));
            }
            if scanner.values > DOCUMENT_VALUES_MAX {
                return Err(status(refusal::TOO_MANY_OPS));
            }
            if end.is_some() {
                return Ok(Some(document));
            }
        }
    }

    /// Replaces `unread` with the next chunk. Returns false at the end of the body.
    async fn receive(&mut self, may_idle: bool) -> Result<bool, Status> {
        let chunk = match may_idle {
            true => self.body.next().await,
            false => timeout(Duration::from_millis(HTTP_WAIT_MS_MAX), self.body.next())
                .await
                .map_err(|_| Status::deadline_exceeded("the body did not arrive in time"))?,
        };
        let Some(chunk) = chunk else {
            return Ok(false);
        };
        self.unread = chunk.map_err(|error| Status::from_error(error.into_inner()))?;
        Ok(true)
    }

    /// Returns the message with gRPC's prefix: a compression flag and the length.
    fn to_message(&self, document: &[u8]) -> Result<Bytes, Status> {
        let message = self
            .codec
            .encode_request(document)
            .map_err(Status::invalid_argument)?;
        // The codec keeps only the last of several fields with one name.
        let checked = serde_json::from_slice::<Tree>(document);
        checked.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let length = (message.len() as u32).to_be_bytes();
        Ok([&[0][..], &length[..], &message[..]].concat().into())
    }
}

/// Finds the end of a JSON object that arrives in chunks. It reads each byte once, and leaves validation to the parser.
#[derive(Default)]
struct Scanner {
    depth: usize,
    /// An estimate of the number of values so far.
    values: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Scanner {
    /// Returns the number of bytes of `chunk` that complete the object, or `None` if the object continues.
    fn find_end(&mut self, chunk: &[u8]) -> Result<Option<usize>, Status> {
        for (index, byte) in chunk.iter().enumerate() {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' if self.depth > 0 => self.in_string = !self.in_string,
                _ if self.in_string || byte.is_ascii_whitespace() => {}
                b'{' => (self.depth, self.values) = (self.depth + 1, self.values + 1),
                _ if self.depth == 0 => {
                    let byte = byte.escape_ascii();
                    let why = format!("invalid character '{byte}' looking for beginning of value");
                    return Err(Status::invalid_argument(why));
                }
                b'}' if self.depth == 1 => return Ok(Some(index + 1)),
                b'}' => self.depth -= 1,
                b',' => self.values += 1,
                _ => {}
            }
        }
        Ok(None)
    }
}
