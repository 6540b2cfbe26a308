//! The *scrub*: compares the objects and dedup entries of all replicas, page by page, and repairs replicas that differ.
//!
//! The primary reads a page from its disk, and requests the same key range from each secondary. Writes continue, so no
//! two replicas are read at the same version. The log positions of the reads determine which differences are
//! legitimate. Each object in the primary's page is from a version between `from` and `at`, and a follower responds
//! only once its disk has reached `at`. So:
//!
//! - If the follower has an object from before `from`, the primary must have the same or a newer one.
//! - If the primary has an object, the follower must have the same or a newer one, unless it was deleted since. A
//!   second read at the primary checks for that.
//!
//! A tie is only reported, and both versions stay until the operator decides.
//!
//! The minority is wrong. Wrong followers are rebuilt by a snapshot, one at a time, once
//! no missing vote could make them right. An outvoted primary requests a hand-over to a replica of the majority, and
//! the new primary's scrub then finds it wrong.

use super::joining::too_far_behind;
use super::replication::Streams;
use super::tracker::Tracker;
use crate::features::Feature;
use crate::shard::effect::{
    AssignmentRequest, Caller, ClientSession, Effect, ScrubPage, ScrubbedPage, ScrubbedReplica,
};
use crate::shard::local::scrub::{
    OUTCOMES, digest, is_in_outcomes, outcome_entry, read_page, request_of,
};
use crate::shard::local::storage_failure;
use crate::shard::message::{Message, Scrub, ScrubEntry, Scrubbed};
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Instant;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::failure::Failure;
use understudy_proto::limits::{SCRUB_KEYS_TOLD_MAX, SCRUB_PAGE_BYTES, SCRUB_PAGES_MAX};
use understudy_proto::{ClientId, LogPosition, ReplicaId, Sequence};

/// The primary's scrubs in progress, and the repairs that result from them.
#[derive(Debug, Default)]
pub struct Scrubs {
    /// The number of the last page.
    last_page: u64,
    pages: BTreeMap<u64, PageScrub>,
    /// The followers that were outvoted, and must be rebuilt.
    differing: BTreeSet<ReplicaId>,
    /// The follower that is being rebuilt, until it is a secondary again.
    repairing: Option<ReplicaId>,
    /// The followers that outvoted this primary.
    majority: BTreeSet<ReplicaId>,
    /// The number of hand-over requests so far, which rotates their target.
    hand_overs: usize,
}

#[derive(Debug)]
struct PageScrub {
    caller: Caller,
    deadline: Instant,
    primary_wins: bool,
    /// Whether the page has dedup entries instead of objects.
    has_outcomes: bool,
    /// The primary's visible log position when it read the page.
    from: LogPosition,
    /// The last key of the page, or `None` for the last page.
    next: Option<Bytes>,
    entries: Vec<ScrubEntry>,
    bytes: u64,
    replies: BTreeMap<ReplicaId, ReplicaReply>,
}

#[derive(Debug)]
enum ReplicaReply {
    /// The follower cannot be compared.
    Skipped,
    /// The request was sent on this stream.
    Waiting(u64),
    /// The follower responded on this stream, with these differences.
    Received(u64, Differences),
}

/// The keys on which a follower differs, each with the follower's entry, or `None` if it lacks the object.
type Differences = BTreeMap<Bytes, Option<ScrubEntry>>;

/// The result of the vote on one page.
#[derive(Debug, Default)]
struct VoteResult {
    /// The keys on which the primary was outvoted.
    outvoted: BTreeSet<Bytes>,
    /// The followers that outvoted the primary.
    majority: BTreeSet<ReplicaId>,
    minority: BTreeSet<ReplicaId>,
}

impl Scrubs {
    pub fn is_idle(&self) -> bool {
        self.pages.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.pages.len() >= SCRUB_PAGES_MAX
    }

    /// Reads one page of objects, and requests the comparison from the secondaries.
    pub fn begin(
        &mut self,
        step: &mut Step<'_>,
        streams: &Streams,
        tracker: &Tracker,
        request: ScrubPage,
    ) -> Result<(), StoreError> {
        let ScrubPage {
            caller,
            after,
            bytes_max,
            primary_wins,
            deadline,
        } = request;
        let has_outcomes = is_in_outcomes(after.as_deref());
        let read = match read_page(
            step.local,
            step.context,
            after.as_deref(),
            bytes_max.min(SCRUB_PAGE_BYTES),
        ) {
            Ok(read) => read,
            Err(error) => {
                let response = Err(storage_failure(&error));
                step.out.push(Effect::Scrubbed { caller, response });
                return step.ignore_if_damaged(error);
            }
        };
        let (entries, sizes): (Vec<ScrubEntry>, Vec<usize>) = read.items.into_iter().unzip();
        let last = entries
            .last()
            .filter(|_| !read.done)
            .map(|it| it.key.clone());
        let outcomes_follow = !has_outcomes && step.stored.may_use(Feature::ScrubbedOutcomes);
        let mut page = PageScrub {
            caller,
            deadline,
            from: step.local.visible(),
            next: last.or(outcomes_follow.then_some(Bytes::from_static(OUTCOMES))),
            primary_wins,
            has_outcomes,
            entries,
            bytes: sizes.into_iter().sum::<usize>() as u64,
            replies: BTreeMap::new(),
        };
        self.last_page += 1;
        let assignment = step.local.assignment();
        page.replies.extend(
            assignment
                .joining
                .iter()
                .map(|replica| (*replica, ReplicaReply::Skipped)),
        );
        let digest = digest(&page.entries);
        for replica in assignment.secondaries.iter().copied() {
            let follows = tracker.is_following(step.local, replica, step.now);
            if !follows || self.differing.contains(&replica) {
                page.replies.insert(replica, ReplicaReply::Skipped);
                continue;
            }
            let stream = streams.stream_of(replica);
            page.replies.insert(replica, ReplicaReply::Waiting(stream));
            let scrub = Scrub {
                epoch: assignment.epoch,
                stream,
                number: self.last_page,
                after: after.clone(),
                last: page.next.clone(),
                // Dedup entries do not wait for the commit point.
                at: if has_outcomes {
                    step.local.position()
                } else {
                    step.local.objects_upto()
                },
                digest,
            };
            let (to, message) = (replica.node, Message::Scrub(scrub));
            step.out.push(Effect::Send { to, message });
        }
        self.pages.insert(self.last_page, page);
        self.finish(step.now, streams, step.out);
        Ok(())
    }

    /// Handles a follower's response.
    pub fn on_scrubbed(
        &mut self,
        step: &mut Step<'_>,
        streams: &Streams,
        scrubbed: Scrubbed,
    ) -> Result<(), StoreError> {
        let Some(page) = self.pages.get_mut(&scrubbed.number) else {
            return Ok(());
        };
        let reply = page.replies.get(&scrubbed.copy);
        if !matches!(reply, Some(ReplicaReply::Waiting(stream)) if *stream == scrubbed.stream) {
            return Ok(());
        }
        let differs = match scrubbed.same {
            true => BTreeMap::new(),
            false if page.has_outcomes => page.differing_outcomes(step, &scrubbed)?,
            false => page.differences(step, &scrubbed)?,
        };
        page.replies.insert(
            scrubbed.copy,
            ReplicaReply::Received(scrubbed.stream, differs),
        );
        self.finish(step.now, streams, step.out);
        Ok(())
    }

    /// Completes the pages for which all followers have responded or the deadline has passed. Responds to their
    /// callers, and records which replicas need repair.
    pub fn finish(&mut self, now: Instant, streams: &Streams, out: &mut Vec<Effect>) {
        if self.pages.is_empty() {
            return;
        }
        let is_over = |page: &PageScrub| page.is_answered() || now >= page.deadline;
        let pages = std::mem::take(&mut self.pages).into_iter();
        let (over, open): (BTreeMap<_, _>, _) = pages.partition(|(_, page)| is_over(page));
        self.pages = open;
        for page in over.into_values() {
            let vote = page.vote();
            for replica in &vote.minority {
                // A follower that has resubscribed since may have different contents by now.
                let stream = streams.stream_of(*replica);
                if matches!(page.replies.get(replica), Some(ReplicaReply::Received(replied_on, _)) if *replied_on == stream)
                {
                    self.differing.insert(*replica);
                }
            }
            self.majority.extend(vote.majority);
            out.push(Effect::Scrubbed {
                caller: page.caller,
                response: Ok(page.result(vote.outvoted)),
            });
        }
    }

    /// Advances the repairs. Called once per heartbeat interval. An outvoted follower is demoted to joining, and then
    /// gets no records until it starts a snapshot. An outvoted primary requests a hand-over.
    pub fn repair(&mut self, step: &mut Step<'_>, streams: &mut Streams, tracker: &mut Tracker) {
        let assignment = step.local.assignment();
        let (secondaries, joining) = (&assignment.secondaries, &assignment.joining);
        if step.local.is_damaged() {
            // This replica was promoted only because no other was available. Any secondary that follows can take over.
            self.majority.extend(secondaries);
        }
        self.differing
            .retain(|replica| assignment.has_follower(*replica));
        let is_repaired =
            |replica: ReplicaId| !self.differing.contains(&replica) && !joining.contains(&replica);
        if self.repairing.is_none_or(is_repaired) {
            self.repairing = self.differing.first().copied();
        }
        self.majority
            .retain(|replica| secondaries.contains(replica));
        // A primary that is known to be wrong must not be the source of a rebuild.
        let needs_repair =
            |replica: &ReplicaId| self.differing.contains(replica) && self.majority.is_empty();
        if let Some(replica) = self.repairing.filter(needs_repair) {
            match secondaries.contains(&replica) {
                true => step
                    .out
                    .push(Effect::Request(too_far_behind(step.local, replica))),
                false => {
                    streams.forget(replica);
                    tracker.forget(replica);
                }
            }
        }
        let targets = self.majority.iter().copied().filter(|replica| {
            let set = assignment.in_sync.as_ref();
            let member = set.is_none_or(|set| set.members.contains(replica));
            member && tracker.is_following(step.local, *replica, step.now)
        });
        let targets: Vec<ReplicaId> = targets.collect();
        if !targets.is_empty() {
            let to = targets[self.hand_overs % targets.len()];
            self.hand_overs += 1;
            let epoch = assignment.epoch;
            step.out
                .push(Effect::Request(AssignmentRequest::HandOver { epoch, to }));
        }
    }

    /// Returns whether a subscribing follower still must be rebuilt. `is_rebuilding` means that its snapshot has
    /// started, which clears the requirement.
    pub fn update_rebuild(&mut self, replica: ReplicaId, is_rebuilding: bool) -> bool {
        if is_rebuilding {
            self.differing.remove(&replica);
        }
        self.differing.contains(&replica)
    }

    /// Fails all scrubs in progress, because the primary is stepping down.
    pub fn abort(self, failure: &Failure, out: &mut Vec<Effect>) {
        out.extend(self.pages.into_values().map(|page| Effect::Scrubbed {
            caller: page.caller,
            response: Err(failure.clone()),
        }));
    }
}

impl PageScrub {
    fn is_answered(&self) -> bool {
        let waits = |reply: &ReplicaReply| matches!(reply, ReplicaReply::Waiting(_));
        !self.replies.values().any(waits)
    }

    fn entry(&self, key: &[u8]) -> Option<&ScrubEntry> {
        let at = self.entries.binary_search_by(|e| e.key[..].cmp(key)).ok()?;
        Some(&self.entries[at])
    }

    /// Returns the keys on which the follower differs in a way that concurrent writes cannot explain.
    fn differences(&self, step: &Step<'_>, scrubbed: &Scrubbed) -> Result<Differences, StoreError> {
        let mut differs = BTreeMap::new();
        for theirs in &scrubbed.entries {
            let same = match self.entry(&theirs.key) {
                Some(mine) if mine.pair == theirs.pair => mine.digest == theirs.digest,
                // The object is fine if it was written after the primary's page was read.
                _ => theirs.pair > self.from,
            };
            if !same {
                differs.insert(theirs.key.clone(), Some(theirs.clone()));
            }
        }
        let listed: BTreeSet<&Bytes> = scrubbed.entries.iter().map(|entry| &entry.key).collect();
        let upto = scrubbed.entries.last().map(|entry| &entry.key);
        for mine in &self.entries {
            let beyond = scrubbed.more && upto.is_none_or(|upto| mine.key > *upto);
            // The follower may lack the object because of a later deletion. That can be checked here only if this disk
            // is not behind the follower.
            if listed.contains(&mine.key) || beyond || step.local.visible() < scrubbed.at {
                continue;
            }
            let (shard, generation) = (step.shard(), step.local.generation());
            let current = step.stored.object(shard, generation, &mine.key)?;
            let unchanged = current.is_some_and(|object| object.last.pair == mine.pair);
            if unchanged {
                differs.insert(mine.key.clone(), None);
            }
        }
        Ok(differs)
    }

    /// Like `differences`, for dedup entries. The follower has read its entries after the page and before now. So an entry
    /// that is still as in the page must be the same there, unless it has come and gone in between.
    fn differing_outcomes(
        &self,
        step: &Step<'_>,
        scrubbed: &Scrubbed,
    ) -> Result<Differences, StoreError> {
        let listed: BTreeMap<_, _> = scrubbed.entries.iter().map(|it| (&it.key, it)).collect();
        let upto = scrubbed
            .entries
            .last()
            .map(|it| &it.key)
            .filter(|_| scrubbed.more);
        let own = self
            .entries
            .iter()
            .filter(|it| upto.is_none_or(|upto| it.key <= upto));
        let mut differs = BTreeMap::new();
        for ScrubEntry { key, pair, .. } in own.chain(&scrubbed.entries) {
            let (mine, theirs) = (self.entry(key), listed.get(key).copied());
            let Some(id) = request_of(key).filter(|_| mine != theirs) else {
                continue;
            };
            // The position in a client's state is not that of its last change, and the state goes when the session ends.
            let is_permanent = id.client == ClientId(0)
                || id.client.is_uuid_v7() && step.clients.session(id.client) == ClientSession::Open;
            let may_be_new = *pair > self.from || id.sequence == Sequence(0) && !is_permanent;
            let current = step.dedup(id)?.map(|(_, it)| outcome_entry(id, &it).0);
            if current.as_ref() == mine && (mine.is_some() || !may_be_new) {
                differs.insert(key.clone(), theirs.cloned());
            }
        }
        Ok(differs)
    }

    /// Counts, for each key on which a follower differs, the replicas that agree with each other.
    fn vote(&self) -> VoteResult {
        let mut votes: BTreeMap<&Bytes, BTreeMap<&Option<ScrubEntry>, BTreeSet<ReplicaId>>> =
            BTreeMap::new();
        let (mut responded, mut missing) = (0, 0);
        for (replica, reply) in &self.replies {
            let ReplicaReply::Received(_, differs) = reply else {
                missing += 1;
                continue;
            };
            responded += 1;
            for (key, theirs) in differs {
                let voters = votes.entry(key).or_default().entry(theirs).or_default();
                voters.insert(*replica);
            }
        }
        let mut result = VoteResult::default();
        for (key, others) in votes {
            let against: usize = others.values().map(BTreeSet::len).sum();
            let with_the_primary = 1 + responded - against;
            let most = others.values().map(BTreeSet::len).max().unwrap_or(0);
            if most > with_the_primary {
                result.outvoted.insert(key.clone());
                let majority = others.into_values().filter(|voters| voters.len() == most);
                result.majority.extend(majority.flatten());
                continue;
            }
            // This group loses if it stays smaller than the primary's group even with all missing votes.
            let lost = |voters: &BTreeSet<ReplicaId>| {
                voters.len() + missing < with_the_primary + usize::from(self.primary_wins)
            };
            result
                .minority
                .extend(others.into_values().filter(lost).flatten());
        }
        result
    }

    fn result(self, outvoted: BTreeSet<Bytes>) -> ScrubbedPage {
        let to_result = |reply: ReplicaReply| match reply {
            ReplicaReply::Skipped | ReplicaReply::Waiting(_) => ScrubbedReplica::NotCompared,
            ReplicaReply::Received(_, differs) if differs.is_empty() => ScrubbedReplica::Same,
            ReplicaReply::Received(_, differs) => ScrubbedReplica::Differs {
                objects: differs.len() as u64,
                keys: differs.into_keys().take(SCRUB_KEYS_TOLD_MAX).collect(),
            },
        };
        ScrubbedPage {
            next: self.next,
            objects: if self.has_outcomes {
                0
            } else {
                self.entries.len() as u64
            },
            bytes: self.bytes,
            copies: self
                .replies
                .into_iter()
                .map(|(c, a)| (c, to_result(a)))
                .collect(),
            primary_differs: outvoted.into_iter().take(SCRUB_KEYS_TOLD_MAX).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{NodeId, StoreId};

    fn copy(n: u64) -> ReplicaId {
        ReplicaId {
            node: NodeId(n),
            store: StoreId(n.into()),
        }
    }

    /// Votes on one key. Each character is a follower: `s` agrees with the primary, `-` did not respond, and any other
    /// letter is a different value.
    fn vote(followers: &str) -> (bool, Vec<u64>, Vec<u64>) {
        vote_with(followers, true)
    }

    fn vote_with(followers: &str, primary_wins: bool) -> (bool, Vec<u64>, Vec<u64>) {
        let key = Bytes::from_static(b"k");
        let replies = followers.chars().zip(1..).map(|(what, n)| {
            let other = ScrubEntry {
                key: key.clone(),
                pair: LogPosition::new(1, 1),
                digest: u64::from(what),
            };
            let reply = match what {
                's' => ReplicaReply::Received(1, BTreeMap::new()),
                '-' => ReplicaReply::Waiting(1),
                _ => ReplicaReply::Received(1, BTreeMap::from([(key.clone(), Some(other))])),
            };
            (copy(n), reply)
        });
        let page = PageScrub {
            caller: Caller(1),
            deadline: Instant::ZERO,
            primary_wins,
            has_outcomes: false,
            from: LogPosition::ZERO,
            next: None,
            entries: Vec::new(),
            bytes: 0,
            replies: replies.collect(),
        };
        let VoteResult {
            outvoted,
            majority,
            minority: wrong,
        } = page.vote();
        let nodes =
            |replicas: BTreeSet<ReplicaId>| replicas.iter().map(|copy| copy.node.0).collect();
        (!outvoted.is_empty(), nodes(majority), nodes(wrong))
    }

    #[test]
    fn a_tie_rebuilds_no_replica() {
        for tie in ["x", "xy", "xxs", "x-s"] {
            assert_eq!(vote_with(tie, false), (false, vec![], vec![]), "{tie}");
        }
        assert_eq!(vote_with("xs", false), (false, vec![], vec![1]));
    }

    #[test]
    fn minority_is_wrong_and_the_operator_can_let_the_primary_win_ties() {
        assert_eq!(vote("ss"), (false, vec![], vec![]));
        assert_eq!(vote("xs"), (false, vec![], vec![1]));
        assert_eq!(vote("xx"), (true, vec![1, 2], vec![]));
        assert_eq!(vote("x"), (false, vec![], vec![1]), "the primary's holds");
        assert_eq!(vote("xy"), (false, vec![], vec![1, 2]));
        assert_eq!(vote("xxs"), (false, vec![], vec![1, 2]), "as many");
        assert_eq!(vote("xxss"), (false, vec![], vec![1, 2]));
        assert_eq!(vote("xxxs"), (true, vec![1, 2, 3], vec![]));
        assert_eq!(vote("xxxsy"), (true, vec![1, 2, 3], vec![]));
    }

    #[test]
    fn no_follower_is_wrong_while_a_missing_vote_could_make_it_right() {
        assert_eq!(vote("x-"), (false, vec![], vec![]));
        assert_eq!(vote("x-s"), (false, vec![], vec![1]));
        assert_eq!(vote("xx-s"), (false, vec![], vec![]));
        assert_eq!(vote("xx-"), (true, vec![1, 2], vec![]));
    }
}
