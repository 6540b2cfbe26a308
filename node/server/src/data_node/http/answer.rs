//! What a call came to: an HTTP status, and a document as the commands print it with `-o json`. An error has the reason that gRPC's
//! ErrorInfo has.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use tonic::Status;
use understudy_client::{Explained, Found, Object, Outcome, RequestId, Written};
use understudy_ports::json;
use understudy_ports::share::BOUND;
use understudy_proto::failure::{Code, Failure, Reason};
use understudy_proto::v1;
use understudy_protocol::shard::forwarding::needs_another_id;

/// A call that failed.
#[derive(Debug)]
pub struct Refused {
    status: StatusCode,
    failure: Failure,
    /// Under which a write may be sent again.
    request_id: Option<String>,
}

/// docs/http.md has the same table.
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

impl Refused {
    /// What HTTP has a status of its own for.
    pub fn with_status(status: StatusCode, failure: Failure) -> Refused {
        Refused {
            status,
            failure,
            request_id: None,
        }
    }

    pub fn method() -> Refused {
        let why = "this path has other methods; /openapi.json lists them";
        let failure = Failure::no(Reason::Unimplemented, why);
        Refused::with_status(StatusCode::METHOD_NOT_ALLOWED, failure)
    }

    pub fn of_request(self, id: RequestId) -> Refused {
        Refused {
            request_id: Some(id.to_string()),
            ..self
        }
    }

    /// Adjusts `applied` to what the gateway knows about earlier attempts. `is_callers_id`: the caller chose the request id.
    pub fn for_request(self, is_callers_id: bool) -> Refused {
        let failure = match is_callers_id {
            true => self.failure.for_callers_id(),
            false => self.failure.for_request(false),
        };
        Refused { failure, ..self }
    }

    /// Another client id may do better.
    pub fn is_about_client(&self) -> bool {
        needs_another_id(&self.failure)
    }

    /// The cluster's time, where it was told.
    pub fn table_time_ms(&self) -> Option<u64> {
        self.failure.metadata.get("table_time_ms")?.parse().ok()
    }

    pub fn document(&self) -> Value {
        let mut document = json::failure_json(&self.failure);
        if let Some(id) = &self.request_id {
            document["request_id"] = json!(id);
        }
        document
    }
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Refused {
        Refused::with_status(status_of(&failure), failure)
    }
}

impl From<Status> for Refused {
    fn from(status: Status) -> Refused {
        let failure = Failure::from_status(&status);
        let failure = failure.unwrap_or_else(|| {
            // Not a word of ours: nothing is known.
            Failure::unknown(Reason::Internal, status.message())
        });
        Refused::from(failure)
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        (self.status, Json(self.document())).into_response()
    }
}

pub fn found(key: &[u8], answer: &Found) -> (StatusCode, Json<Value>) {
    let object = answer.objects.first().and_then(Option::as_ref);
    let status = match object {
        Some(_) => StatusCode::OK,
        None => StatusCode::NOT_FOUND,
    };
    (status, Json(json::found_json(key, object, answer)))
}

/// A condition that did not hold is an outcome, and repeated as such.
pub fn written(written: &Written) -> (StatusCode, Json<Value>) {
    let status = match written.outcome {
        _ if written.declined.is_some() => StatusCode::PRECONDITION_FAILED,
        Outcome::Applied(_) => StatusCode::OK,
        Outcome::ConditionFailed { .. } => StatusCode::PRECONDITION_FAILED,
        Outcome::Failed { .. } => StatusCode::UNPROCESSABLE_ENTITY,
    };
    (status, Json(json::written_json(written)))
}

/// `page_token`: where the next page begins; null: that was the last one.
pub fn page(page: v1::ScanResponse, keys_only: bool) -> (StatusCode, Json<Value>) {
    let shown = |object: v1::Object| match keys_only {
        true => json!({ "key": json::to_json(&object.key) }),
        false => json::object_json(&Object::from(object)),
    };
    let objects: Vec<Value> = page.objects.into_iter().map(shown).collect();
    let next = Some(page.page_token).filter(|token| !token.is_empty());
    let next = next.map(|token| URL_SAFE_NO_PAD.encode(token));
    let document = json!({ "objects": objects, "page_token": next });
    (StatusCode::OK, Json(document))
}

pub fn explained(
    id: RequestId,
    explained: &Explained,
    look_only: bool,
) -> (StatusCode, Json<Value>) {
    let never_runs = explained.traces.is_complete() && !look_only;
    let status = match (explained.traces.found.is_empty(), never_runs) {
        (false, _) => StatusCode::OK,
        (true, true) => StatusCode::NOT_FOUND,
        // It may yet run, or come back.
        (true, false) => StatusCode::ACCEPTED,
    };
    (status, Json(json::explained_json(id, explained)))
}
