//! Which managers lack entries of the log that they acknowledged.
//!
//! While one manager leads, the log of whoever follows it only grows. So a follower that lacks what it acknowledged to this leader in
//! this term has another folder than then: it was set back, with its machine or by itself. Like one that was emptied it would make a
//! majority that forgot (`admission`). So none of its answers counts any more, and each call tells it, until the tables have its folder
//! in a later life (`set_back`). Of that life nothing is known yet, and openraft may find its log shorter than it was.

use super::lives;
use super::types::{LogId, TypeConfig, Vote};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What this manager knows of the others as their leader; clones share it.
#[derive(Clone, Default)]
pub(super) struct Acknowledged {
    inner: Arc<Mutex<Inner>>,
}

/// All by manager.
#[derive(Default)]
struct Inner {
    upto: BTreeMap<u64, (Following, u64)>,
    /// The last life of its folder that was set back.
    set_back: BTreeMap<u64, u64>,
    /// The id with which it last asked to be taken in again.
    asking: BTreeMap<u64, String>,
}

/// While both are the same, a follower's log only grows.
#[derive(Clone, Copy, PartialEq)]
struct Following {
    /// Under which this manager led.
    vote: Vote,
    /// Of the follower's folder.
    life: u64,
}

/// One call that carries entries, or none.
pub(super) struct Sent {
    manager: u64,
    following: Following,
    follows: Option<u64>,
    last: Option<u64>,
    /// What the manager had acknowledged before the call: answers may overtake each other.
    before: Option<u64>,
}

impl Inner {
    /// A manager that is being removed has no folder in the tables any more, and is in the life in which it answered last.
    fn life(&self, manager: u64, bound: &str) -> u64 {
        match self.upto.get(&manager) {
            Some((last, _)) if bound.is_empty() => last.life,
            _ => lives::life(bound),
        }
    }

    fn has(&mut self, manager: u64, following: Following, last: u64) {
        let known = self.upto.entry(manager).or_insert((following, last));
        *known = match known.0 == following {
            true => (following, known.1.max(last)),
            false => (following, last),
        };
    }
}

/// `bound` is always the manager's folder as the tables had it before the call.
impl Acknowledged {
    /// To be asked before the call goes out.
    pub(super) fn sends(
        &self,
        manager: u64,
        bound: &str,
        call: &AppendEntriesRequest<TypeConfig>,
    ) -> Sent {
        let index = |id: LogId| id.index;
        let follows = call.prev_log_id.map(index);
        let last = call.entries.last().map(|entry| entry.log_id.index);
        let inner = self.inner.lock();
        let (vote, life) = (call.vote, inner.life(manager, bound));
        let following = Following { vote, life };
        let known = inner.upto.get(&manager);
        let known = known.filter(|(known, _)| *known == following);
        Sent {
            manager,
            following,
            follows,
            last: last.or(follows),
            before: known.map(|(_, index)| *index),
        }
    }

    pub(super) fn answered(&self, sent: &Sent, answer: &AppendEntriesResponse<TypeConfig>) {
        let mut inner = self.inner.lock();
        match (answer, sent.last) {
            (AppendEntriesResponse::Success, Some(last)) => {
                inner.has(sent.manager, sent.following, last)
            }
            (AppendEntriesResponse::Conflict, _) if sent.follows <= sent.before => {
                let life = inner.set_back.entry(sent.manager).or_default();
                *life = sent.following.life.max(*life);
            }
            _ => {}
        }
    }

    pub(super) fn took_snapshot(&self, manager: u64, bound: &str, vote: Vote, last: u64) {
        let mut inner = self.inner.lock();
        let life = inner.life(manager, bound);
        inner.has(manager, Following { vote, life }, last);
    }

    /// Whether it lacks what it acknowledged with that folder.
    pub(super) fn is_set_back(&self, manager: u64, bound: &str) -> bool {
        let inner = self.inner.lock();
        inner.set_back.get(&manager) >= Some(&inner.life(manager, bound))
    }

    /// The folder that a call names.
    pub(super) fn to_call(&self, manager: u64, bound: &str) -> String {
        match !bound.is_empty() && self.is_set_back(manager, bound) {
            true => lives::ended(bound),
            false => bound.to_string(),
        }
    }

    /// It sits out with that folder. Whether that is new.
    pub(super) fn asks(&self, manager: u64, folder: &str) -> bool {
        let before = self.inner.lock().asking.insert(manager, folder.to_string());
        before.as_deref() != Some(folder)
    }

    /// Also those that were taken in since.
    pub(super) fn asking(&self) -> Vec<(u64, String)> {
        self.inner.lock().asking.clone().into_iter().collect()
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
    fn only_who_lacks_what_it_acknowledged_to_this_leader_was_set_back() {
        let known = Acknowledged::default();
        let (had, lacks) = (
            AppendEntriesResponse::Success,
            AppendEntriesResponse::Conflict,
        );
        let sends = |manager, term, after| known.sends(manager, "made", &call(term, after));
        let early = sends(2, 1, 9);
        known.answered(&sends(2, 1, 7), &had);
        // It was looked for.
        known.answered(&early, &lacks);
        known.answered(&sends(2, 1, 8), &lacks);
        // An answer from before it had that entry comes last.
        let late = sends(3, 1, 5);
        known.answered(&sends(3, 1, 6), &had);
        known.answered(&late, &lacks);
        // Another leader may cut off what was never committed.
        known.answered(&sends(2, 2, 5), &lacks);
        assert!(!known.is_set_back(2, "made") && !known.is_set_back(3, "made"));

        known.answered(&sends(2, 1, 7), &lacks);
        assert_eq!(known.to_call(2, "made"), lives::ended("made"));
        let next = lives::draw_after("made");
        known.answered(&known.sends(2, &next, &call(1, 7)), &lacks);
        assert_eq!(known.to_call(2, &next), next, "it has promised nothing");

        known.took_snapshot(2, &next, call(1, 0).vote, 20);
        assert!(!known.is_set_back(2, ""), "also while it is removed");
        known.answered(&known.sends(2, &next, &call(1, 20)), &lacks);
        assert!(known.is_set_back(2, &next) && known.is_set_back(2, ""));
    }
}
