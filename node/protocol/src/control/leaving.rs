//! How a node stops: when it gives up its primaries, and when it may end.
//!
//! Others take over what it is primary of. Where nobody does, because all stop, it writes no more, and stays until its copies have
//! its last record. A copy stays as long: while another node stops as well, and may still write. So may one that is primary of
//! nothing: a node that stopped before it may have handed over to it. So whoever stops first, the last record of each shard is on every copy that
//! was up.
//!
//! Pure: whoever drives it tells the time and what the node sees, and carries out each [`Step`].
//!
//! # The steps
//!
//! A node that is told to stop tells the other nodes in each message that it *stops*, and later that everything is *written*.
//!
//! 1. It hands its primaries over, to nodes that go on. Each waits until the target has everything, and for a quarter of its time also for
//!    the other secondaries; for all of it once the node is at step 2.
//! 2. If none goes on, or nobody takes them for 2.5 s, it writes no more: no lease of its own counts from then on. It goes on sending its
//!    log, until every secondary has everything on its disk, also one that is only about to subscribe. Who gets no further for ten
//!    intervals is not waited for. Then it says *written*. Only then its heartbeats end: in a failover it and its secondaries would be
//!    sealed, and these would get nothing more.
//! 3. Without primaries it stays for a second, or until no other node goes on. Up to then it may be handed a shard. Then it writes no more,
//!    either, and says *written*. It stays a copy while another node stops and may still write. All this ends after four fifths of
//!    `shutdown_timeout_ms`.
//!
//! So when all nodes are stopped within a second, no acknowledged write is on the last primary's disk alone. If that primary handed over,
//! the others have its log, also when they end before one of them hears that it is the next primary. Else a write is acknowledged under a
//! lease, hence before its primary came to step 2, and is in its log then. Each secondary that was up is still there, because of step 3:
//! the primary's node had said that it stops, and not yet that everything is written. So it gets the whole log. After the next start any of
//! them may be promoted, also if the old primary comes back later, and nothing is cut off. A copy for which the time was too short lacks
//! the rest, and so does one that has not heard of the last promotion because the managers ended first. A node that dies while it stops
//! ends its streams. Then it is a failover like any other.

use crate::time::{Duration, Instant};

/// When nobody takes a primary for so long, nobody will. Longer than a hand-over may take (1 s) and the wait before it is tried again
/// (1 s).
const NOBODY_TAKES_THEM: Duration = Duration::from_millis(2_500);
/// So long a node with copies stays to hear whether others stop as well: nobody tells all of them at the same moment.
const STAY: Duration = Duration::from_millis(1_000);

/// What a node tells the others of its own stop.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u32)]
pub enum Stage {
    /// It goes on; also what a version says that knows no stages.
    #[default]
    Serving = 0,
    /// It stops, and may still write, if only as the primary that it is about to be.
    Stopping = 1,
    /// It writes nothing any more that a copy that is up does not have.
    Written = 2,
}

impl Stage {
    /// From a message; a later version may have more.
    pub fn told(number: u32) -> Stage {
        match number {
            0 => Stage::Serving,
            1 => Stage::Stopping,
            _ => Stage::Written,
        }
    }
}

/// What a node that stops sees.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    pub now: Instant,
    /// Shards of which it acts as primary.
    pub primaries: usize,
    /// Those whose copies lack something of it. Asked only once it writes no more.
    pub lacking: usize,
    /// Other nodes that are up and go on.
    pub serving: usize,
    /// Other nodes that stop, and may still write.
    pub writing: usize,
}

/// What the node does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Look again soon.
    Wait,
    /// Act as primary no more, whatever the tables say; then look again.
    WriteNoMore,
    End,
}

/// One node that stops.
#[derive(Debug)]
pub struct Leaving {
    /// Then it ends, whatever is missing.
    until: Instant,
    /// Up to here others may tell that they stop as well.
    stays: Instant,
    writes: bool,
    /// How few primaries were left, and since when.
    left: usize,
    moved: Instant,
    stage: Stage,
}

impl Leaving {
    /// `follows`: it has copies.
    pub fn new(now: Instant, limit: Duration, follows: bool) -> Leaving {
        Leaving {
            until: now + limit,
            stays: if follows { now + STAY } else { now },
            writes: true,
            left: usize::MAX,
            moved: now,
            stage: Stage::Stopping,
        }
    }

    /// What to tell the others.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    pub fn next(&mut self, seen: &Seen) -> Step {
        let over = seen.now >= self.until;
        if !self.writes {
            if seen.lacking == 0 {
                self.stage = Stage::Written;
            }
            return match over || (seen.lacking == 0 && seen.writing == 0) {
                true => Step::End,
                false => Step::Wait,
            };
        }
        if seen.primaries < self.left {
            (self.left, self.moved) = (seen.primaries, seen.now);
        }
        let nobody_takes_them = seen.serving == 0 || seen.now >= self.moved + NOBODY_TAKES_THEM;
        let may_go = match seen.primaries {
            0 => seen.serving == 0 || seen.now >= self.stays,
            _ => nobody_takes_them,
        };
        if !over && !may_go {
            return Step::Wait;
        }
        // A shard whose target is lost now may be given back: what was acknowledged here would be cut off.
        self.writes = false;
        Step::WriteNoMore
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(4_000);

    fn seen(ms: u64, primaries: usize, lacking: usize, serving: usize, writing: usize) -> Seen {
        Seen {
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
        assert_eq!(node.next(&seen(1_000, 0, 0, 2, 0)), Step::WriteNoMore);
        assert_eq!(node.next(&seen(1_001, 0, 0, 2, 0)), Step::End);
        assert_eq!(node.stage(), Stage::Written);
    }

    #[test]
    fn where_all_stop_a_primary_writes_no_more_and_waits_for_its_copies() {
        let mut node = leaving();
        assert_eq!(node.next(&seen(0, 1, 0, 2, 0)), Step::Wait);
        assert_eq!(node.next(&seen(10, 1, 0, 0, 0)), Step::WriteNoMore);
        assert_eq!(node.next(&seen(20, 1, 1, 0, 0)), Step::Wait);
        assert_eq!(node.stage(), Stage::Stopping);
        assert_eq!(node.next(&seen(30, 1, 0, 0, 0)), Step::End);
        assert_eq!(node.stage(), Stage::Written);
    }

    #[test]
    fn a_copy_stays_while_a_node_that_stops_may_write() {
        let mut node = leaving();
        assert_eq!(node.next(&seen(0, 0, 0, 2, 0)), Step::Wait);
        assert_eq!(node.next(&seen(990, 0, 0, 1, 1)), Step::Wait);
        assert_eq!(node.next(&seen(1_000, 0, 0, 1, 1)), Step::WriteNoMore);
        assert_eq!(node.next(&seen(2_500, 0, 0, 0, 1)), Step::Wait);
        assert_eq!(node.next(&seen(2_510, 0, 0, 0, 0)), Step::End);
    }

    #[test]
    fn who_may_be_handed_a_shard_while_it_stops_is_waited_for() {
        let (mut second, mut third) = (leaving(), leaving());
        // The first has handed over to the second, which does not know it yet.
        assert_eq!(second.next(&seen(0, 0, 0, 1, 0)), Step::Wait);
        let told = |node: &Leaving| usize::from(node.stage() == Stage::Stopping);
        assert_eq!(
            third.next(&seen(5, 0, 0, 0, told(&second))),
            Step::WriteNoMore
        );
        assert_eq!(third.next(&seen(6, 0, 0, 0, told(&second))), Step::Wait);
        // Now it does, and writes until it hears that the third stops, too.
        assert_eq!(second.next(&seen(10, 1, 0, 0, 0)), Step::WriteNoMore);
        assert_eq!(second.next(&seen(11, 1, 1, 0, 0)), Step::Wait);
        assert_eq!(third.next(&seen(12, 0, 0, 0, told(&second))), Step::Wait);
        assert_eq!(second.next(&seen(20, 1, 0, 0, 0)), Step::End);
        assert_eq!(third.next(&seen(21, 0, 0, 0, told(&second))), Step::End);
    }

    #[test]
    fn nodes_without_primaries_do_not_wait_for_one_another() {
        let (mut one, mut other) = (leaving(), leaving());
        assert_eq!(one.next(&seen(0, 0, 0, 0, 1)), Step::WriteNoMore);
        assert_eq!(other.next(&seen(0, 0, 0, 0, 1)), Step::WriteNoMore);
        assert_eq!(one.next(&seen(1, 0, 0, 0, 1)), Step::Wait);
        assert_eq!(one.stage(), Stage::Written);
        assert_eq!(other.next(&seen(2, 0, 0, 0, 0)), Step::End);
    }

    #[test]
    fn nobody_waits_for_ever() {
        let mut node = leaving();
        assert_eq!(node.next(&seen(0, 3, 0, 1, 0)), Step::Wait);
        assert_eq!(node.next(&seen(2_400, 2, 0, 1, 0)), Step::Wait);
        assert_eq!(node.next(&seen(3_990, 2, 0, 1, 0)), Step::Wait);
        assert_eq!(node.next(&seen(4_000, 2, 0, 1, 0)), Step::WriteNoMore);
        assert_eq!(node.next(&seen(4_010, 2, 2, 1, 1)), Step::End);
        let mut stuck = leaving();
        assert_eq!(stuck.next(&seen(0, 3, 0, 1, 0)), Step::Wait);
        assert_eq!(stuck.next(&seen(2_500, 3, 0, 1, 0)), Step::WriteNoMore);
    }

    #[test]
    fn a_node_without_copies_or_without_others_ends_at_once() {
        let mut alone = leaving();
        assert_eq!(alone.next(&seen(0, 1, 0, 0, 0)), Step::WriteNoMore);
        assert_eq!(alone.next(&seen(1, 1, 0, 0, 0)), Step::End);
        let mut empty = Leaving::new(Instant::ZERO, LIMIT, false);
        assert_eq!(empty.next(&seen(0, 0, 0, 2, 0)), Step::WriteNoMore);
    }
}
