//! Decides whether a damaged store can be discarded. Its node then starts with an empty store, which is filled from
//! other replicas.
//!
//! Several stores may be damaged at once, and they must not all be discarded by relying on each other. So each process
//! first marks its store as damaged in its node's row in the managers' tables, and decides only on tables that show
//! this mark. Replicas on marked stores do not count as fallbacks. If all replicas of a shard are on damaged stores,
//! the store that was marked last finds no fallback, and is kept.

use crate::tables::{NodeRow, NodeState, ShardRow};
use std::fmt;
use understudy_proto::ids::{NodeId, ProcessId, ReplicaId, ShardId};

/// The reason why a damaged store cannot be discarded yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StillNeeded {
    /// The tables do not mark the store as damaged yet.
    NotMarked,
    /// The store holds the shard's primary.
    Primary(ShardId),
    /// A failover is in progress, or an open cut (an unresolved failover) waits for orphans that the store may hold.
    Unsettled(ShardId),
    /// Another replica of the shard is being filled.
    Filling(ShardId),
    /// No other replica is complete, up, and on an undamaged store.
    Alone(ShardId),
}

/// Returns why the store is still needed, according to one snapshot of the tables. `None` means that it can be
/// discarded if it holds no orphans.
pub fn still_needed<'a>(
    me: ProcessId,
    rows: impl IntoIterator<Item = (ShardId, &'a ShardRow)>,
    node: impl Fn(NodeId) -> Option<&'a NodeRow>,
) -> Option<StillNeeded> {
    let marked = node(me.node).is_some_and(|row| row.process() == me && row.store_damaged);
    if !marked {
        return Some(StillNeeded::NotMarked);
    }
    let is_up = |replica: &ReplicaId| node(replica.node).is_some_and(|row| is_up(row, *replica));
    let is_sound = |replica: &ReplicaId| node(replica.node).is_some_and(|row| !row.store_damaged);
    let me = me.copy();
    rows.into_iter().find_map(|(shard, row)| {
        if row.is_in_open_cut(me) {
            return Some(StillNeeded::Unsettled(shard));
        }
        if !row.has_replica(me) {
            return None;
        }
        let others = |replica: &ReplicaId| *replica != me && is_up(replica);
        let is_filling = row.joining.difference(&row.leaving).any(others);
        let is_fallback = |replica: ReplicaId| others(&replica) && is_sound(&replica);
        if row.primary.map(ProcessId::copy) == Some(me) {
            Some(StillNeeded::Primary(shard))
        } else if row.begun.is_some() {
            Some(StillNeeded::Unsettled(shard))
        } else if is_filling {
            Some(StillNeeded::Filling(shard))
        } else if !row.candidates().any(is_fallback) {
            Some(StillNeeded::Alone(shard))
        } else {
            None
        }
    })
}

fn is_up(row: &NodeRow, replica: ReplicaId) -> bool {
    row.copy() == replica && matches!(row.state, NodeState::Up | NodeState::Draining)
}

impl fmt::Display for StillNeeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StillNeeded::NotMarked => {
                write!(f, "the managers' tables do not say yet that it is damaged")
            }
            StillNeeded::Primary(shard) => write!(f, "shard {shard} has its primary there"),
            StillNeeded::Unsettled(shard) => {
                write!(
                    f,
                    "shard {shard} is failing over, or waits for records that the store may hold"
                )
            }
            StillNeeded::Filling(shard) => {
                write!(f, "another copy of shard {shard} is being filled")
            }
            StillNeeded::Alone(shard) => {
                write!(
                    f,
                    "shard {shard} has no other complete copy on a sound store"
                )
            }
        }
    }
}
