//! The routes of a port behind its guard, with every call counted among its client's until its answer is sent.

use super::pieces::Pieces;
use crate::access::audit::Outcome;
use crate::access::{Guard, Open, Who, status_of, with_challenge};
use crate::json::failure_json;
use crate::share::{Call, MEMBER, Visitor};
use crate::tls::{Caller, Role};
use axum::Json;
use axum::http::header::{CONTENT_TYPE, USER_AGENT};
use axum::http::{HeaderMap, Request, Response, StatusCode, Version};
use axum::response::IntoResponse;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::service::Routes;
use understudy_proto::failure::{Applied, Failure, Reason};

/// Services find among the extensions of a request [`Who`] makes it, and the [`Call`], if it counts.
#[derive(Clone, Debug)]
pub(super) struct Counted {
    routes: Routes,
    guard: Guard,
}

impl Counted {
    pub fn new(routes: Routes, guard: Guard) -> Counted {
        Counted { routes, guard }
    }
}

impl Service<Request<Body>> for Counted {
    type Response = Response<Answer>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Answer>, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_grpc = is_grpc(request.headers());
        if !(is_grpc && request.version() == Version::HTTP_2)
            && is_of_a_service(request.uri().path())
        {
            return refused(no_grpc());
        }
        if self.guard.is_early(request.uri().path()) {
            let mut later = self.clone();
            return Box::pin(async move {
                later.guard.until_known().await;
                later.answer(request, is_grpc).await
            });
        }
        self.answer(request, is_grpc)
    }
}

impl Counted {
    fn answer(
        &mut self,
        request: Request<Body>,
        is_grpc: bool,
    ) -> BoxFuture<Response<Answer>, Infallible> {
        let refuse = |failure: Failure| match !is_grpc && has_request_id(request.uri().query()) {
            true => refused(refusal(is_grpc, failure.for_callers_id())),
            false => refused(refusal(is_grpc, failure)),
        };
        let caller = request.extensions().get::<Caller>();
        let path = request.uri().path();
        let who = match self.guard.enter(caller, request.headers(), path) {
            Ok(who) => who,
            Err(failure) => return refuse(failure),
        };
        let call = match begin(&request, &who) {
            Ok(call) => call,
            Err(failure) => {
                who.ended(|| Outcome::Failed(failure.message.clone()));
                return refuse(failure);
            }
        };
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(who.clone());
        let answer = match call.clone() {
            None => self.routes.call(Request::from_parts(parts, body)),
            Some(call) => {
                parts.extensions.insert(call.clone());
                let messages = is_grpc.then(Messages::default);
                let body = Received {
                    body,
                    call,
                    messages,
                };
                self.routes.call(Request::from_parts(parts, body))
            }
        };
        Box::pin(async move {
            let mut answer = answer.await?;
            if !who.was_asked() && gives_something(&answer) {
                let why = "its service did not ask what the caller may do";
                answer = refusal(is_grpc, Failure::unknown(Reason::Internal, why));
            }
            who.ended(|| outcome(&answer));
            Ok(with_challenge(answer).map(|body| Answer {
                body: Pieces::new(body),
                open: (!who.is_member()).then(|| Open::new(who)),
                is_grpc,
                _call: call,
            }))
        })
    }
}

/// A refusal of gRPC has its status in the headers.
fn gives_something(answer: &Response<Body>) -> bool {
    let refused = answer.headers().get("grpc-status");
    answer.status().is_success() && refused.is_none_or(|status| status == "0")
}

/// What came of an admin's command.
fn outcome(answer: &Response<Body>) -> Outcome {
    if gives_something(answer) {
        return Outcome::Done;
    }
    let status = Status::from_header_map(answer.headers());
    let failure = status.as_ref().and_then(Failure::from_status);
    match (failure, status) {
        (Some(failure), _) if failure.applied == Applied::No => Outcome::Failed(failure.message),
        (Some(failure), _) => Outcome::Unknown(failure.message),
        (None, Some(status)) => Outcome::Unknown(status.message().to_string()),
        (None, None) => Outcome::Unknown(answer.status().to_string()),
    }
}

pub(super) fn refusal(is_grpc: bool, failure: Failure) -> Response<Body> {
    match is_grpc {
        true => Status::from(failure).into_http(),
        false => told(status_of(&failure), &failure),
    }
}

/// Whether the caller of an HTTP write chose its request id, so that an earlier attempt may have run.
fn has_request_id(query: Option<&str>) -> bool {
    query.is_some_and(|query| query.split('&').any(|it| it.starts_with("request_id=")))
}

pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Whether the path names a method, `/package.Service/Method`. No path of docs/http.md looks like that.
fn is_of_a_service(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_some_and(|(service, _)| service.contains('.'))
}

/// The services would take any body for their messages. So a page in a browser could send them one, for it may send plain text to all
/// hosts; and over HTTP/1 nobody notices a stream whose other end is gone.
fn no_grpc() -> Response<Body> {
    let why = "this is a method of a gRPC service: it takes HTTP/2 with the content type application/grpc";
    let failure = Failure::no(Reason::Unimplemented, why);
    told(StatusCode::UNSUPPORTED_MEDIA_TYPE, &failure)
}

/// To whoever speaks HTTP without gRPC, in the form of docs/http.md.
fn told(status: StatusCode, failure: &Failure) -> Response<Body> {
    let refusal = (status, Json(failure_json(failure)));
    refusal.into_response().map(Body::new)
}

pub(super) fn refused(refusal: Response<Body>) -> BoxFuture<Response<Answer>, Infallible> {
    let refusal = with_challenge(refusal).map(|body| Answer {
        body: Pieces::new(body),
        open: None,
        is_grpc: false,
        _call: None,
    });
    Box::pin(std::future::ready(Ok(refusal)))
}

/// `None`: it does not count.
fn begin(request: &Request<Body>, who: &Who) -> Result<Option<Arc<Call>>, Failure> {
    let caller = request.extensions().get::<Caller>();
    match caller.and_then(|caller| Some((caller, caller.place()?))) {
        Some((caller, place)) => place.call(|| visitor(caller, who, request.headers())),
        None => Ok(None),
    }
}

/// The connection's, whomever it speaks for.
fn visitor(caller: &Caller, who: &Who, headers: &HeaderMap) -> Visitor {
    let of_cluster = |role: &Role| matches!(role, Role::Manager | Role::Node | Role::Agent);
    match caller.certificate() {
        Some(shown) if shown.roles.iter().any(of_cluster) => Visitor::Member,
        Some(shown) => Visitor::Client(Some(shown.name.clone())),
        // By token.
        None if caller.is_encrypted() => Visitor::Client(Some(who.name().to_string())),
        None => {
            let agent = headers.get(USER_AGENT);
            let says_so =
                agent.is_some_and(|agent| agent.as_bytes().starts_with(MEMBER.as_bytes()));
            match says_so {
                true => Visitor::Member,
                false => Visitor::Client(None),
            }
        }
    }
}

/// What a client sends.
struct Received {
    body: Body,
    call: Arc<Call>,
    /// Of gRPC; else all that comes is one.
    messages: Option<Messages>,
}

impl HttpBody for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let messages = self.messages.as_mut();
            let whole = messages.map_or(0, |messages| messages.whole_with(data));
            if let Err(failure) = self.call.receive(data.len() as u64, whole) {
                return Poll::Ready(Some(Err(failure.into())));
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// What it gets; the call counts until that is sent.
pub(super) struct Answer {
    body: Pieces,
    /// While the caller may have it. `None`: nobody asks any more.
    open: Option<Open>,
    is_grpc: bool,
    _call: Option<Arc<Call>>,
}

impl Answer {
    /// The last word; whoever gives the answer hears that nobody wants more of it.
    fn end(&mut self, failure: Failure) -> Option<Result<Frame<Bytes>, Status>> {
        self.body = Pieces::new(Body::empty());
        self.open = None;
        let mut trailers = HeaderMap::new();
        let told = Status::from(failure).add_header(&mut trailers);
        (self.is_grpc && told.is_ok()).then(|| Ok(Frame::trailers(trailers)))
    }
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(failure) = self.open.as_mut().and_then(Open::ended) {
            return Poll::Ready(self.end(failure));
        }
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_pending()
            && let Some(open) = &mut self.open
        {
            let failure = ready!(open.poll_ended(context));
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

/// Before each message of gRPC: whether it is compressed, and its length in four bytes.
const HEAD: usize = 5;

/// Follows the messages in what comes.
#[derive(Debug, Default)]
struct Messages {
    head: [u8; HEAD],
    /// How much of the head is there.
    known: usize,
    /// What is missing behind it.
    missing: usize,
}

impl Messages {
    /// Bytes of the messages that are whole with this piece.
    fn whole_with(&mut self, mut piece: &[u8]) -> u64 {
        let mut whole = 0;
        while !piece.is_empty() {
            if self.known < HEAD {
                let (begin, rest) = piece.split_at(piece.len().min(HEAD - self.known));
                self.head[self.known..][..begin.len()].copy_from_slice(begin);
                self.known += begin.len();
                self.missing = self.length();
                piece = rest;
            } else {
                let there = piece.len().min(self.missing);
                self.missing -= there;
                piece = &piece[there..];
            }
            if self.known == HEAD && self.missing == 0 {
                whole += (HEAD + self.length()) as u64;
                self.known = 0;
            }
        }
        whole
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
    async fn a_service_hears_nobody_but_grpc_clients() {
        let mut routes = Counted::new(Routes::default().prepare(), Guard::default());
        let mut status = async |version: Version, kind: &str, path: &str| {
            let request = Request::post(path)
                .version(version)
                .header(CONTENT_TYPE, kind);
            let request = request.body(Body::empty()).unwrap();
            let Ok(answer) = routes.call(request).await;
            answer.status()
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
    fn messages_are_followed_however_they_are_cut() {
        let message = |length: usize| {
            let head = [&[0][..], &(length as u32).to_be_bytes()].concat();
            [head, vec![255; length]].concat()
        };
        let all = [message(0), message(300), message(1)].concat();
        for size in 1..all.len() {
            let mut messages = Messages::default();
            let wholes: Vec<u64> = all.chunks(size).map(|c| messages.whole_with(c)).collect();
            assert_eq!(wholes.iter().sum::<u64>(), all.len() as u64, "{size}");
            assert_eq!(messages.known, 0);
            if size == 1 {
                let ends: Vec<u64> = wholes.into_iter().filter(|whole| *whole > 0).collect();
                assert_eq!(ends, [5, 305, 6]);
            }
        }
    }
}
