//! Completes the prefix deletions of callers that name no number of shards, just after a growth. Such a caller goes through the
//! shards that it knew when it began, and would miss the new ones.
//!
//! The node runs the call in every shard that has keys of the named one, under the same request id. A caller that knows the new
//! shards then finds some of them done already.
//!
//! # Why a retry counts every deleted object once
//!
//! A retry may come too late to be extended, so it may run in fewer shards than an earlier attempt. Every attempt begins with
//! the named shard. If that shard has run the call before, the retry therefore looks up the outcomes in all other shards. Each
//! run has its own log position, which the children of its shard repeat, so the sum has one number for each position.

use crate::data_node::node::{Node, SWITCH_WINDOW};
use std::collections::HashMap;
use std::iter::StepBy;
use std::ops::Range;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::shard_of_key::tag;
use understudy_proto::v1;
use understudy_proto::v1::get_outcome_response::Found;
use understudy_protocol::computed::DELETE_PREFIX;
use understudy_protocol::tables::Namespace;

/// The shards in which a call runs, beginning with the one that the request names.
pub(super) struct Division {
    indexes: StepBy<Range<u32>>,
    shard_count: u32,
}

/// Returns `None` for most requests.
#[inline]
pub(super) fn divide(
    node: &Node,
    namespace: &Namespace,
    request: &v1::ExecuteRequest,
) -> Option<Division> {
    let call = request.call.as_ref()?;
    let has_tag = tag(&call.input).len() < call.input.len();
    if call.shard_count != 0 || call.function != DELETE_PREFIX || has_tag {
        return None;
    }
    let index = request.shard.filter(|it| *it < namespace.shards)?;
    let last = namespace.earlier.last()?;
    let window_ms = SWITCH_WINDOW.as_millis() as u64;
    let mut layouts = namespace.earlier.iter();
    let oldest = layouts.find(|it| index < it.shards && last.ended_ms < it.ended_ms + window_ms);
    let assumed = oldest.filter(|_| node.has_just_grown(namespace));
    let stride = assumed.map_or(namespace.shards, |it| it.shards);
    Some(Division {
        indexes: (index..namespace.shards).step_by(stride as usize),
        shard_count: namespace.shards,
    })
}

/// Runs the call in each shard in turn. Returns the first response with the sum of all, or the first result that is not a success.
/// `logged` looks up the request's outcomes in all shards, and is awaited only for a retry.
pub(super) async fn run_all<F>(
    division: Division,
    request: &v1::ExecuteRequest,
    run: impl Fn(v1::ExecuteRequest) -> F,
    logged: impl Future<Output = Result<Vec<Found>, Failure>>,
) -> Result<v1::ExecuteResponse, Failure>
where
    F: Future<Output = Result<v1::ExecuteResponse, Failure>>,
{
    let may_have_run = |failure: Failure| Failure::unknown(failure.reason, failure.message);
    let (mut first, mut counts) = (None, HashMap::new());
    let is_extended = division.indexes.len() > 1;
    for index in division.indexes {
        let mut part = request.clone();
        (part.shard, part.refuse_forwarding) = (Some(index), false);
        let call = part.call.get_or_insert_default();
        call.shard_count = division.shard_count;
        // The named shard must log the call even if it deletes nothing, so that a retry is recognised.
        call.first_attempt &= !is_extended;
        let result = run(part).await.map_err(retry_in_other_layout);
        let mut response = result.map_err(|failure| match first {
            Some(_) => may_have_run(failure),
            None => failure,
        })?;
        let Some(deleted) = deleted(&mut response.outcome) else {
            // The outcome would state that nothing was deleted.
            let why = format!(
                "the namespace has grown, and the prefix was deleted in some new shards, but not in shard {index}; delete it again"
            );
            return match first {
                Some(_) => Err(Failure::unknown(Reason::NotAllowed, why)),
                None => Ok(response),
            };
        };
        counts.insert(response.pair, deleted);
        first.get_or_insert(response);
    }
    let mut response = first.unwrap_or_default();
    if response.duplicate {
        for mut found in logged.await.map_err(may_have_run)? {
            counts.extend(deleted(&mut found.outcome).map(|count| (found.pair, count)));
        }
    }
    if let Some(output) = output(&mut response.outcome) {
        *output = counts.values().sum::<u64>().to_string().into();
    }
    Ok(response)
}

/// Makes a part's refusal retryable if the number of shards has changed since the division. The caller has named no number,
/// and its next attempt is divided again.
fn retry_in_other_layout(failure: Failure) -> Failure {
    match failure.reason == Reason::NotAllowed && failure.metadata.contains_key("shards") {
        true => Failure::no(
            Reason::Starting,
            "the namespace has other shards now; retry",
        ),
        false => failure,
    }
}

/// Returns the number of deleted objects, if the function has run.
fn deleted(outcome: &mut Option<v1::Outcome>) -> Option<u64> {
    str::from_utf8(output(outcome)?).ok()?.parse().ok()
}

/// Returns the function's output, if the function has run.
fn output(outcome: &mut Option<v1::Outcome>) -> Option<&mut bytes::Bytes> {
    let result = outcome.as_mut()?.results.first_mut()?;
    let v1::op_result::Kind::Object(found) = result.kind.as_mut()? else {
        return None;
    };
    let component = found.object.as_mut()?.components.first_mut()?;
    match component.value.as_mut()?.kind.as_mut()? {
        v1::value::Kind::Data(bytes) => Some(bytes),
        v1::value::Kind::Counter(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use understudy_proto::failure::Applied;

    /// Runs a deletion in two shards, of which one has too many objects.
    async fn delete_with_large_shard(large: u32) -> Result<v1::ExecuteResponse, Failure> {
        let division = Division {
            indexes: (0..2).step_by(1),
            shard_count: 2,
        };
        let run = |part: v1::ExecuteRequest| async move {
            let kind = Some(v1::value::Kind::Data("1".into()));
            let component = v1::Component {
                value: Some(v1::Value { kind }),
                ..v1::Component::default()
            };
            let object = Some(v1::Object {
                components: vec![component],
                ..v1::Object::default()
            });
            let kind = Some(v1::op_result::Kind::Object(v1::ObjectOrAbsent { object }));
            let mut outcome = v1::Outcome::default();
            match part.shard == Some(large) {
                true => outcome.set_failed(v1::outcome::FailedOp::TooLarge),
                false => outcome.results.push(v1::OpResult { kind }),
            }
            Ok(v1::ExecuteResponse {
                outcome: Some(outcome),
                ..v1::ExecuteResponse::default()
            })
        };
        run_all(division, &v1::ExecuteRequest::default(), run, pending()).await
    }

    #[tokio::test]
    async fn a_partial_deletion_does_not_report_that_nothing_ran() {
        let outcome = delete_with_large_shard(0).await.unwrap().outcome.unwrap();
        assert_eq!(outcome.failed(), v1::outcome::FailedOp::TooLarge);
        let failure = delete_with_large_shard(1).await.unwrap_err();
        assert_eq!(failure.applied, Applied::Unknown);
        assert!(failure.ends_retries());
    }

    #[tokio::test]
    async fn a_switch_after_the_division_does_not_end_the_retries() {
        let division = Division {
            indexes: (0..4).step_by(1),
            shard_count: 4,
        };
        let grown = Failure::no(Reason::NotAllowed, "has grown").with("shards", "8");
        assert!(grown.ends_retries());
        let run = |_| async { Err(grown.clone()) };
        let result = run_all(division, &v1::ExecuteRequest::default(), run, pending()).await;
        assert!(!result.unwrap_err().ends_retries());
    }
}
