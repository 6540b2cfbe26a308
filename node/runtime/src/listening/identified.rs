//! The outermost layer of a port: applies the [identity check](crate::identity) to every request.
//!
//! The check comes before authentication. Otherwise a server of another cluster would reject the caller's token, and
//! the caller would stop instead of trying another server.

use super::counted::{GuardLayer, ResponseBody, is_grpc, refusal, unguarded};
use crate::identity::{OwnId, Refusal, ignores_ids};
use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use hyper::body::Incoming;

#[derive(Clone, Debug)]
pub(super) struct IdentityLayer {
    inner: GuardLayer,
    own: OwnId,
}

impl IdentityLayer {
    pub fn new(inner: GuardLayer, own: OwnId) -> IdentityLayer {
        IdentityLayer { inner, own }
    }

    pub async fn call(&mut self, request: Request<Incoming>) -> Response<ResponseBody> {
        if ignores_ids(request.uri().path(), request.headers()) {
            return self.inner.call(request).await;
        }
        let checked = self.own.check(request.uri().path(), request.headers());
        let mismatch = checked.as_ref().err().and_then(|refusal| refusal.mismatch);
        let mut response = match checked {
            Ok(()) => self.inner.call(request).await,
            Err(why) => unguarded(response_to(&request, why)),
        };
        self.own.write(response.headers_mut(), mismatch);
        response
    }
}

fn response_to(request: &Request<Incoming>, why: Refusal) -> Response<Body> {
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
