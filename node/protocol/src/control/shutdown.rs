//! A node's graceful shutdown: when it stops acting as primary, and when it may exit.
//!
//! Other nodes take over its primaries. If none can, because all are stopping, the node stops writing and stays until
//! the replicas have its last record. A node with replicas stays while another stopping node may still write. That
//! includes a node without primaries, because a node that stopped earlier may have handed a shard to it. So in any
//! order of stops, each shard's last record reaches every replica that was up.
//!
//! The logic is pure: the driver passes in the time and its observations, and carries out each [`Step`].
//!
//! # The steps
//!
//! A stopping node announces its stage in each message to other nodes: first *stopping*, later *written*.
//!
//! 1. The node hands its primaries over to nodes that keep serving. Each hand-over waits until the target has the whole
//!    log. It also waits for the other secondaries, for a quarter of its time limit, or for all of it once the node is
//!    at step 2.
//! 2. If no node keeps serving, or none takes a primary for 2.5 s, the node stops writing and ignores its leases. It
//!    keeps sending its log until every secondary has all of it on disk, including one that is only about to subscribe.
//!    A secondary that makes no progress for ten intervals is not waited for. Then the node announces *written*. Only
//!    then do its heartbeats stop, because a failover would seal the node and its secondaries, which would then receive
//!    nothing more.
//! 3. Without primaries, the node stays for a second, or until no other node keeps serving. Until then it may be handed
//!    a shard. Then it also stops writing, and announces *written*. It remains a replica while another stopping node
//!    may still write. The whole shutdown ends after four fifths of `shutdown_timeout_ms`.
//!
//! So if all nodes are stopped within a second, no acknowledged write is only on the last primary's disk. If that
//! primary handed over, the others have its log, even if they exit before one of them learns that it is the next
//! primary. Otherwise the write was acknowledged under a lease, so it was in the log before the primary reached step 2.
//! By step 3, each secondary that was up is still running, because the primary's node has announced *stopping* but not
//! yet *written*. So it receives the whole log. After the next start any of them may be promoted without orphaning
//! records, even if the old primary returns later.
//!
//! A replica lacks the end of the log if the time ran out, or if it never learned of the last promotion because the
//! managers stopped first. If a node crashes during its shutdown, its streams close and an ordinary failover follows.

use crate::time::{Duration, Instant};

/// The node stops waiting for hand-overs if none succeeds for this long. This exceeds a hand-over's limit (1 s) plus
/// the delay before a retry (1 s).
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The time that a node with replicas waits to learn whether other nodes are stopping too. Nodes never get their stop
/// signals at the same moment.
const LINGER: Duration = Duration::from_millis(1_000);

/// The shutdown stage that a node announces to other nodes.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u32)]
pub enum Stage {
    /// The node is not stopping. Versions that predate stages also send this value.
    #[default]
    Serving = 0,
    /// The node is stopping but may still write, possibly as the target of a hand-over.
    Stopping = 1,
    /// The node has stopped writing, and every replica that is up has all its writes.
    Written = 2,
}

impl Stage {
    /// Decodes a stage from a message. Unknown values from later versions count as `Written`.
    pub fn from_wire(number: u32) -> Stage {
        match number {
            0 => Stage::Serving,
            1 => Stage::Stopping,
            _ => Stage::Written,
        }
    }
}

/// The state that a stopping node observes.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    pub now: Instant,
    /// The number of shards for which the node acts as primary.
    pub primaries: usize,
    /// The number of those shards whose replicas lack records. Only used after the node has stopped writing.
    pub lacking: usize,
    /// The number of other nodes that are up and not stopping.
    pub serving: usize,
    /// The number of other nodes that are stopping and may still write.
    pub writing: usize,
}

/// The node's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Poll again soon.
    Wait,
    /// Stop acting as primary, regardless of the tables, and poll again.
    StopWriting,
    End,
}

/// The shutdown state of one node.
#[derive(Debug)]
pub struct Leaving {
    /// The time at which the node exits unconditionally.
    deadline: Instant,
    /// The end of the wait for other nodes to announce their own shutdown.
    linger_until: Instant,
    may_write: bool,
    /// The lowest number of remaining primaries so far. `fewest_at` is the time at which it was reached.
    fewest: usize,
    fewest_at: Instant,
    stage: Stage,
}

impl Leaving {
    /// Starts a shutdown that takes at most `limit`.
    pub fn new(now: Instant, limit: Duration, has_replicas: bool) -> Leaving {
        Leaving {
            deadline: now + limit,
            linger_until: if has_replicas { now + LINGER } else { now },
            may_write: true,
            fewest: usize::MAX,
            fewest_at: now,
            stage: Stage::Stopping,
        }
    }

    /// Returns the stage to announce to other nodes.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    pub fn next(&mut self, state: &Observation) -> Step {
        let timed_out = state.now >= self.deadline;
        if !self.may_write {
            if state.lacking == 0 {
                self.stage = Stage::Written;
            }
            return match timed_out || (state.lacking == 0 && state.writing == 0) {
                true => Step::End,
                false => Step::Wait,
            };
        }
        if state.primaries < self.fewest {
            (self.fewest, self.fewest_at) = (state.primaries, state.now);
        }
        let no_successor = state.serving == 0 || state.now >= self.fewest_at + HAND_OVER_TIMEOUT;
        let may_stop = match state.primaries {
            0 => state.serving == 0 || state.now >= self.linger_until,
            _ => no_successor,
        };
        if !timed_out && !may_stop {
            return Step::Wait;
        }
        // If a hand-over's target is lost now, the shard may return to this node. Writes that it acknowledged then
        // would be orphaned.
        self.may_write = false;
        Step::StopWriting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(4_000);

    fn seen(
        ms: u64,
        primaries: usize,
        lacking: usize,
        serving: usize,
        writing: usize,
    ) -> Observation {
        Observation {
            now: Instant::ZERO + Duration::from_millis(ms),
            primaries,
            lacking,
            serving,
            writing,
        }
    }

    fn leaving() -> Leaving {
        Leaving::new(Instant::ZERO, LIMIT, true)
    }

    #[test]
    fn primaries_are_taken_over_before_a_lone_node_ends() {
        let mut node = leaving();
        assert_eq!(node.next(&seen(0, 2, 0, 2, 0)), Step::Wait);
        assert_eq!(node.stage(), Stage::Stopping);
        assert_eq!(node.next(&seen(100, 0, 0, 2, 0)), Step::Wait);
        assert_eq!(node.next(&seen(1_000, 0, 0, 2, 0)), Step::StopWriting);
        assert_eq!(node.next(&seen(1_001, 0, 0, 2, 0)), Step::End);
        assert_eq!(node.stage(), Stage::Written);
    }

    #[test]
    fn primary_stops_writing_and_waits_for_replicas_if_all_nodes_stop() {
        let mut node = leaving();
        assert_eq!(node.next(&seen(0, 1, 0, 2, 0)), Step::Wait);
        assert_eq!(node.next(&seen(10, 1, 0, 0, 0)), Step::StopWriting);
        assert_eq!(node.next(&seen(20, 1, 1, 0, 0)), Step::Wait);
        assert_eq!(node.stage(), Stage::Stopping);
        assert_eq!(node.next(&seen(30, 1, 0, 0, 0)), Step::End);
        assert_eq!(node.stage(), Stage::Written);
    }

    #[test]
    fn a_replica_stays_while_a_node_that_stops_may_write() {
        let mut node = leaving();
        assert_eq!(node.next(&seen(0, 0, 0, 2, 0)), Step::Wait);
        assert_eq!(node.next(&seen(990, 0, 0, 1, 1)), Step::Wait);
        assert_eq!(node.next(&seen(1_000, 0, 0, 1, 1)), Step::StopWriting);
        assert_eq!(node.next(&seen(2_500, 0, 0, 0, 1)), Step::Wait);
        assert_eq!(node.next(&seen(2_510, 0, 0, 0, 0)), Step::End);
    }

    #[test]
    fn stopping_node_that_may_receive_a_shard_is_waited_for() {
        let (mut second, mut third) = (leaving(), leaving());
        // The first node has handed over to the second, which does not know that yet.
        assert_eq!(second.next(&seen(0, 0, 0, 1, 0)), Step::Wait);
        let writing = |node: &Leaving| usize::from(node.stage() == Stage::Stopping);
        assert_eq!(
            third.next(&seen(5, 0, 0, 0, writing(&second))),
            Step::StopWriting
        );
        assert_eq!(third.next(&seen(6, 0, 0, 0, writing(&second))), Step::Wait);
        // Now the second node is primary, and writes until it learns that the third is stopping too.
        assert_eq!(second.next(&seen(10, 1, 0, 0, 0)), Step::StopWriting);
        assert_eq!(second.next(&seen(11, 1, 1, 0, 0)), Step::Wait);
        assert_eq!(third.next(&seen(12, 0, 0, 0, writing(&second))), Step::Wait);
        assert_eq!(second.next(&seen(20, 1, 0, 0, 0)), Step::End);
        assert_eq!(third.next(&seen(21, 0, 0, 0, writing(&second))), Step::End);
    }

    #[test]
    fn nodes_without_primaries_do_not_wait_for_one_another() {
        let (mut one, mut other) = (leaving(), leaving());
        assert_eq!(one.next(&seen(0, 0, 0, 0, 1)), Step::StopWriting);
        assert_eq!(other.next(&seen(0, 0, 0, 0, 1)), Step::StopWriting);
        assert_eq!(one.next(&seen(1, 0, 0, 0, 1)), Step::Wait);
        assert_eq!(one.stage(), Stage::Written);
        assert_eq!(other.next(&seen(2, 0, 0, 0, 0)), Step::End);
    }

    #[test]
    fn every_wait_has_a_timeout() {
        let mut node = leaving();
        assert_eq!(node.next(&seen(0, 3, 0, 1, 0)), Step::Wait);
        assert_eq!(node.next(&seen(2_400, 2, 0, 1, 0)), Step::Wait);
        assert_eq!(node.next(&seen(3_990, 2, 0, 1, 0)), Step::Wait);
        assert_eq!(node.next(&seen(4_000, 2, 0, 1, 0)), Step::StopWriting);
        assert_eq!(node.next(&seen(4_010, 2, 2, 1, 1)), Step::End);
        let mut stuck = leaving();
        assert_eq!(stuck.next(&seen(0, 3, 0, 1, 0)), Step::Wait);
        assert_eq!(stuck.next(&seen(2_500, 3, 0, 1, 0)), Step::StopWriting);
    }

    #[test]
    fn a_node_without_replicas_or_without_others_ends_at_once() {
        let mut alone = leaving();
        assert_eq!(alone.next(&seen(0, 1, 0, 0, 0)), Step::StopWriting);
        assert_eq!(alone.next(&seen(1, 1, 0, 0, 0)), Step::End);
        let mut empty = Leaving::new(Instant::ZERO, LIMIT, false);
        assert_eq!(empty.next(&seen(0, 0, 0, 2, 0)), Step::StopWriting);
    }
}
