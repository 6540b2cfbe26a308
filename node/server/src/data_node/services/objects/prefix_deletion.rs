//! Completes the prefix deletions of callers that name no number of shards, just after a growth. Such a caller goes through the
//! shards that it knew when it began, and would miss the new ones.
//!
//! The node runs the call in every shard that has keys of the named one, under the same request id. A caller that knows the new
//! shards then finds some of them done already.
//!
//! A retry must run in all shards of the earlier attempts, or its sum would be too low. It may arrive when a new call is no longer
//! extended, so for a longer time the node checks whether the named shard has run the call before. If so, the node asks whether
//! an attempt has reached its second shard. The sum comes only from the responses of the parts, for which each shard checks the
//! content and the caller's rights.

use crate::data_node::node::{Node, SWITCH_WINDOW};
use std::collections::HashSet;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::shard_of_key::tag;
use understudy_proto::v1;
use understudy_protocol::computed::DELETE_PREFIX;
use understudy_protocol::tables::Namespace;
use understudy_protocol::time::Instant;
use understudy_runtime::clock;

/// The time after a switch within which a retry completes an extended call.
const RETRY_WINDOW: Duration = Duration::from_secs(60);

/// The shards in which a call runs: the one that the request names, and every later one at a multiple of `stride` from it.
pub(super) struct Division {
    index: u32,
    /// The number of shards that the caller may have known.
    stride: u32,
    /// The smaller strides that an earlier attempt may have had, in ascending order.
    earlier_strides: Vec<u32>,
    shard_count: u32,
}

/// Returns `None` for most requests. The time of arrival decides, so that the node's own retries have the same division.
#[inline]
pub(super) fn divide(
    node: &Node,
    namespace: &Namespace,
    request: &v1::ExecuteRequest,
    arrived: Instant,
) -> Option<Division> {
    let call = request.call.as_ref()?;
    let has_tag = tag(&call.input).len() < call.input.len();
    if call.shard_count != 0 || call.function != DELETE_PREFIX || has_tag {
        return None;
    }
    let index = request.shard.filter(|it| *it < namespace.shards)?;
    let since_switch = node.directory.read().switched_at(namespace.id)?.elapsed();
    let waited = Duration::from_micros(clock::now().since(arrived).0);
    Division::after_switch(namespace, index, since_switch.saturating_sub(waited))
}

impl Division {
    fn after_switch(namespace: &Namespace, index: u32, since_switch: Duration) -> Option<Division> {
        let last_ms = namespace.earlier.last()?.ended_ms;
        let strides_within = |window: Duration| {
            let recent = namespace.earlier.iter().filter(move |it| {
                since_switch < window && last_ms < it.ended_ms + window.as_millis() as u64
            });
            recent.map(|it| it.shards).filter(move |it| index < *it)
        };
        let stride = strides_within(SWITCH_WINDOW).next();
        let stride = stride.unwrap_or(namespace.shards);
        let earlier_strides = strides_within(RETRY_WINDOW).filter(|it| *it < stride);
        (since_switch < RETRY_WINDOW).then(|| Division {
            index,
            stride,
            earlier_strides: earlier_strides.collect(),
            shard_count: namespace.shards,
        })
    }

    /// Adds the shards of earlier attempts.
    async fn include_earlier_attempts<L>(
        &mut self,
        has_request: impl Fn(u32) -> L,
    ) -> Result<(), Failure>
    where
        L: Future<Output = Result<bool, Failure>>,
    {
        for &stride in &self.earlier_strides {
            if has_request(self.index + stride).await? {
                self.stride = stride;
                break;
            }
        }
        Ok(())
    }
}

/// Runs the call in each shard in turn. Returns the first response with the sum of all, or the first result that is not a success.
/// `has_request` returns whether the shard with this index knows the request's id.
pub(super) async fn run_all<F, L>(
    mut division: Division,
    request: &v1::ExecuteRequest,
    run: impl Fn(v1::ExecuteRequest) -> F,
    has_request: impl Fn(u32) -> L,
) -> Result<v1::ExecuteResponse, Failure>
where
    F: Future<Output = Result<v1::ExecuteResponse, Failure>>,
    L: Future<Output = Result<bool, Failure>>,
{
    let (mut first, mut sum, mut positions) = (None, 0, HashSet::new());
    let mut index = division.index;
    while index < division.shard_count {
        let is_extended = division.stride < division.shard_count;
        let mut part = request.clone();
        part.shard = Some(index);
        part.refuse_forwarding &= !is_extended;
        let call = part.call.get_or_insert_default();
        call.shard_count = division.shard_count;
        // A shard must log the call even if it deletes nothing, so that a retry finds the call there.
        call.first_attempt &= !is_extended;
        let result = run(part).await.map_err(retry_in_other_layout);
        let mut response = result.map_err(|failure| match first {
            Some(_) => Failure::unknown(failure.reason, failure.message),
            None => failure,
        })?;
        let deleted = output(&mut response).and_then(|it| str::from_utf8(it).ok()?.parse().ok());
        let Some::<u64>(deleted) = deleted else {
            // The outcome would state that nothing was deleted.
            let why = format!(
                "the namespace has grown, and the prefix was deleted in some new shards, but not in shard {index}; delete it again"
            );
            return match first {
                Some(_) => Err(Failure::unknown(Reason::NotAllowed, why)),
                None => Ok(response),
            };
        };
        // If the call ran before the switch, every shard repeats that response.
        if positions.insert(response.pair) {
            sum += deleted;
        }
        if first.is_none() && response.duplicate {
            division.include_earlier_attempts(&has_request).await?;
        }
        first.get_or_insert(response);
        index += division.stride;
    }
    let mut response = first.unwrap_or_default();
    if let Some(output) = output(&mut response) {
        *output = sum.to_string().into();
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

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::failure::Applied;

    fn in_all(shard_count: u32) -> Division {
        Division {
            index: 0,
            stride: 1,
            earlier_strides: Vec::new(),
            shard_count,
        }
    }

    async fn no_lookup(index: u32) -> Result<bool, Failure> {
        panic!("a new call must not ask shard {index}")
    }

    /// Runs a deletion in two shards, of which one has too many objects.
    async fn delete_with_large_shard(large: u32) -> Result<v1::ExecuteResponse, Failure> {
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
        run_all(in_all(2), &v1::ExecuteRequest::default(), run, no_lookup).await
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
        let grown = Failure::no(Reason::NotAllowed, "has grown").with("shards", "8");
        assert!(grown.ends_retries());
        let run = |_| async { Err(grown.clone()) };
        let result = run_all(in_all(4), &v1::ExecuteRequest::default(), run, no_lookup).await;
        assert!(!result.unwrap_err().ends_retries());
    }

    #[tokio::test]
    async fn a_retry_gets_the_smallest_stride_of_its_earlier_attempts() {
        for (reached, expected) in [(vec![0], 8), (vec![0, 4], 4), (vec![0, 1, 4], 1)] {
            let mut division = Division {
                stride: 8,
                earlier_strides: vec![1, 4],
                ..in_all(8)
            };
            let has_request = |index| std::future::ready(Ok(reached.contains(&index)));
            division
                .include_earlier_attempts(has_request)
                .await
                .unwrap();
            assert_eq!(division.stride, expected, "{reached:?}");
        }
    }
}
