//! Detects followers that lack log entries which they have acknowledged.
//!
//! Under one leader a follower's log only grows. So a follower that lacks entries which it acknowledged in this term
//! was *rolled back*: its data directory or its whole machine was restored to an earlier state. Like a wiped manager,
//! it could help to form a majority that has lost entries (`admission`).
//!
//! The tables record (*bind*) an id for each manager's data directory. The id includes a *generation*, which rises with
//! each rollback. The responses of a rolled-back follower do not count, and each call notifies it of the rollback,
//! until the tables bind a later generation (`rollback`). The new generation has acknowledged nothing yet, so openraft
//! may find its log shorter than before.

use super::generation;
use super::messages::AppendResponse;
use super::types::{LogId, TypeConfig, Vote};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The acknowledgements that this manager has received as leader. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Acknowledged {
    inner: Arc<Mutex<Inner>>,
}

/// All maps are keyed by manager id.
#[derive(Default)]
struct Inner {
    /// The highest index that the manager has acknowledged.
    acked: BTreeMap<u64, (Scope, u64)>,
    /// The last generation that was found to be rolled back.
    rolled_back: BTreeMap<u64, u64>,
    /// The directory id under which the manager last requested readmission.
    readmissions: BTreeMap<u64, String>,
}

/// A follower's log only grows while both fields stay the same.
#[derive(Clone, Copy, PartialEq)]
struct Scope {
    /// The vote under which this manager led.
    vote: Vote,
    /// The generation of the follower's data directory.
    generation: u64,
}

/// An append request in flight.
pub(super) struct Sent {
    manager: u64,
    following: Scope,
    /// The index of the entry just before the request's entries.
    prev_index: Option<u64>,
    last: Option<u64>,
    /// The index that the follower had acknowledged before the request was sent. Responses can overtake each other.
    acked: Option<u64>,
}

impl Inner {
    /// A manager that is being removed has no binding any more, so the generation of its last response applies.
    fn generation(&self, manager: u64, bound: &str) -> u64 {
        match self.acked.get(&manager) {
            Some((last, _)) if bound.is_empty() => last.generation,
            _ => generation::number(bound),
        }
    }

    fn record(&mut self, manager: u64, following: Scope, last: u64) {
        let known = self.acked.entry(manager).or_insert((following, last));
        *known = match known.0 == following {
            true => (following, known.1.max(last)),
            false => (following, last),
        };
    }
}

/// `bound` is always the directory id that the tables bound to the manager before the call.
impl Acknowledged {
    /// Must be called before the request is sent.
    pub(super) fn on_send(
        &self,
        manager: u64,
        bound: &str,
        call: &AppendEntriesRequest<TypeConfig>,
    ) -> Sent {
        let index = |id: LogId| id.index;
        let prev_index = call.prev_log_id.map(index);
        let last = call.entries.last().map(|entry| entry.log_id.index);
        let inner = self.inner.lock();
        let (vote, generation) = (call.vote, inner.generation(manager, bound));
        let following = Scope { vote, generation };
        let known = inner.acked.get(&manager);
        let known = known.filter(|(known, _)| *known == following);
        Sent {
            manager,
            following,
            prev_index,
            last: last.or(prev_index),
            acked: known.map(|(_, index)| *index),
        }
    }

    pub(super) fn on_response(&self, sent: &Sent, response: &AppendResponse) {
        let mut inner = self.inner.lock();
        match (response, sent.last) {
            (AppendResponse::Success, Some(last)) => {
                inner.record(sent.manager, sent.following, last)
            }
            (AppendResponse::Conflict, _) if sent.prev_index <= sent.acked => {
                let generation = inner.rolled_back.entry(sent.manager).or_default();
                *generation = sent.following.generation.max(*generation);
            }
            _ => {}
        }
    }

    pub(super) fn on_snapshot(&self, manager: u64, bound: &str, vote: Vote, last: u64) {
        let mut inner = self.inner.lock();
        let generation = inner.generation(manager, bound);
        inner.record(manager, Scope { vote, generation }, last);
    }

    /// Returns whether the manager lacks entries that it acknowledged in this generation.
    pub(super) fn is_rolled_back(&self, manager: u64, bound: &str) -> bool {
        let inner = self.inner.lock();
        inner.rolled_back.get(&manager) >= Some(&inner.generation(manager, bound))
    }

    /// Returns the directory id by which a call addresses the manager.
    pub(super) fn target_dir_id(&self, manager: u64, bound: &str) -> String {
        match !bound.is_empty() && self.is_rolled_back(manager, bound) {
            true => generation::revoked_id(bound),
            false => bound.to_string(),
        }
    }

    /// Records a request for readmission under that directory id. Returns whether the request is new.
    pub(super) fn on_readmission_request(&self, manager: u64, dir: &str) -> bool {
        let previous = self
            .inner
            .lock()
            .readmissions
            .insert(manager, dir.to_string());
        previous.as_deref() != Some(dir)
    }

    /// Returns all requests for readmission, including those that were granted.
    pub(super) fn readmissions(&self) -> Vec<(u64, String)> {
        self.inner.lock().readmissions.clone().into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::leader_id::LeaderId;
    use super::*;
    use openraft::vote::{RaftLeaderId, RaftVote};

    fn call(term: u64, after: u64) -> AppendEntriesRequest<TypeConfig> {
        let leader = LeaderId::new(term, 1);
        AppendEntriesRequest {
            vote: Vote::from_leader_id(leader, true),
            prev_log_id: Some(LogId::new(leader.to_committed(), after)),
            entries: Vec::new(),
            leader_commit: None,
        }
    }

    #[test]
    fn only_a_follower_that_lost_entries_acknowledged_to_this_leader_is_rolled_back() {
        let known = Acknowledged::default();
        let (had, lacks) = (AppendResponse::Success, AppendResponse::Conflict);
        let on_send = |manager, term, after| known.on_send(manager, "made", &call(term, after));
        let early = on_send(2, 1, 9);
        known.on_response(&on_send(2, 1, 7), &had);
        // The leader was still searching for the end of the follower's log.
        known.on_response(&early, &lacks);
        known.on_response(&on_send(2, 1, 8), &lacks);
        // A response from before the follower had that entry arrives last.
        let late = on_send(3, 1, 5);
        known.on_response(&on_send(3, 1, 6), &had);
        known.on_response(&late, &lacks);
        // Another leader may truncate uncommitted entries.
        known.on_response(&on_send(2, 2, 5), &lacks);
        assert!(!known.is_rolled_back(2, "made") && !known.is_rolled_back(3, "made"));

        known.on_response(&on_send(2, 1, 7), &lacks);
        assert_eq!(
            known.target_dir_id(2, "made"),
            generation::revoked_id("made")
        );
        let next = generation::next_id("made");
        known.on_response(&known.on_send(2, &next, &call(1, 7)), &lacks);
        assert_eq!(
            known.target_dir_id(2, &next),
            next,
            "it has promised nothing"
        );

        known.on_snapshot(2, &next, call(1, 0).vote, 20);
        assert!(!known.is_rolled_back(2, ""), "also while it is removed");
        known.on_response(&known.on_send(2, &next, &call(1, 20)), &lacks);
        assert!(known.is_rolled_back(2, &next) && known.is_rolled_back(2, ""));
    }
}
