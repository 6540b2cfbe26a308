//! The outermost layer of a port: applies the [identity check](crate::identity) to every request.
//!
//! It comes before authentication. Otherwise a server of another cluster would reject the caller's token, and the caller would give up
//! instead of trying another server.

use super::counted::{Answer, Counted, is_grpc, refusal, refused};
use crate::identity::{OwnId, Refusal};
use axum::http::{Request, Response, StatusCode};
use std::convert::Infallible;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

#[derive(Clone, Debug)]
pub(super) struct Identified {
    inner: Counted,
    own: OwnId,
}

impl Identified {
    pub fn new(inner: Counted, own: OwnId) -> Identified {
        Identified { inner, own }
    }
}

impl Service<Request<Body>> for Identified {
    type Response = Response<Answer>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Answer>, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let checked = self.own.check(request.uri().path(), request.headers());
        let mismatch = checked.as_ref().err().and_then(|refusal| refusal.mismatch);
        let response = match checked {
            Ok(()) => self.inner.call(request),
            Err(why) => refused(response_to(&request, why)),
        };
        let own = self.own.clone();
        Box::pin(async move {
            let mut response = response.await?;
            own.write(response.headers_mut(), mismatch);
            Ok(response)
        })
    }
}

fn response_to(request: &Request<Body>, why: Refusal) -> Response<Body> {
    let is_grpc = is_grpc(request.headers());
    let mut response = refusal(is_grpc, why.failure);
    if !is_grpc {
        *response.status_mut() = match why.mismatch {
            Some(_) => StatusCode::MISDIRECTED_REQUEST,
            None => StatusCode::BAD_REQUEST,
        };
    }
    response
}
