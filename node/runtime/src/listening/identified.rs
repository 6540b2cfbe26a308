//! The outermost layer of a port: applies the [identity check](crate::identity) to every request.
//!
//! The check comes before authentication. Otherwise a server of another cluster would reject the caller's token, and
//! the caller would stop instead of trying another server.

use super::counted::{GuardLayer, Guarded, ResponseBody, is_grpc, refusal};
use crate::identity::{OwnId, Refusal, ignores_ids};
use crate::tls::Caller;
use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use futures::FutureExt;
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

    pub fn call(
        &self,
        connection: &Caller,
        request: Request<Incoming>,
    ) -> impl Future<Output = Response<ResponseBody>> + Unpin + use<> {
        let (path, headers) = (request.uri().path(), request.headers());
        let own = (!ignores_ids(path, headers)).then(|| self.own.clone());
        let refusal = own.as_ref().and_then(|own| own.check(path, headers).err());
        let mismatch = refusal.as_ref().and_then(|refusal| refusal.mismatch);
        let responding = match refusal {
            None => self.inner.call(connection, request),
            Some(why) => Guarded::refused(response_to(&request, why)),
        };
        responding.map(move |mut response| {
            if let Some(own) = own {
                own.write(response.headers_mut(), mismatch);
            }
            response
        })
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
