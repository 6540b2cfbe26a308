//! Describes the cluster's current problems, each with its remedy.
//!
//! The status, the admin page and the leader's health conditions all show this one list, so they agree. Every advised
//! command is complete, and one that can lose data only shows a preview. The tests in `node/tests/live/failure_states`
//! run the commands as printed.

mod clocks;
mod disks;
mod members;
mod primaries;
mod replicas;
mod transactions;
mod unreplicated;

pub use members::{MAJORITY, no_majority};
pub use primaries::has_live_primary;
pub use replicas::{is_below_min_in_sync, is_under_replicated};
pub use transactions::transactions_in_doubt;

use std::collections::BTreeSet;
use understudy_proto::shell::commands_in;
use understudy_proto::v1::Problem;
use understudy_proto::{NodeId, ReplicaId};
use understudy_protocol::control::NodeProblems;
use understudy_protocol::tables::{NodeRow, NodeState, Tables};

/// The maximum number of problems per condition, and of nodes per problem, which keeps the status on one page.
const LISTED_MAX: usize = 8;

/// The state of the cluster as the leader sees it.
pub struct Observed<'a> {
    pub tables: &'a Tables,
    /// The managers that do not respond to the leader.
    pub silent: &'a [u64],
    pub reported: &'a NodeProblems,
}

/// Returns one text for each problem of one kind.
type Check = fn(&Observed<'_>) -> Vec<String>;

/// The health conditions with their checks, causes before effects.
const CHECKS: [(&str, Check); 12] = [
    ("managers", members::silent_managers),
    ("nodes", members::unusable_nodes),
    ("disks", disks::unusable_disks),
    ("clocks", clocks::wrong_clocks),
    ("primaries", primaries::missing_primaries),
    ("choices", primaries::needed_promotions),
    ("in_sync", replicas::too_few_in_sync),
    ("copies", replicas::missing_replicas),
    ("sites", replicas::missing_sites),
    ("transactions", transactions::stuck_transactions),
    ("cuts", unreplicated::open_cuts),
    ("conflicts", unreplicated::open_conflicts),
];

/// Returns the names of all conditions that [`find_problems`] can report.
pub fn conditions() -> impl Iterator<Item = &'static str> {
    CHECKS.into_iter().map(|(condition, _)| condition)
}

pub fn find_problems(observed: &Observed<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (condition, check) in CHECKS {
        let mut texts = check(observed);
        if texts.len() > LISTED_MAX {
            let more = texts.drain(LISTED_MAX..).count();
            texts.push(format!("{more} more problems of the condition '{condition}' are listed when these are solved"));
        }
        problems.extend(texts.into_iter().map(|text| problem(condition, text)));
    }
    problems
}

pub fn problem(condition: &str, text: String) -> Problem {
    Problem {
        condition: condition.to_string(),
        commands: commands_in(&text).map(str::to_string).collect(),
        text,
    }
}

/// Returns the replica's node, unless that node has another store now.
fn node_of(tables: &Tables, replica: ReplicaId) -> Option<&NodeRow> {
    let node = tables.node(replica.node);
    node.filter(|node| node.copy() == replica && node.state != NodeState::Removed)
}

/// Returns whether the replica's node is down, or its store was replaced or declared lost. Drastic remedies depend on
/// this and not on [`is_away`], because a suspect node may be back in a moment.
fn is_down(tables: &Tables, replica: ReplicaId) -> bool {
    tables.is_lost(replica)
        || node_of(tables, replica).is_none_or(|node| node.state == NodeState::Down)
}

fn is_away(node: &NodeRow) -> bool {
    matches!(node.state, NodeState::Suspect | NodeState::Down)
}

/// Returns the nodes that are away, and would bring one of these replicas back.
fn nodes_to_start(tables: &Tables, replicas: impl Iterator<Item = ReplicaId>) -> BTreeSet<NodeId> {
    let may_return = |replica: &ReplicaId| {
        !tables.is_lost(*replica) && node_of(tables, *replica).is_some_and(is_away)
    };
    replicas
        .filter(may_return)
        .map(|replica| replica.node)
        .collect()
}

fn node_names(tables: &Tables, nodes: &BTreeSet<NodeId>) -> String {
    let names = nodes.iter().take(LISTED_MAX);
    let names: Vec<String> = names.map(|id| tables.describe_node(*id)).collect();
    match nodes.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Returns the remedy for a store that may never return. The command names the store and not only its node, so it stays
/// correct if the node comes back with a new disk before the operator runs it.
fn declare_lost_advice(ReplicaId { node, store }: ReplicaId) -> String {
    format!("if the disk is gone for good, run `understudy cluster declare-lost {node} {store}`")
}
