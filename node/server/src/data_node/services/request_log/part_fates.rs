//! Derives the fate of a request in each shard from the results of an outcome lookup.

use std::collections::BTreeMap;
use understudy_proto::v1::get_outcome_response::{Found, Part, found::Where, part::Fate};
use understudy_proto::v1::{GetOutcomeResponse, outcome::Status};

/// Returns the fates in the order of the shards. `response` is from a round without fences, and its `parts` are those in
/// progress. An orphan has no fate until a primary has decided on it.
pub(super) fn part_fates(response: &GetOutcomeResponse) -> Vec<Part> {
    let at_primaries = response
        .found
        .iter()
        .filter(|it| it.r#where() != Where::Orphan);
    let mut fates = BTreeMap::from_iter(response.parts.iter().map(|it| (it.shard, it.fate())));
    fates.extend(at_primaries.map(|it| (it.shard, fate_of(it))));
    // A node that lost its role during the search may have reported an outdated entry.
    fates.extend(
        response
            .unserved_shards
            .iter()
            .map(|it| (*it, Fate::Unreachable)),
    );
    let part = |(shard, fate): (u32, Fate)| Part {
        shard,
        fate: fate.into(),
    };
    fates.into_iter().map(part).collect()
}

fn fate_of(found: &Found) -> Fate {
    match &found.outcome {
        _ if found.conflict => Fate::Conflict,
        None if found.part_applied => Fate::Applied,
        None => Fate::Unknown,
        Some(outcome) if outcome.discarded => Fate::Discarded,
        Some(outcome) if outcome.status() == Status::Applied => Fate::Applied,
        Some(_) => Fate::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::v1::Outcome;

    #[test]
    fn each_shard_with_a_trace_or_without_a_primary_has_a_fate() {
        let at = |shard, place: Where| Found {
            shard,
            r#where: place.into(),
            ..Found::default()
        };
        let logged = |shard, status: Status, discarded| Found {
            outcome: Some(Outcome {
                status: status.into(),
                discarded,
                ..Outcome::default()
            }),
            ..at(shard, Where::Log)
        };
        let response = GetOutcomeResponse {
            found: vec![
                at(9, Where::Orphan),
                at(5, Where::Expired),
                logged(0, Status::Applied, false),
                Found {
                    part_applied: true,
                    ..at(1, Where::Expired)
                },
                Found {
                    conflict: true,
                    ..logged(2, Status::Applied, false)
                },
                logged(3, Status::Failed, true),
                logged(4, Status::ConditionFailed, false),
            ],
            unserved_shards: vec![6],
            parts: vec![Part {
                shard: 7,
                fate: Fate::InProgress.into(),
            }],
            ..GetOutcomeResponse::default()
        };
        use Fate::*;
        assert_eq!(
            Vec::from_iter(part_fates(&response).iter().map(Part::fate)),
            [
                Applied,
                Applied,
                Conflict,
                Discarded,
                Failed,
                Unknown,
                Unreachable,
                InProgress
            ]
        );
    }
}
