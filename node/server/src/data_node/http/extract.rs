//! Extractors that wrap axum's, and report an invalid request in this API's error format.

use super::response::ApiError;
use crate::data_node::long_calls::PrefetchedBody;
use crate::data_node::unary::next_frame;
use axum::Json;
use axum::body::{Bytes, HttpBody};
use axum::extract::rejection::JsonRejection;
use axum::extract::{self, FromRequest, FromRequestParts, Query, Request};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use futures::future::poll_immediate;
use serde::de::DeserializeOwned;
use std::error::Error;
use std::mem::take;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{HTTP_WAIT_MS_MAX, PUBLIC_MESSAGE_BYTES_MAX};
use understudy_runtime::progress::Progress;

/// The minimum progress of a body in every [`HTTP_WAIT_MS_MAX`]. A slow link achieves it, and a client that only holds
/// a request open does not.
const BODY_PROGRESS_BYTES_MIN: u64 = 64 * 1024;

/// The values in the path.
#[derive(Debug)]
pub struct Path<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Path<T>, ApiError> {
        match extract::Path::from_request_parts(parts, state).await {
            Ok(extract::Path(values)) => Ok(Path(values)),
            Err(why) => Err(Failure::field("path", why.body_text()).into()),
        }
    }
}

/// The query parameters. An unknown parameter is refused.
#[derive(Debug)]
pub struct Params<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Default> FromRequestParts<S> for Params<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Params<T>, ApiError> {
        Ok(Params(query(&parts.uri)?))
    }
}

/// Parses the query parameters, all of which are optional.
pub fn query<T: DeserializeOwned + Default>(uri: &Uri) -> Result<T, Failure> {
    if uri.query().is_none() {
        return Ok(T::default());
    }
    match Query::try_from_uri(uri) {
        Ok(Query(values)) => Ok(values),
        Err(why) => Err(Failure::field("query", why.body_text())),
    }
}

/// The maximum number of lists, objects and commas in a body. The smallest values take a hundred times as much memory
/// parsed as in text, so 5 MiB of them would take half a gigabyte. A thousand operations need fewer than 10,000.
const VALUES_MAX: usize = 64 * 1024;

/// A JSON body no larger than a gRPC message. The content type has to be JSON, which browsers do not let a page send to
/// other hosts.
#[derive(Debug)]
pub struct Body<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequest<S> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Body<T>, ApiError> {
        let length = request.headers().get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        if let Some(length) = length.filter(|length| *length > PUBLIC_MESSAGE_BYTES_MAX) {
            // Refuse before reading, so that a client that waits for `100 Continue` need not send the body.
            return Err(too_large(length).into());
        }
        let limit = Duration::from_millis(HTTP_WAIT_MS_MAX);
        let (parts, body) = request.into_parts();
        let progress = Progress::default();
        let body = axum::body::Body::new(progress.watch(body));
        let reading = Bytes::from_request(Request::from_parts(parts.clone(), body), state);
        let reading = progress.unless_stalled(limit, BODY_PROGRESS_BYTES_MIN, reading);
        let Ok(text) = reading.await else {
            return Err(timed_out());
        };
        let text = text.map_err(|why| from_rejection(&why.into()))?;
        if count_values(&text) > VALUES_MAX {
            let why = format!("the body has more than {VALUES_MAX} values");
            let failure = Failure::no(Reason::TooLarge, why).with("field", "body");
            return Err(failure.with("limit", VALUES_MAX.to_string()).into());
        }
        let request = Request::from_parts(parts, text.into());
        let Json(body) = Json::from_request(request, state)
            .await
            .map_err(|why| from_rejection(&why))?;
        Ok(Body(body))
    }
}

/// Reads a body like [`Body`]. A short, valid body that arrives in one piece needs none of that extractor's wrappers.
pub async fn json_body<T: DeserializeOwned + Send>(request: &mut Request) -> Result<T, ApiError> {
    let is_short = request
        .body()
        .size_hint()
        .upper()
        .is_some_and(|bytes| bytes <= VALUES_MAX as u64);
    if is_short
        && request
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|it| it == "application/json")
    {
        let body = request.body_mut();
        let first = match poll_immediate(next_frame(body)).await {
            Some(first) => first,
            None => {
                let arriving = timeout(Duration::from_millis(HTTP_WAIT_MS_MAX), next_frame(body));
                Box::pin(arriving).await.map_err(|_| timed_out())?
            }
        };
        if let Some(Ok(frame)) = &first
            && let Some(text) = frame.data_ref().filter(|_| body.is_end_stream())
            // One check of the encoding is cheaper than one for each string.
            && let Ok(text) = std::str::from_utf8(text)
            && let Ok(value) = serde_json::from_str(text)
        {
            return Ok(value);
        }
        let rest = take(body);
        *body = axum::body::Body::new(PrefetchedBody { first, rest });
    }
    let Body(value) = Box::pin(Body::from_request(take(request), &())).await?;
    Ok(value)
}

fn timed_out() -> ApiError {
    incomplete(
        StatusCode::REQUEST_TIMEOUT,
        "the body did not arrive in time",
    )
}

/// The error says nothing about the request's content, so an earlier attempt may have run.
fn incomplete(status: StatusCode, why: &str) -> ApiError {
    ApiError::with_status(status, Failure::field("body", why).for_this_attempt(false))
}

/// Estimates the number of values, by counting opening brackets, opening braces and commas outside of strings.
fn count_values(json: &[u8]) -> usize {
    let (mut count, mut in_string, mut escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_string,
            b'"' => in_string = !in_string,
            b'{' | b'[' | b',' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn from_rejection(why: &JsonRejection) -> ApiError {
    if why.status() == StatusCode::PAYLOAD_TOO_LARGE {
        return too_large(PUBLIC_MESSAGE_BYTES_MAX + 1).into();
    }
    own_error_in(why).unwrap_or_else(|| {
        let failure = Failure::field("body", why.body_text());
        ApiError::with_status(why.status(), failure)
    })
}

/// Finds an error that this process raised while the body was arriving, such as that the client sends too much.
fn own_error_in(error: &(dyn Error + 'static)) -> Option<ApiError> {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(status) = cause.downcast_ref::<Status>() {
            let cut_off = || incomplete(StatusCode::BAD_REQUEST, "the body is incomplete");
            return Some(Failure::from_status(status).map_or_else(cut_off, ApiError::from));
        }
        next = cause.source();
    }
    None
}

fn too_large(length: usize) -> Failure {
    Failure::too_large("body", length, PUBLIC_MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_counted_outside_of_strings() {
        let count = |json: &str| count_values(json.as_bytes());
        assert_eq!(count(r#"{"ops": [{"key": "a"}, {"key": "b"}]}"#), 5);
        assert_eq!(count(r#"{"value": "[{,\"[{,\\"}"#), 1);
        assert_eq!(count(r#"[[],[]]"#), 4);
    }
}
