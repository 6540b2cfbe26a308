//! The parts of a request as axum finds them. What is wrong with one is told as every error is.

use super::answer::Refused;
use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::JsonRejection;
use axum::extract::{self, FromRequest, FromRequestParts, Query, Request};
use axum::http::StatusCode;
use axum::http::header::CONTENT_LENGTH;
use axum::http::request::Parts;
use serde::de::DeserializeOwned;
use std::error::Error;
use std::time::Duration;
use tonic::Status;
use understudy_ports::progress::Progress;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{HTTP_WAIT_MS_MAX, PUBLIC_MESSAGE_BYTES_MAX};

/// A body has to bring this much in every [`HTTP_WAIT_MS_MAX`]. A slow link does, and a client that only holds a request open does not.
const BODY_PROGRESS_BYTES_MIN: u64 = 64 * 1024;

/// The values in the path.
#[derive(Debug)]
pub struct Path<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = Refused;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Path<T>, Refused> {
        match extract::Path::from_request_parts(parts, state).await {
            Ok(extract::Path(values)) => Ok(Path(values)),
            Err(why) => Err(Failure::field("path", why.body_text()).into()),
        }
    }
}

/// The parameters after the question mark. One that does not exist is refused.
#[derive(Debug)]
pub struct Params<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = Refused;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Params<T>, Refused> {
        match Query::try_from_uri(&parts.uri) {
            Ok(Query(values)) => Ok(Params(values)),
            Err(why) => Err(Failure::field("query", why.body_text()).into()),
        }
    }
}

/// Lists, objects and commas of a body. The smallest values take a hundred times as much memory as text, so 5 MiB of them would take
/// half a gigabyte. A thousand operations have less than 10,000.
const MARKS_MAX: usize = 64 * 1024;

/// A JSON body no larger than a message. It has to say that it is JSON: pages in browsers may then not send it to other hosts.
#[derive(Debug)]
pub struct Body<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequest<S> for Body<T> {
    type Rejection = Refused;

    async fn from_request(request: Request, state: &S) -> Result<Body<T>, Refused> {
        let length = request.headers().get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        if let Some(length) = length.filter(|length| *length > PUBLIC_MESSAGE_BYTES_MAX) {
            // Who asks before he sends it need not send it.
            return Err(too_large(length).into());
        }
        let limit = Duration::from_millis(HTTP_WAIT_MS_MAX);
        let (parts, body) = request.into_parts();
        let progress = Progress::default();
        let body = axum::body::Body::new(progress.watch(body));
        let reading = Bytes::from_request(Request::from_parts(parts.clone(), body), state);
        let reading = progress.unless_stalled(limit, BODY_PROGRESS_BYTES_MIN, reading);
        let Ok(text) = reading.await else {
            return Err(Refused::with_status(
                StatusCode::REQUEST_TIMEOUT,
                Failure::field("body", "the body did not come in time"),
            ));
        };
        let text = text.map_err(|why| refused(&why.into()))?;
        if marks(&text) > MARKS_MAX {
            let why = format!("the body has more than {MARKS_MAX} values");
            let failure = Failure::no(Reason::TooLarge, why).with("field", "body");
            return Err(failure.with("limit", MARKS_MAX.to_string()).into());
        }
        let request = Request::from_parts(parts, text.into());
        let Json(body) = Json::from_request(request, state)
            .await
            .map_err(|why| refused(&why))?;
        Ok(Body(body))
    }
}

/// What stands before or between values, outside of texts.
fn marks(json: &[u8]) -> usize {
    let (mut marks, mut in_text, mut escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_text,
            b'"' => in_text = !in_text,
            b'{' | b'[' | b',' if !in_text => marks += 1,
            _ => {}
        }
    }
    marks
}

fn refused(why: &JsonRejection) -> Refused {
    if why.status() == StatusCode::PAYLOAD_TOO_LARGE {
        return too_large(PUBLIC_MESSAGE_BYTES_MAX + 1).into();
    }
    told_within(why).unwrap_or_else(|| {
        let failure = Failure::field("body", why.body_text());
        Refused::with_status(why.status(), failure)
    })
}

/// What this process itself said of the body while it came, such as that its client sends too much.
fn told_within(error: &(dyn Error + 'static)) -> Option<Refused> {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(status) = cause.downcast_ref::<Status>() {
            return Some(status.clone().into());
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
    fn values_are_counted_outside_of_texts() {
        let count = |json: &str| marks(json.as_bytes());
        assert_eq!(count(r#"{"ops": [{"key": "a"}, {"key": "b"}]}"#), 5);
        assert_eq!(count(r#"{"value": "[{,\"[{,\\"}"#), 1);
        assert_eq!(count(r#"[[],[]]"#), 4);
    }
}
