//! The handler of `CheckSafety`, which `cluster wait` polls.

use crate::raft::Group;
use std::time::Duration;
use understudy_proto::failure::Failure;
use understudy_proto::v1::{CheckSafetyRequest, CheckSafetyResponse};
use understudy_protocol::control::{SafetyQuery, SafetyScope};
use understudy_protocol::tables::NodeState;
use understudy_protocol::time::Duration as CoreDuration;

pub(super) async fn check(
    group: &Group,
    request: CheckSafetyRequest,
    timeout: Duration,
) -> Result<CheckSafetyResponse, Failure> {
    // The members are counted first, so that the leader's check covers all that were counted.
    let nodes = group.stale()?.with(|tables| {
        tables
            .nodes()
            .filter(|node| node.state != NodeState::Removed)
            .count()
    });
    let counts = [
        ("managers", group.managers().len(), request.managers_min),
        ("nodes", nodes, request.nodes_min),
    ];
    let too_few = counts
        .into_iter()
        .filter(|(_, count, min)| *count < *min as usize);
    let too_few = too_few.map(|(role, count, min)| format!("{count} of {min} {role} have joined"));
    let query = SafetyQuery {
        scope: SafetyScope::Cluster,
        joins_only_new: false,
        waited: CoreDuration::from_millis(request.waited_ms.into()),
    };
    let mut obstacles: Vec<String> = too_few.collect();
    obstacles.extend(group.safety_obstacles(query, timeout).await?);
    Ok(CheckSafetyResponse { obstacles })
}
