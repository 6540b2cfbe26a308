//! Reads and replaces the etcd response inside the outcome of a request. An etcd call runs as a *function* on the
//! primary, and the function's encoded response is stored as the outcome's only result.

use bytes::Bytes;
use prost::Message;
use understudy_etcd::messages::Answer;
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
        v1::value::Kind::Data(answer) => Some(answer),
        v1::value::Kind::Counter(_) => None,
    }
}

/// Replaces the function's response in the outcome.
pub fn replace_answer(outcome: &mut v1::Outcome, answer: &Answer) {
    let result = outcome
        .results
        .first_mut()
        .and_then(|result| result.kind.as_mut());
    if let Some(v1::op_result::Kind::Object(read)) = result
        && let Some(object) = &mut read.object
        && let Some(component) = object.components.first_mut()
    {
        component.value = Some(v1::Value {
            kind: Some(v1::value::Kind::Data(answer.encode_to_vec().into())),
        });
    }
}
