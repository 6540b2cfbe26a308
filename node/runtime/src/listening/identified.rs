//! The outermost layer of a port: applies the [identity check](crate::identity) to every request.
//!
//! The check comes before authentication. Otherwise a server of another cluster would reject the caller's token, and
//! the caller would stop instead of trying another server.

use super::counted::{GuardLayer, ResponseBody, is_grpc, refusal, respond_with};
use crate::identity::{OwnId, Refusal};
use axum::http::{Request, Response, StatusCode};
use std::convert::Infallible;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

#[derive(Clone, Debug)]
pub(super) struct IdentityLayer {
    inner: GuardLayer,
    own: OwnId,
}

impl IdentityLayer {
    pub fn new(inner: GuardLayer, own: OwnId) -> IdentityLayer {
        IdentityLayer { inner, own }
    }
}

impl Service<Request<Body>> for IdentityLayer {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = BoxFuture<Response<ResponseBody>, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let checked = self.own.check(request.uri().path(), request.headers());
        let mismatch = checked.as_ref().err().and_then(|refusal| refusal.mismatch);
        let response = match checked {
            Ok(()) => self.inner.call(request),
            Err(why) => respond_with(response_to(&request, why)),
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
