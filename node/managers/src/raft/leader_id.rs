//! A leader id for openraft that allows at most one leader per term.
//!
//! openraft's default lets a voter vote again in the same term for a candidate with a higher id, so two managers can lead in one term, one
//! after the other. This system identifies leaders by the term alone: nodes drop responses of earlier terms, the controller resets with
//! each term, and a leader that transfers leadership closes its term. So here the votes of one term exclude each other. The encoding is
//! that of openraft's default, which keeps older logs and managers compatible.

use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::fmt;

/// The leader that proposed an entry. Proposers are totally ordered by term and id, because a log of an earlier version may hold entries
/// from two leaders of one term.
pub(crate) type Proposer = openraft::impls::leader_id_adv::LeaderId<u64, u64>;

/// The candidate of a vote. Two candidates of one term are unordered, so neither can take the other's votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaderId {
    pub(crate) term: u64,
    pub(crate) node_id: u64,
}

impl PartialOrd for LeaderId {
    fn partial_cmp(&self, other: &LeaderId) -> Option<Ordering> {
        match self.term.cmp(&other.term) {
            Ordering::Equal if self.node_id != other.node_id => None,
            order => Some(order),
        }
    }
}

impl PartialEq<Proposer> for LeaderId {
    fn eq(&self, other: &Proposer) -> bool {
        self.to_committed() == *other
    }
}

impl PartialOrd<Proposer> for LeaderId {
    fn partial_cmp(&self, other: &Proposer) -> Option<Ordering> {
        self.to_committed().partial_cmp(other)
    }
}

impl RaftLeaderId for LeaderId {
    type Term = u64;
    type NodeId = u64;
    type Committed = Proposer;

    fn new(term: u64, node_id: u64) -> LeaderId {
        LeaderId { term, node_id }
    }

    fn term(&self) -> u64 {
        self.term
    }

    fn node_id(&self) -> &u64 {
        &self.node_id
    }

    fn to_committed(&self) -> Proposer {
        Proposer::new(self.term, self.node_id)
    }
}

impl fmt::Display for LeaderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "T{}-N{}", self.term, self.node_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::codec;
    use crate::raft::types::Vote;
    use openraft::vote::RaftVote;

    fn vote(term: u64, node_id: u64, committed: bool) -> Vote {
        Vote::from_leader_id(LeaderId { term, node_id }, committed)
    }

    /// Compares as openraft does before it grants a vote or accepts a leader's entries.
    fn order(a: &Vote, b: &Vote) -> Option<Ordering> {
        RaftVote::partial_cmp(a, b)
    }

    #[test]
    fn a_term_has_one_vote_and_one_leader() {
        let given = vote(5, 1, false);
        assert_eq!(order(&vote(5, 2, false), &given), None, "no second vote");
        assert_eq!(order(&vote(5, 1, false), &given), Some(Ordering::Equal));
        assert_eq!(order(&vote(6, 1, false), &given), Some(Ordering::Greater));
        // A voter for the losing candidate accepts the winner's entries.
        assert_eq!(order(&vote(5, 2, true), &given), Some(Ordering::Greater));
        assert_eq!(order(&given, &vote(5, 2, true)), Some(Ordering::Less));
    }

    #[test]
    fn the_bytes_are_those_of_earlier_versions() {
        let ours = LeaderId {
            term: 5,
            node_id: 300,
        };
        let theirs = Proposer::new(5, 300);
        assert_eq!(
            codec::encode(&ours).unwrap(),
            codec::encode(&theirs).unwrap()
        );
        let read: LeaderId = codec::decode(&codec::encode(&theirs).unwrap()).unwrap();
        assert_eq!(read, ours);
    }
}
