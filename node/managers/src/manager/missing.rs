//! Describes the cluster's current problems, each with a remedy: absent managers and nodes, and the effect on the
//! shards.
//!
//! The same texts appear in `cluster status`, in the leader's log and on its status page.

use std::collections::BTreeSet;
use understudy_proto::{CopyId, NodeId, ShardId};
use understudy_protocol::tables::{NodeRow, NodeState, ShardRow, Tables};

pub const NAMES: &[&str] = &["managers", "nodes", "choices", "primaries", "copies"];

/// One problem of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// One of [`NAMES`].
    pub name: &'static str,
    pub why: String,
}

/// Lists the cluster's problems. `silent` holds the managers that do not respond to the leader. A node is `away` if it
/// is suspect or down.
pub fn find_problems(tables: &Tables, silent: &[u64]) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut report = |name, why| problems.push(Problem { name, why });
    if !silent.is_empty() {
        let ids: Vec<String> = silent.iter().map(u64::to_string).collect();
        report(
            "managers",
            format!(
                "no answer from manager {}: start it, or replace it with `understudy cluster replace --manager {} --by ID@HOST:PORT`",
                ids.join(", "),
                ids[0]
            ),
        );
    }
    let away: Vec<&NodeRow> = tables.nodes().filter(|node| is_away(node.state)).collect();
    let away_text = names(&away);
    let lost = tables
        .nodes()
        .filter(|node| runs_on_lost_store(tables, node));
    let lost: Vec<&NodeRow> = lost.collect();
    let lost_text = names(&lost);
    let no_heartbeat = format!("no heartbeat from {away_text}{}", down_node_hint(&away));
    let no_copies = format!(
        "{lost_text} runs with a store that was declared lost, and gets no copies: `understudy cluster declare-lost` takes it back with \
         --undo, or stop it and empty its directory"
    );
    let reasons = [
        (!away.is_empty(), no_heartbeat),
        (!lost.is_empty(), no_copies),
    ];
    let reasons = reasons
        .into_iter()
        .filter_map(|(applies, why)| applies.then_some(why));
    let reasons: Vec<String> = reasons.collect();
    if !reasons.is_empty() {
        report("nodes", reasons.join("; "));
    }
    let shards = tables.shards();
    let undecided = shards.iter().filter(|(_, entry)| entry.awaits_operator());
    let undecided: Vec<(&ShardId, &ShardRow)> = undecided.collect();
    if let Some((shard, entry)) = undecided.first() {
        let command = promote_command(tables, **shard, entry);
        report(
            "choices",
            format!(
                "{} of {} shards wait for the operator's choice, because copies that did not answer may have more than others: start their \
                 nodes; {command} then shows what that copy lacks",
                undecided.len(),
                shards.len()
            ),
        );
    }
    let leaderless = shards
        .values()
        .filter(|entry| !has_live_primary(tables, entry));
    let leaderless = leaderless.count().saturating_sub(undecided.len());
    if leaderless > 0 {
        let why = match away.is_empty() {
            true => "they are being placed, or their failover waits".to_string(),
            false => format!(
                "no heartbeat from {away_text}, and other copies take over where there are any"
            ),
        };
        report(
            "primaries",
            format!(
                "{leaderless} of {} shards have no primary: {why}; `understudy cluster shards --all` names them",
                shards.len()
            ),
        );
    }
    // Degraded replicas have their own condition (`degraded.rs`).
    let short = shards
        .values()
        .filter(|entry| is_under_replicated(tables, entry, &[]))
        .count();
    if short > 0 {
        let up = tables
            .nodes()
            .filter(|node| node.state == NodeState::Up)
            .count();
        let most_copies = tables
            .namespaces()
            .max_by_key(|row| row.settings.copies)
            .filter(|row| row.settings.copies as usize > up);
        let why = match (away.is_empty(), most_copies) {
            (false, _) => format!("no heartbeat from {away_text}"),
            (true, Some(row)) => format!(
                "only {up} nodes are up: start more, or lower the number of copies with `understudy namespace alter {} --copies {up}`",
                row.name
            ),
            (true, None) => "the missing copies are being created".to_string(),
        };
        report(
            "copies",
            format!(
                "{short} of {} shards have fewer copies than their namespaces want: {why}",
                shards.len()
            ),
        );
    }
    problems
}

/// Returns the remedy for the first node that is down. A node that is only suspect may be back in a moment.
fn down_node_hint(away: &[&NodeRow]) -> String {
    let down = away.iter().find(|node| node.state == NodeState::Down);
    down.map_or_else(String::new, |node| {
        format!(
            ": start it; if its disk is gone for good, `understudy cluster replace {}` shows what only that disk had",
            node.id
        )
    })
}

/// Returns the command that shows what would be lost if the shard's first promotable replica took over.
fn promote_command(tables: &Tables, shard: ShardId, entry: &ShardRow) -> String {
    let namespace = tables.namespace(entry.namespace);
    let (name, first) = namespace.map_or(("", shard), |it| (it.name.as_str(), it.first_shard));
    let index = shard.0 - first.0;
    // The shard's row may name a store that its node no longer has.
    let is_current_store = |copy: &CopyId| tables.process_of(*copy).is_some();
    let to = entry.promotable().find(is_current_store);
    let to = to.map_or("NODE".to_string(), |copy| copy.node.to_string());
    format!("`understudy cluster promote {index} --to {to} --force -n {name}`")
}

/// Returns whether the shard has a primary that can be expected to respond.
pub fn has_live_primary(tables: &Tables, entry: &ShardRow) -> bool {
    let up = |node: NodeId| {
        tables
            .node(node)
            .is_some_and(|node| node.state == NodeState::Up)
    };
    entry.begun.is_none() && entry.primary.is_some_and(|primary| up(primary.node))
}

/// Returns whether the shard has fewer complete replicas than its namespace requires. A replica does not count if its
/// node is away, is listed in `degraded`, or no longer has that store.
pub fn is_under_replicated(tables: &Tables, entry: &ShardRow, degraded: &[NodeId]) -> bool {
    let required = tables
        .namespace(entry.namespace)
        .map_or(0, |row| row.settings.copies as usize);
    let is_available = |copy: &CopyId| {
        let node = tables
            .process_of(*copy)
            .and_then(|process| tables.node(process.node));
        node.is_some_and(|node| !is_away(node.state) && !degraded.contains(&node.id))
    };
    entry.complete_copies().filter(is_available).count() < required
}

fn runs_on_lost_store(tables: &Tables, node: &NodeRow) -> bool {
    let is_running = !is_away(node.state) && node.state != NodeState::Removed;
    is_running && tables.is_lost(node.copy())
}

fn is_away(state: NodeState) -> bool {
    matches!(state, NodeState::Suspect | NodeState::Down)
}

fn names(nodes: &[&NodeRow]) -> String {
    let names: BTreeSet<String> = nodes
        .iter()
        .map(|node| format!("node {} ({})", node.id, node.name))
        .collect();
    names.into_iter().collect::<Vec<_>>().join(", ")
}
