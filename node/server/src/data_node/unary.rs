//! Serves frequent unary gRPC calls on the data thread that owns the connection.
//!
//! For these calls, the general route costs more than the work: it has middleware, streaming codecs with their buffers,
//! and a change of threads for etcd's ranges. This module calls the same methods without all that. It takes only a valid
//! message that arrives in one frame. Every other request goes to the general route unchanged, which therefore produces
//! all errors about encodings.

use super::dispatch::Targets;
use super::long_calls::PrefetchedBody;
use super::services::objects::CallContext;
use crate::framing::HEADER_LEN;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use bytes::{BufMut, Bytes};
use futures::TryFutureExt;
use http_body::Frame;
use prost::Message;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::metadata::GRPC_CONTENT_TYPE;
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1;
use understudy_runtime::listening::{Admitted, Responding};

const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const STATUS_OK: HeaderValue = HeaderValue::from_static("0");

/// The request message of a method that this module serves.
pub(super) trait Method: Message + Default + 'static {
    const PATH: &'static str;
    type Response: Message + 'static;

    /// Whether the call needs a check that only the general route makes.
    fn needs_general_route(_: &Targets, _: &Request, _: &Admitted) -> bool {
        false
    }

    /// Whether the call is quick enough for a data thread.
    fn is_quick(&self) -> bool {
        true
    }

    /// Runs the call. The body of `request` has been read.
    fn run(
        self,
        targets: &Targets,
        request: &mut Request,
        admitted: Admitted,
    ) -> impl Future<Output = Result<Self::Response, Status>> + Send;
}

impl Method for v1::ExecuteRequest {
    const PATH: &'static str = "/understudy.v1.Objects/Execute";
    type Response = v1::ExecuteResponse;

    fn run(
        self,
        targets: &Targets,
        request: &mut Request,
        admitted: Admitted,
    ) -> impl Future<Output = Result<Self::Response, Status>> + Send {
        let context = CallContext::new(admitted.principal, request.headers());
        targets.objects.serve_execute(context, self).err_into()
    }
}

impl Method for v1::ReadRequest {
    const PATH: &'static str = "/understudy.v1.Objects/Read";
    type Response = v1::ReadResponse;

    async fn run(
        mut self,
        targets: &Targets,
        request: &mut Request,
        admitted: Admitted,
    ) -> Result<Self::Response, Status> {
        let context = CallContext::new(admitted.principal, request.headers());
        Ok(targets.objects.serve_read(&context, &mut self).await?)
    }
}

pub(super) fn start<M: Method>(
    targets: &Arc<Targets>,
    mut request: Request,
    admitted: Admitted,
) -> Responding {
    if request.headers().contains_key(GRPC_ENCODING)
        || M::needs_general_route(targets, &request, &admitted)
    {
        return targets.general.call(request, admitted);
    }
    let targets = targets.clone();
    Box::pin(async move {
        let first = next_frame(request.body_mut()).await;
        let message = match &first {
            Some(Ok(frame)) => frame.data_ref().and_then(decode::<M>),
            _ => None,
        };
        let Some(message) = message.filter(M::is_quick) else {
            let request = request.map(|rest| Body::new(PrefetchedBody { first, rest }));
            return targets.general.call(request, admitted).await;
        };
        drop(first);
        // As in tonic, a call starts when its request has ended, and further messages are ignored.
        while let Some(frame) = next_frame(request.body_mut()).await {
            if let Err(error) = frame {
                return Status::from_error(error.into_inner()).into_http();
            }
        }
        match message.run(&targets, &mut request, admitted).await {
            Ok(response) => encode(&response),
            Err(status) => status.into_http(),
        }
    })
}

pub(super) async fn next_frame(body: &mut Body) -> Option<Result<Frame<Bytes>, axum::Error>> {
    poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await
}

/// Decodes a frame that is exactly one uncompressed message.
fn decode<M: Method>(frame: &Bytes) -> Option<M> {
    let [flag, length @ ..] = *frame.first_chunk::<HEADER_LEN>()?;
    if flag != 0 || u32::from_be_bytes(length) as usize != frame.len() - HEADER_LEN {
        return None;
    }
    M::decode(frame.slice(HEADER_LEN..)).ok()
}

fn encode(message: &impl Message) -> Response {
    let length = message.encoded_len();
    if length > INTERNAL_MESSAGE_BYTES_MAX {
        let why =
            format!("the response has {length} bytes, the limit is {INTERNAL_MESSAGE_BYTES_MAX}");
        return Status::out_of_range(why).into_http();
    }
    let mut bytes = Vec::with_capacity(HEADER_LEN + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    message.encode(&mut bytes).expect("a vector can grow");
    let mut response = Response::new(Body::new(UnaryBody::Message(bytes.into())));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// The body of a successful response, named by its next frame.
enum UnaryBody {
    Message(Bytes),
    Trailers,
    End,
}

impl HttpBody for UnaryBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(match std::mem::replace(&mut *self, UnaryBody::End) {
            UnaryBody::Message(bytes) => {
                *self = UnaryBody::Trailers;
                Some(Ok(Frame::data(bytes)))
            }
            UnaryBody::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(GRPC_STATUS, STATUS_OK);
                Some(Ok(Frame::trailers(trailers)))
            }
            UnaryBody::End => None,
        })
    }
}
