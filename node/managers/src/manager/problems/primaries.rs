//! Describes the shards without a primary, and whether their failovers can finish without the operator.

use super::{Observed, is_down, node_names, node_of, nodes_to_start};
use std::collections::BTreeMap;
use understudy_protocol::tables::{NodeState, ShardRow, Tables};

/// The reason why a shard has no primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// No replica runs, so not even a forced promotion is possible.
    NoCopy,
    /// The running replicas may lack acknowledged writes.
    NoCandidate,
    /// A recovery of the managers has left the choice to the operator, and no missing replica can return.
    Unchosen,
    /// The old primary and all its witnesses are unreachable, so the primary may still hold their lease.
    NoWitness,
    Unplaced,
    FailingOver,
}

/// Returns whether the shard has a primary that can be expected to respond.
pub fn has_live_primary(tables: &Tables, row: &ShardRow) -> bool {
    let node = row.primary.and_then(|it| node_of(tables, it.copy()));
    row.begun.is_none()
        && node.is_some_and(|node| matches!(node.state, NodeState::Up | NodeState::Draining))
}

pub(super) fn missing_primaries(observed: &Observed<'_>) -> Vec<String> {
    let tables = observed.tables;
    let describe = |(cause, rows): (Cause, Vec<&ShardRow>)| {
        let why = match cause {
            Cause::NoCopy => "none of their copies is running",
            Cause::NoCandidate => "the running copies may lack acknowledged writes",
            Cause::Unchosen => "the recovery of the managers has left the choice to the operator",
            Cause::NoWitness => {
                "the old primary may still hold a lease from copies that are unreachable too"
            }
            Cause::Unplaced => {
                "they are not placed yet, which needs a running node at one of their sites"
            }
            Cause::FailingOver => "their failover has not finished",
        };
        let away = nodes_to_start(tables, rows.iter().flat_map(|row| row.complete_replicas()));
        let advice = match (away.is_empty(), cause) {
            (false, _) => format!(": start {}", node_names(tables, &away)),
            (true, Cause::NoCopy) => {
                ": bring back one of their old disks, or restore a backup".to_string()
            }
            (true, _) => String::new(),
        };
        format!(
            "{} of {} shards have no primary, because {why}{advice}; `understudy cluster shards --all` lists the shards",
            rows.len(),
            tables.shards().len()
        )
    };
    by_cause(tables).into_iter().map(describe).collect()
}

pub(super) fn needed_promotions(observed: &Observed<'_>) -> Vec<String> {
    let describe = |(cause, rows): (Cause, Vec<&ShardRow>)| {
        let advice = match cause {
            Cause::NoCandidate => {
                "if their other copies are gone for good, run `understudy cluster promote --all`"
            }
            Cause::NoWitness => {
                "if their old primaries have certainly stopped, run `understudy cluster promote --all --old-primaries-stopped`"
            }
            Cause::Unchosen => "run `understudy cluster promote --all`",
            Cause::NoCopy | Cause::Unplaced | Cause::FailingOver => return None,
        };
        let (count, total) = (rows.len(), observed.tables.shards().len());
        Some(format!(
            "{count} of {total} shards wait for the operator's choice: {advice}"
        ))
    };
    by_cause(observed.tables)
        .into_iter()
        .filter_map(describe)
        .collect()
}

fn by_cause(tables: &Tables) -> BTreeMap<Cause, Vec<&ShardRow>> {
    let mut groups: BTreeMap<Cause, Vec<&ShardRow>> = BTreeMap::new();
    let rows = tables.shards().values();
    for row in rows.filter(|row| !has_live_primary(tables, row)) {
        groups.entry(cause(tables, row)).or_default().push(row);
    }
    groups
}

fn cause(tables: &Tables, row: &ShardRow) -> Cause {
    let Some(primary) = row.primary else {
        return Cause::Unplaced;
    };
    let down = |replica| is_down(tables, replica);
    let may_run_unseen =
        down(primary.copy()) && !tables.has_ended(primary) && !row.primary_is_stopped();
    let lacks_witness = !row.witnesses.is_empty() && row.witnesses.iter().copied().all(down);
    if row.copies().all(down) {
        Cause::NoCopy
    } else if row.begun.is_none() {
        Cause::FailingOver
    } else if may_run_unseen && lacks_witness {
        Cause::NoWitness
    } else if row.awaits_operator() && nodes_to_start(tables, row.complete_replicas()).is_empty() {
        Cause::Unchosen
    } else if row.awaits_operator() || row.promotable().all(down) {
        Cause::NoCandidate
    } else {
        Cause::FailingOver
    }
}
