//! Reads the etcd response inside the outcome of a request. An etcd call runs as a *function* on the
//! primary, and the function's encoded response is stored as the outcome's only result.

use bytes::Bytes;
use understudy_proto::v1;

/// Returns the function's encoded response, which is the value in the outcome's only result.
pub fn answer_of(outcome: &v1::Outcome) -> Option<&Bytes> {
    let Some(v1::op_result::Kind::Object(read)) = &outcome.results.first()?.kind else {
        return None;
    };
    match read
        .object
        .as_ref()?
        .components
        .first()?
        .value
        .as_ref()?
        .kind
        .as_ref()?
    {
        v1::value::Kind::Data(response) => Some(response),
        v1::value::Kind::Counter(_) => None,
    }
}
