//! The errors of the HTTP API, and the one step that decides their field `applied`.
//!
//! Each layer describes only the attempt that it has refused. If the caller has chosen the request's id or idempotency key, it
//! may have sent the request before. The outermost layer of the port therefore corrects every error of such a request.

use axum::Json;
use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderName, Request, Response, StatusCode};
use axum::response::IntoResponse;
use serde_json::Value;
use understudy_proto::failure::Failure;
use understudy_wire::json::failure_json;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// An error in the format of docs/reference/clients/http.md. Its response keeps a copy for the outermost layer.
#[derive(Clone, Debug)]
pub struct HttpError {
    pub status: StatusCode,
    pub failure: Failure,
    /// The request id under which a write may be retried.
    pub request_id: Option<String>,
}

impl HttpError {
    pub fn new(status: StatusCode, failure: Failure) -> HttpError {
        HttpError {
            status,
            failure,
            request_id: None,
        }
    }

    pub fn document(&self) -> Value {
        let mut document = failure_json(&self.failure);
        if let Some(id) = &self.request_id {
            document["request_id"] = id.as_str().into();
        }
        document
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response<Body> {
        let mut response = (self.status, Json(self.document())).into_response();
        response.extensions_mut().insert(self);
        response
    }
}

/// Whether an earlier attempt of the request may have written. An encoded parameter name may stand for `request_id`.
pub(super) fn may_be_retry<B>(request: &Request<B>) -> bool {
    let is_id = |parameter: &str| {
        let name = parameter.split('=').next().unwrap_or_default();
        name == "request_id" || name.contains('%')
    };
    let query = request.uri().query();
    !request.method().is_safe()
        && (request.headers().contains_key(IDEMPOTENCY_KEY)
            || query.is_some_and(|query| query.split('&').any(is_id)))
}

/// Makes an error describe all attempts of its request.
pub(super) fn cover_earlier_attempts<B: From<Body>>(response: &mut Response<B>) {
    if let Some(mut error) = response.extensions_mut().remove::<HttpError>() {
        error.failure = error.failure.for_request(true);
        response.headers_mut().remove(CONTENT_LENGTH);
        *response.body_mut() = Body::from(error.document().to_string()).into();
    }
}
