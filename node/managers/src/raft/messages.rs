//! The messages between managers whose encoding differs from that of openraft's types.
//!
//! A rolling upgrade runs managers of two versions together, so these messages keep the encoding of the released
//! versions.
//!
//! # Why a group of two versions stays safe
//!
//! - A response to an append states the same facts in every version. openraft's hint for a conflict only shortens the
//!   search for the common prefix, and is not sent.
//! - A voter ignores its leader's lease only in an election that this leader requested with a transfer. Candidates of
//!   releases up to 0.3.0 do not name that leader. The target of a transfer campaigns in the term after the leader's,
//!   so a voter whose vote has that term follows the requesting leader. Every other voter keeps its lease.

use super::types::{LogId, TypeConfig, Vote};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

/// A follower's response to an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum AppendResponse {
    /// The follower has all entries of the request on disk.
    Success,
    /// The follower lacks the entry before those of the request.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> AppendResponse {
        match result {
            Ok(_) => AppendResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// Returns `None` if the response cannot belong to the request: an append at the start of the log has no conflict.
    pub(super) fn into_result(
        self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            AppendResponse::Success => Ok(request.last_log_id()),
            AppendResponse::Conflict => Err(AppendError::Conflict {
                log_id: request.prev_log_id?,
                hint: None,
            }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Candidacy {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether a leader requested this election.
    #[serde(default)]
    leadership_transfer: bool,
    /// The vote of that leader. Releases up to 0.3.0 neither send nor read this field.
    #[serde(default)]
    leadership_transfer_from: Option<Vote>,
}

impl From<VoteRequest<TypeConfig>> for Candidacy {
    fn from(request: VoteRequest<TypeConfig>) -> Candidacy {
        Candidacy {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer: request.leadership_transfer_from.is_some(),
            leadership_transfer_from: request.leadership_transfer_from,
        }
    }
}

impl Candidacy {
    /// `own` is the receiver's vote. openraft compares it again with the vote that it has when it handles the request.
    pub(super) fn into_request(self, own: Vote) -> VoteRequest<TypeConfig> {
        let is_next_term = self.vote.leader_id.term.checked_sub(1) == Some(own.leader_id.term);
        let inferred = (self.leadership_transfer && is_next_term).then_some(own);
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: self.leadership_transfer_from.or(inferred),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::codec;
    use crate::raft::leader_id::LeaderId;
    use openraft::vote::RaftVote;
    use serde_json::{Value, json};

    fn vote(term: u64, node_id: u64, committed: bool) -> Vote {
        Vote::from_leader_id(LeaderId { term, node_id }, committed)
    }

    fn vote_fields(term: u64, node_id: u64, committed: bool) -> Value {
        json!({"leader_id": {"term": term, "node_id": node_id}, "committed": committed})
    }

    fn recode<T: serde::de::DeserializeOwned>(message: &impl Serialize) -> T {
        codec::decode(&codec::encode(message).unwrap()).unwrap()
    }

    #[test]
    fn responses_to_appends_have_the_released_encoding() {
        for (response, released) in [
            (AppendResponse::Success, json!("Success")),
            (AppendResponse::Conflict, json!("Conflict")),
            (
                AppendResponse::HigherVote(vote(5, 2, true)),
                json!({"HigherVote": vote_fields(5, 2, true)}),
            ),
        ] {
            assert_eq!(recode::<Value>(&response), released);
            assert_eq!(recode::<AppendResponse>(&released), response);
        }
    }

    #[test]
    fn a_released_voter_recognises_a_transfer() {
        for from in [None, Some(vote(5, 1, true))] {
            let request = VoteRequest {
                vote: vote(6, 2, false),
                last_log_id: None,
                leadership_transfer_from: from,
            };
            let sent = Candidacy::from(request.clone());
            let fields: Value = recode(&sent);
            assert_eq!(fields["leadership_transfer"], from.is_some());
            let received: Candidacy = recode(&sent);
            assert_eq!(received.into_request(vote(5, 3, true)), request);
        }
    }

    #[test]
    fn the_transfer_of_a_released_candidate_ends_only_the_lease_of_the_previous_term() {
        let authority = |is_transfer: bool, own: Vote| {
            let released = json!({
                "vote": vote_fields(6, 2, false),
                "last_log_id": null,
                "leadership_transfer": is_transfer,
            });
            let received: Candidacy = recode(&released);
            received.into_request(own).leadership_transfer_from
        };
        let previous = vote(5, 1, true);
        assert_eq!(authority(true, previous), Some(previous));
        assert_eq!(authority(false, previous), None);
        assert_eq!(authority(true, vote(4, 3, true)), None);
        assert_eq!(authority(true, vote(6, 3, true)), None);
    }
}
