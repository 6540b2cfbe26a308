//! Serves small puts and reads of one key on the data thread that owns the connection.
//!
//! For these calls, the general route costs more than the work: it has middleware, streaming codecs with their buffers,
//! and a change of threads for each range. This module calls the same methods of `Kv` without all that. It takes only
//! a valid message that arrives in one frame. Every other request goes to the general route unchanged, which therefore
//! produces all errors about sizes and encodings.

use super::EtcdServer;
use super::methods::index_of;
use crate::data_node::long_calls::PrefetchedBody;
use crate::framing::HEADER_LEN;
use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use bytes::{BufMut, Bytes};
use futures::future::BoxFuture;
use http_body::Frame;
use prost::Message;
use std::convert::Infallible;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::codegen::Service;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};
use understudy_etcd::messages::etcdserverpb::kv_server::Kv;
use understudy_etcd::messages::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use understudy_runtime::access::Principal;

const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const STATUS_OK: HeaderValue = HeaderValue::from_static("0");

/// Adds the direct routes to all routes of the port. They take precedence over the route of the whole service.
pub fn add_routes(general: Router, server: EtcdServer) -> Router {
    let router = general.clone();
    let targets = Arc::new(Targets { server, general });
    router
        .route_service(
            PutRequest::PATH,
            Route::<PutRequest>(targets.clone(), PhantomData),
        )
        .route_service(
            RangeRequest::PATH,
            Route::<RangeRequest>(targets, PhantomData),
        )
}

struct Targets {
    server: EtcdServer,
    general: Router,
}

type Pending<'a, T> = BoxFuture<'a, Result<tonic::Response<T>, Status>>;

/// The request message of a method that has a direct route.
trait Method: Message + Default + 'static {
    const PATH: &'static str;
    type Response: Message + 'static;

    /// Whether the call is quick enough for a data thread.
    fn is_quick(&self) -> bool;

    fn run(server: &EtcdServer, request: tonic::Request<Self>) -> Pending<'_, Self::Response>;
}

impl Method for PutRequest {
    const PATH: &'static str = "/etcdserverpb.KV/Put";
    type Response = PutResponse;

    fn is_quick(&self) -> bool {
        true
    }

    fn run(server: &EtcdServer, request: tonic::Request<Self>) -> Pending<'_, PutResponse> {
        Kv::put(server, request)
    }
}

impl Method for RangeRequest {
    const PATH: &'static str = "/etcdserverpb.KV/Range";
    type Response = RangeResponse;

    fn is_quick(&self) -> bool {
        self.range_end.is_empty() && self.revision <= 0
    }

    fn run(server: &EtcdServer, request: tonic::Request<Self>) -> Pending<'_, RangeResponse> {
        Kv::range(server, request)
    }
}

#[derive(Clone)]
struct Route<M>(Arc<Targets>, PhantomData<M>);

impl<M: Method> Service<Request> for Route<M> {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        Box::pin(serve::<M>(self.0.clone(), request))
    }
}

async fn serve<M: Method>(
    targets: Arc<Targets>,
    mut request: Request,
) -> Result<Response, Infallible> {
    let Targets { server, general } = &*targets;
    let identity = request.extensions().get::<Principal>();
    let needs_admission = identity.is_none_or(|it| server.needs_admission(it, request.headers()));
    if needs_admission || request.headers().contains_key(GRPC_ENCODING) {
        return pass_on(general, request).await;
    }
    let first = next_frame(request.body_mut()).await;
    let message = match &first {
        Some(Ok(frame)) => frame.data_ref().and_then(decode::<M>),
        _ => None,
    };
    let Some(message) = message.filter(M::is_quick) else {
        let request = request.map(|rest| Body::new(PrefetchedBody { first, rest }));
        return pass_on(general, request).await;
    };
    drop(first);
    // As in tonic, a call starts when its request has ended, and further messages are ignored.
    while let Some(frame) = next_frame(request.body_mut()).await {
        if let Err(error) = frame {
            return Ok(Status::from_error(error.into_inner()).into_http());
        }
    }
    let call = server
        .calls
        .begin(index_of(M::PATH).expect("the method is listed"));
    let running = M::run(server, tonic::Request::from_http(request.map(|_| message)));
    let result = running.await;
    call.finish(result.as_ref().map_or_else(Status::code, |_| Code::Ok));
    Ok(match result {
        Ok(response) => encode(response.get_ref()),
        Err(status) => status.into_http(),
    })
}

/// The box keeps the future of the direct calls small.
fn pass_on(general: &Router, request: Request) -> BoxFuture<'static, Result<Response, Infallible>> {
    // A router is always ready.
    Box::pin(general.clone().call(request))
}

async fn next_frame(body: &mut Body) -> Option<Result<Frame<Bytes>, axum::Error>> {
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
    let mut bytes = Vec::with_capacity(HEADER_LEN + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("the response has at most one value"));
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
