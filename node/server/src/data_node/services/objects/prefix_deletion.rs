//! Completes the prefix deletions of callers that name no number of shards, just after a growth. Such a caller goes through the
//! shards that it knew when it began, and would miss the new ones.
//!
//! The node runs the call in every shard that has keys of the named one, under the same request id. A caller that knows the new
//! shards then finds some of them done already.

use crate::data_node::node::{Node, SWITCH_WINDOW};
use std::collections::HashSet;
use understudy_proto::failure::Failure;
use understudy_proto::shard_of_key::tag;
use understudy_proto::v1;
use understudy_protocol::computed::DELETE_PREFIX;
use understudy_protocol::tables::Namespace;

/// Returns the calls that replace the request, beginning with the one for its own shard. Returns `None` for most requests.
#[inline]
pub(super) fn divide(
    node: &Node,
    namespace: &Namespace,
    request: &v1::ExecuteRequest,
) -> Option<Vec<v1::ExecuteRequest>> {
    let call = request.call.as_ref()?;
    let has_tag = tag(&call.input).len() < call.input.len();
    if call.shard_count != 0 || call.function != DELETE_PREFIX || has_tag {
        return None;
    }
    let index = request.shard.filter(|it| *it < namespace.shards)?;
    let last = namespace.earlier.last();
    let last = last.filter(|_| node.has_just_grown(namespace))?;
    let window_ms = SWITCH_WINDOW.as_millis() as u64;
    let mut layouts = namespace.earlier.iter();
    let oldest = layouts.find(|it| index < it.shards && last.ended_ms < it.ended_ms + window_ms);
    let stride = oldest.map_or(namespace.shards, |it| it.shards);
    let part = |shard| v1::ExecuteRequest {
        shard: Some(shard),
        refuse_forwarding: false,
        call: Some(v1::Call {
            shard_count: namespace.shards,
            ..call.clone()
        }),
        ..request.clone()
    };
    let shards = (index..namespace.shards).step_by(stride as usize);
    Some(shards.map(part).collect())
}

/// Runs the calls in turn. Returns the first response with the sum of all, or the first result that is not a success.
pub(super) async fn run_all<F>(
    calls: Vec<v1::ExecuteRequest>,
    run: impl Fn(v1::ExecuteRequest) -> F,
) -> Result<v1::ExecuteResponse, Failure>
where
    F: Future<Output = Result<v1::ExecuteResponse, Failure>>,
{
    let (mut first, mut sum, mut positions) = (None, 0, HashSet::new());
    for call in calls {
        let mut response = run(call).await.map_err(|failure| match first {
            Some(_) => Failure::unknown(failure.reason, failure.message),
            None => failure,
        })?;
        let deleted = output(&mut response).and_then(|it| str::from_utf8(it).ok()?.parse().ok());
        let Some::<u64>(deleted) = deleted else {
            return Ok(response);
        };
        // If the call ran before the switch, every shard repeats that response.
        if positions.insert(response.pair) {
            sum += deleted;
        }
        first.get_or_insert(response);
    }
    let mut response = first.unwrap_or_default();
    if let Some(output) = output(&mut response) {
        *output = sum.to_string().into();
    }
    Ok(response)
}

/// Returns the function's output, if the function has run.
fn output(response: &mut v1::ExecuteResponse) -> Option<&mut bytes::Bytes> {
    let result = response.outcome.as_mut()?.results.first_mut()?;
    let v1::op_result::Kind::Object(found) = result.kind.as_mut()? else {
        return None;
    };
    let component = found.object.as_mut()?.components.first_mut()?;
    match component.value.as_mut()?.kind.as_mut()? {
        v1::value::Kind::Data(bytes) => Some(bytes),
        v1::value::Kind::Counter(_) => None,
    }
}
