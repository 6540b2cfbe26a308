//! HTTP responses: a status, and the JSON document that the commands print with `-o json`. An error has the same reason
//! code as gRPC's ErrorInfo.

use super::conditional::{Conditions, entity_tag};
use axum::Json;
use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, ETAG};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Serialize;
use serde_json::{Value, json};
use tonic::Status;
use understudy_client::{DetailedWritten, Explained, Found, Object, Outcome, RequestId};
use understudy_proto::failure::{Code, Failure, Reason};
use understudy_proto::v1;
use understudy_runtime::client_limits::BOUND;
use understudy_runtime::listening::HttpError;
use understudy_wire::json::{self, Expiry};

/// The response header with an object's remaining time. A response without a body can have it too.
const TTL_HEADER: &str = "understudy-ttl-ms";
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The error response of a call.
#[derive(Debug)]
pub struct ApiError(pub HttpError);

/// Maps a failure to an HTTP status. docs/reference/clients/http.md has the same table.
fn status_of(failure: &Failure) -> StatusCode {
    match failure.reason.code() {
        _ if failure.reason == Reason::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        _ if failure.metadata.contains_key(BOUND) => StatusCode::TOO_MANY_REQUESTS,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
        Code::OutOfRange => StatusCode::GONE,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::ResourceExhausted | Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl ApiError {
    /// Creates an error with an explicit HTTP status.
    pub fn with_status(status: StatusCode, failure: Failure) -> ApiError {
        ApiError(HttpError::new(status, failure))
    }

    pub fn method_not_allowed() -> ApiError {
        let why = "this path does not allow this method; /openapi.json lists its methods";
        let failure = Failure::no(Reason::Unimplemented, why);
        ApiError::with_status(StatusCode::METHOD_NOT_ALLOWED, failure)
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> ApiError {
        ApiError::with_status(status_of(&failure), failure)
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> ApiError {
        let failure = Failure::from_status(&status);
        let failure = failure.unwrap_or_else(|| {
            // The status is not one of our failures, so the outcome is unknown.
            Failure::unknown(Reason::Internal, status.message())
        });
        ApiError::from(failure)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

/// Builds the response to a read. An absent object is 404 regardless of the conditions, as RFC 9110 requires.
pub fn read_response(key: &[u8], answer: v1::ReadResponse, conditions: &Conditions) -> Response {
    let first = answer
        .objects
        .first()
        .and_then(|found| found.object.as_ref());
    let expiry = first.map(Expiry::of).unwrap_or_default();
    let answer = &Found::from_wire(answer);
    let Some(object) = answer.objects.first().and_then(Option::as_ref) else {
        return json_response(
            StatusCode::NOT_FOUND,
            json::found_document(key, None, expiry, answer),
        );
    };
    let mut response = match conditions.read_status(Some(object.pair)) {
        status @ StatusCode::NOT_MODIFIED => status.into_response(),
        status @ StatusCode::PRECONDITION_FAILED => {
            let document = json!({
                "outcome": "condition_failed",
                "key": json::to_json(key),
                "pair": json::position_json(object.pair),
            });
            json_response(status, document)
        }
        status => json_response(
            status,
            json::found_document(key, Some(object), expiry, answer),
        ),
    };
    let etag = HeaderValue::try_from(entity_tag(object.pair));
    response
        .headers_mut()
        .insert(ETAG, etag.expect("a tag has only digits, a dot and quotes"));
    if let Some(ttl_ms) = expiry.ttl_ms {
        response.headers_mut().insert(TTL_HEADER, ttl_ms.into());
    }
    response
}

/// Like axum's `Json`, with buffers that a usual response does not outgrow.
fn json_response(status: StatusCode, document: impl Serialize) -> Response {
    let mut body = Vec::with_capacity(384);
    serde_json::to_writer(&mut body, &document).expect("all keys of the document are strings");
    encoded_response(status, body)
}

fn encoded_response(status: StatusCode, body: Vec<u8>) -> Response {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    *response.headers_mut() = HeaderMap::with_capacity(6);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// The result of a write.
#[derive(Debug)]
pub struct Executed {
    pub detailed: DetailedWritten,
    /// The expiry of each object that the write read, with the index of its result.
    expiries: Vec<(usize, Expiry)>,
    /// The size of these objects.
    object_bytes: usize,
}

impl Executed {
    pub fn from_wire(response: v1::ExecuteResponse, id: RequestId) -> Result<Executed, Failure> {
        let results = response.outcome.iter().flat_map(|outcome| &outcome.results);
        let mut object_bytes = 0;
        let expiries = results
            .enumerate()
            .filter_map(|(index, result)| match &result.kind {
                Some(v1::op_result::Kind::Object(found)) => {
                    object_bytes += prost::Message::encoded_len(found);
                    Some((index, Expiry::of(found.object.as_ref()?)))
                }
                _ => None,
            });
        let expiries = expiries.collect();
        let detailed = DetailedWritten::from_wire(response, id)?;
        Ok(Executed {
            detailed,
            expiries,
            object_bytes,
        })
    }

    pub fn object_bytes(&self) -> usize {
        self.object_bytes
    }
}

/// Builds the response to a write. A failed condition is an outcome too, and a retry returns the same outcome.
pub fn write_response(executed: &Executed) -> Response {
    let written = &executed.detailed.written;
    let status = match written.outcome {
        _ if written.conflict => StatusCode::CONFLICT,
        _ if written.declined.is_some() => StatusCode::PRECONDITION_FAILED,
        Outcome::Applied(_) => StatusCode::OK,
        Outcome::ConditionFailed { .. } => StatusCode::PRECONDITION_FAILED,
        Outcome::Failed { .. } => StatusCode::UNPROCESSABLE_ENTITY,
    };
    encoded_response(
        status,
        json::encode_written(&executed.detailed, &executed.expiries),
    )
}

/// Converts an object, with its expiry.
pub fn object_json(object: v1::Object) -> Value {
    let expiry = Expiry::of(&object);
    let mut document = json::object_json(&Object::from(object));
    expiry.add_to(&mut document);
    document
}

/// Encodes the token for the next call. An empty token becomes null.
pub fn page_token_json(token: &[u8]) -> Value {
    json!((!token.is_empty()).then(|| URL_SAFE_NO_PAD.encode(token)))
}

/// Builds the response to a scan. `page_token` is the start of the next page, or null on the last page.
pub fn scan_response(page: v1::ScanResponse, keys_only: bool) -> (StatusCode, Json<Value>) {
    let to_json = |object: v1::Object| match keys_only {
        true => json!({ "key": json::to_json(&object.key) }),
        false => object_json(object),
    };
    let objects: Vec<Value> = page.objects.into_iter().map(to_json).collect();
    let next = page_token_json(&page.page_token);
    let document = json!({ "objects": objects, "page_token": next });
    (StatusCode::OK, Json(document))
}

pub fn outcome_response(
    id: RequestId,
    explained: &Explained,
    look_only: bool,
) -> (StatusCode, Json<Value>) {
    let never_runs = explained.traces.is_complete() && !look_only;
    let status = match (explained.traces.found.is_empty(), never_runs) {
        (false, _) => StatusCode::OK,
        (true, true) => StatusCode::NOT_FOUND,
        // The request may still run, or return as an orphan after a failover.
        (true, false) => StatusCode::ACCEPTED,
    };
    (status, Json(json::explained_json(id, explained)))
}
