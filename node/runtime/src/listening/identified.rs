//! The outermost layer of a port: applies the [identity check](crate::identity) to every request, and has the last word on
//! [`applied`](super::http_error).
//!
//! The check comes before authentication. Otherwise a server of another cluster would reject the caller's token, and
//! the caller would stop instead of trying another server.

use super::counted::{GuardLayer, Guarded, ResponseBody};
use super::http_error::{HttpError, cover_earlier_attempts, may_be_retry};
use super::unread_body::Discarded;
use crate::identity::{OwnId, Refusal, ignores_ids};
use crate::tls::Caller;
use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use axum::response::IntoResponse;
use futures::FutureExt;
use tonic::Status;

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
        request: Request<Discarded>,
        is_grpc: bool,
    ) -> impl Future<Output = Response<ResponseBody>> + Unpin + use<> {
        let (path, headers) = (request.uri().path(), request.headers());
        let own = (!ignores_ids(path, headers)).then(|| self.own.clone());
        let refusal = own.as_ref().and_then(|own| own.check(path, headers).err());
        let mismatch = refusal.as_ref().and_then(|refusal| refusal.mismatch);
        let may_be_retry = !is_grpc && may_be_retry(&request);
        let responding = match refusal {
            None => self.inner.call(connection, request, is_grpc),
            Some(why) => Guarded::refused(response_to(why, is_grpc)),
        };
        responding.map(move |mut response| {
            if let Some(own) = own {
                own.write(response.headers_mut(), mismatch);
            }
            if may_be_retry {
                cover_earlier_attempts(&mut response);
            }
            response
        })
    }
}

fn response_to(why: Refusal, is_grpc: bool) -> Response<Body> {
    let status = match why.mismatch {
        _ if is_grpc => return Status::from(why.failure).into_http(),
        Some(_) => StatusCode::MISDIRECTED_REQUEST,
        None => StatusCode::BAD_REQUEST,
    };
    HttpError::new(status, why.failure).into_response()
}
