//! The layer that puts a port's routes behind its access guard, and counts each call towards its client's *share* (the
//! per-client limit on requests and bytes) until the response is sent.

use super::dispatch::{Admitted, Dispatcher, Responding};
use super::http_error::HttpError;
use super::response_buffer::PacedBody;
use crate::access::audit::Outcome;
use crate::access::calls::is_etcd;
use crate::access::{Guard, Principal, StreamGuard, status_of, with_status_headers};
use crate::client_limits::{HEAVY_CLIENT, MEMBER, PeerKind, Relayed, SMALL_RESPONSE};
use crate::tls::{Caller, Role};
use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, USER_AGENT};
use axum::http::{HeaderMap, HeaderName, Request, Response, StatusCode, Uri, Version};
use axum::response::IntoResponse;
use axum::{BoxError, Json};
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::Status;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_wire::json::failure_json;

/// Authenticates each request, and counts it towards its client's share.
#[derive(Clone, Debug)]
pub(super) struct GuardLayer {
    services: Dispatcher,
    guard: Guard,
}

/// The future of a response. It is not an `async fn`, whose state would hold several copies of the request.
pub(super) enum Guarded {
    Running {
        response: Responding,
        /// Taken when the response is ready.
        principal: Option<Principal>,
        is_grpc: bool,
    },
    /// A refusal, or a request that has to wait before it is checked.
    Other(BoxFuture<'static, Response<ResponseBody>>),
}

impl Guarded {
    #[cold]
    pub fn refused(refusal: Response<Body>) -> Guarded {
        Guarded::Other(Box::pin(std::future::ready(unguarded(refusal))))
    }
}

impl Future for Guarded {
    type Output = Response<ResponseBody>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Response<ResponseBody>> {
        let (response, principal, is_grpc) = match self.get_mut() {
            Guarded::Running {
                response,
                principal,
                is_grpc,
            } => (response, principal, *is_grpc),
            Guarded::Other(other) => return other.as_mut().poll(context),
        };
        let mut answer = ready!(response.as_mut().poll(context));
        let principal = principal
            .take()
            .expect("a future is not polled after its end");
        if !principal.was_checked() && is_success(&answer) {
            let why = "the service did not check the caller's rights";
            answer = refusal(is_grpc, Failure::unknown(Reason::Internal, why));
        }
        principal.end_command(|| outcome(&answer));
        Poll::Ready(with_status_headers(answer).map(|body| ResponseBody {
            guard: (!principal.is_member()).then(|| StreamGuard::new(principal.clone())),
            body: PacedBody::new(body, Some(principal)),
            is_grpc,
            _owed: None,
        }))
    }
}

impl GuardLayer {
    pub fn new(services: Dispatcher, guard: Guard) -> GuardLayer {
        GuardLayer { services, guard }
    }

    pub fn call<B>(&self, connection: &Caller, request: Request<B>, is_grpc: bool) -> Guarded
    where
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin + Send + 'static,
    {
        let path = request.uri().path();
        if !(is_grpc && request.version() == Version::HTTP_2) && is_grpc_path(path) {
            return Guarded::refused(not_grpc_response());
        }
        if !self.guard.must_wait(path) {
            return self.admit(connection, request, is_grpc);
        }
        let (layer, connection) = (self.clone(), connection.clone());
        Guarded::Other(Box::pin(async move {
            layer.guard.wait_for_grants().await;
            layer.admit(&connection, request, is_grpc).await
        }))
    }

    fn admit<B>(&self, connection: &Caller, request: Request<B>, is_grpc: bool) -> Guarded
    where
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin + Send + 'static,
    {
        let (uri, headers) = (request.uri(), request.headers());
        let principal = match self.guard.admit(Some(connection), headers, uri.path()) {
            Ok(principal) => principal,
            Err(failure) => return refuse(uri, is_grpc, failure),
        };
        if let Some(slot) = connection.slot() {
            match slot.call(|| peer_kind(connection, &principal, headers)) {
                Ok(mut call) => {
                    call.is_json = !is_grpc;
                    // An application may use a server's certificate.
                    if call.is_from_member() && claims_member(headers) {
                        call.relayed = Some(Relayed {
                            wants_small_response: headers.contains_key(SMALL_RESPONSE),
                            is_heavy: headers.contains_key(HEAVY_CLIENT),
                        });
                    }
                    principal.set_call(call);
                }
                Err(failure) => {
                    principal.end_command(|| Outcome::Failed(failure.message.clone()));
                    return refuse(uri, is_grpc, failure);
                }
            }
        }
        let request = request.map(|body| match body.is_end_stream() {
            true => Body::empty(),
            false => Body::new(RequestBody {
                body,
                caller: principal.clone(),
                messages: is_grpc.then(Messages::default),
            }),
        });
        let admitted = Admitted {
            connection: connection.clone(),
            principal: principal.clone(),
        };
        Guarded::Running {
            response: self.services.call(request, admitted),
            principal: Some(principal),
            is_grpc,
        }
    }
}

#[cold]
fn refuse(uri: &Uri, is_grpc: bool, failure: Failure) -> Guarded {
    Guarded::refused(match is_grpc {
        false if is_etcd(uri.path()) => etcd_json_error(&failure),
        _ => refusal(is_grpc, failure),
    })
}

/// Whether the response is a success. A gRPC refusal has its status in the headers.
fn is_success(response: &Response<Body>) -> bool {
    const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
    let grpc_status = response.headers().get(GRPC_STATUS);
    response.status().is_success() && grpc_status.is_none_or(|status| status == "0")
}

/// Derives the audit outcome of an admin command from its response.
fn outcome(response: &Response<Body>) -> Outcome {
    if is_success(response) {
        return Outcome::Done;
    }
    let status = Status::from_header_map(response.headers());
    let failure = status.as_ref().and_then(Failure::from_status);
    match (failure, status) {
        (Some(failure), _) if failure.applied == Applied::No => Outcome::Failed(failure.message),
        (Some(failure), _) => Outcome::Unknown(failure.message),
        (None, Some(status)) => Outcome::Unknown(status.message().to_string()),
        (None, None) => Outcome::Unknown(response.status().to_string()),
    }
}

fn refusal(is_grpc: bool, failure: Failure) -> Response<Body> {
    match is_grpc {
        true => Status::from(failure).into_http(),
        false => HttpError::new(status_of(&failure), failure).into_response(),
    }
}

pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Whether the path names a method, `/package.Service/Method`. No path of docs/reference/clients/http.md looks like that.
fn is_grpc_path(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_some_and(|(service, _)| service.contains('.'))
}

/// The refusal of a non-gRPC request to a gRPC method. The services would parse any body as a message, so a web page
/// could call them, since browsers may send plain text to any host. Also, HTTP/1 cannot detect a stream whose peer is
/// gone.
fn not_grpc_response() -> Response<Body> {
    let why = "this is a method of a gRPC service: it needs HTTP/2 with the content type application/grpc";
    let failure = Failure::no(Reason::Unimplemented, why);
    HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, failure).into_response()
}

/// Returns an error with the fields that clients of etcd's gateway read.
fn etcd_json_error(failure: &Failure) -> Response<Body> {
    let mut error = failure_json(failure);
    error["code"] = (failure.reason.code() as i32).into();
    error["error"] = failure.message.as_str().into();
    (status_of(failure), Json(error)).into_response()
}

/// Converts a refusal, which needs no further checks.
fn unguarded(refusal: Response<Body>) -> Response<ResponseBody> {
    with_status_headers(refusal).map(ResponseBody::from)
}

/// Classifies the peer of the connection, regardless of the caller on whose behalf it calls.
fn peer_kind(caller: &Caller, principal: &Principal, headers: &HeaderMap) -> PeerKind {
    let is_member = |role: &Role| matches!(role, Role::Manager | Role::Node | Role::Agent);
    match caller.certificate() {
        Some(certificate) if certificate.roles.iter().any(is_member) => PeerKind::Member,
        Some(certificate) => PeerKind::Client(Some(certificate.name.clone())),
        // All etcd users have the same name, so their shares go by address.
        None if principal.is_etcd_user() => PeerKind::Client(None),
        // The client authenticated by token.
        None if caller.is_encrypted() => PeerKind::Client(Some(principal.name().to_string())),
        None if claims_member(headers) => PeerKind::Member,
        None => PeerKind::Client(None),
    }
}

fn claims_member(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(MEMBER.as_bytes()))
}

/// A request body whose bytes count towards the client's share.
struct RequestBody<B> {
    body: B,
    caller: Principal,
    /// Tracks gRPC message boundaries. Without it, the entire body is one message.
    messages: Option<Messages>,
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> HttpBody for RequestBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        if let Some(call) = this.caller.call()
            && let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let messages = this.messages.as_mut();
            let complete = messages.map_or(0, |messages| messages.consume(data));
            if let Err(failure) = call.receive(data.len() as u64, complete) {
                return Poll::Ready(Some(Err(failure.into())));
            }
        }
        Poll::Ready(frame.map(|frame| frame.map_err(|error| Status::from_error(error.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body. The call counts towards the client's share until the body is sent.
#[derive(Default)]
pub(super) struct ResponseBody {
    body: PacedBody,
    /// Rechecks the caller's rights. `None` if no further checks are needed.
    guard: Option<StreamGuard>,
    is_grpc: bool,
    _owed: Option<Arc<()>>,
}

impl From<Body> for ResponseBody {
    fn from(body: Body) -> ResponseBody {
        ResponseBody {
            body: PacedBody::new(body, None),
            ..ResponseBody::default()
        }
    }
}

impl ResponseBody {
    /// `evict` closes the connection, and `owed` keeps it open if the client has [closed its side](super::half_close).
    pub fn attach(&mut self, evict: Option<Arc<tokio::sync::Notify>>, owed: Option<Arc<()>>) {
        (self.body.evict, self._owed) = (evict, owed);
    }

    /// Ends the response with `failure`. Dropping the inner body notifies its producer.
    #[cold]
    fn end(&mut self, failure: Failure) -> Option<Result<Frame<Bytes>, axum::Error>> {
        self.body = PacedBody::default();
        self.guard = None;
        let mut trailers = HeaderMap::new();
        let added = Status::from(failure).add_header(&mut trailers);
        (self.is_grpc && added.is_ok()).then(|| Ok(Frame::trailers(trailers)))
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    #[inline]
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // A status must not interrupt a message.
        if self.body.is_within_piece() {
            return Pin::new(&mut self.body).poll_frame(context);
        }
        if let Some(failure) = self.guard.as_mut().and_then(StreamGuard::recheck) {
            return Poll::Ready(self.end(failure));
        }
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_pending()
            && let Some(guard) = &mut self.guard
        {
            let failure = ready!(guard.poll_revoked(context));
            return Poll::Ready(self.end(failure));
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The size of a gRPC message header: the compression flag and a four-byte length.
const HEADER_LEN: usize = 5;

/// Tracks the boundaries of gRPC messages in a byte stream.
#[derive(Debug, Default)]
struct Messages {
    head: [u8; HEADER_LEN],
    /// The number of header bytes received.
    header_len: usize,
    /// The number of payload bytes still to come.
    missing: usize,
}

impl Messages {
    /// Consumes a piece, and returns the total size of the messages that it completes.
    fn consume(&mut self, mut piece: &[u8]) -> u64 {
        let mut complete = 0;
        while !piece.is_empty() {
            if self.header_len < HEADER_LEN {
                let (prefix, rest) = piece.split_at(piece.len().min(HEADER_LEN - self.header_len));
                self.head[self.header_len..][..prefix.len()].copy_from_slice(prefix);
                self.header_len += prefix.len();
                self.missing = self.length();
                piece = rest;
            } else {
                let count = piece.len().min(self.missing);
                self.missing -= count;
                piece = &piece[count..];
            }
            if self.header_len == HEADER_LEN && self.missing == 0 {
                complete += (HEADER_LEN + self.length()) as u64;
                self.header_len = 0;
            }
        }
        complete
    }

    fn length(&self) -> usize {
        let [_, length @ ..] = self.head;
        u32::from_be_bytes(length) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn grpc_methods_reject_non_grpc_requests() {
        let routes = GuardLayer::new(tonic::service::Routes::default().into(), Guard::default());
        let status = async |version: Version, kind: &str, path: &str| {
            let request = Request::post(path)
                .version(version)
                .header(CONTENT_TYPE, kind);
            let request = request.body(Body::empty()).unwrap();
            let is_grpc = is_grpc(request.headers());
            let response = routes.call(&Caller::default(), request, is_grpc);
            response.await.status()
        };
        let (one, two) = (Version::HTTP_11, Version::HTTP_2);
        let execute = "/understudy.v1.Objects/Execute";
        let unsupported = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        assert_eq!(status(one, "text/plain", execute).await, unsupported);
        assert_eq!(status(one, "application/grpc", execute).await, unsupported);
        assert_eq!(status(two, "text/plain", execute).await, unsupported);
        // These get as far as the routes, of which there are none.
        for (version, kind, path) in [
            (two, "application/grpc", execute),
            (two, "application/grpc+proto", execute),
            (one, "application/json", "/v1/shop/objects/a.b/c"),
            (one, "text/plain", "/openapi.json"),
        ] {
            assert_ne!(status(version, kind, path).await, unsupported, "{path}");
        }
    }

    #[test]
    fn message_boundaries_are_found_for_any_chunk_size() {
        let message = |length: usize| {
            let head = [&[0][..], &(length as u32).to_be_bytes()].concat();
            [head, vec![255; length]].concat()
        };
        let all = [message(0), message(300), message(1)].concat();
        for size in 1..all.len() {
            let mut messages = Messages::default();
            let completed: Vec<u64> = all.chunks(size).map(|c| messages.consume(c)).collect();
            assert_eq!(completed.iter().sum::<u64>(), all.len() as u64, "{size}");
            assert_eq!(messages.header_len, 0);
            if size == 1 {
                let ends: Vec<u64> = completed
                    .into_iter()
                    .filter(|complete| *complete > 0)
                    .collect();
                assert_eq!(ends, [5, 305, 6]);
            }
        }
    }
}
