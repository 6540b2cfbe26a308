//! What a cluster lacks at the moment, in words, each with what helps: managers and nodes that are away, and what that costs the shards.
//!
//! The same words stand in `cluster status`, in the leader's log and on its status page.

use std::collections::BTreeSet;
use understudy_proto::{CopyId, NodeId, ShardId};
use understudy_protocol::tables::{NodeRow, NodeState, ShardRow, Tables};

pub const NAMES: &[&str] = &["managers", "nodes", "choices", "primaries", "copies"];

/// One thing that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// One of [`NAMES`].
    pub name: &'static str,
    pub why: String,
}

/// `silent`: managers that do not answer the leader.
pub fn missing(tables: &Tables, silent: &[u64]) -> Vec<Missing> {
    let mut found = Vec::new();
    let mut lacks = |name, why| found.push(Missing { name, why });
    if !silent.is_empty() {
        let ids: Vec<String> = silent.iter().map(u64::to_string).collect();
        lacks(
            "managers",
            format!(
                "no answer from manager {}: start it, or have another one take its place, `understudy cluster replace --manager {} --by ID@HOST:PORT`",
                ids.join(", "),
                ids[0]
            ),
        );
    }
    let away: Vec<&NodeRow> = tables.nodes().filter(|node| is_away(node.state)).collect();
    let away_text = names(&away);
    let lost = tables
        .nodes()
        .filter(|node| is_lost_and_lives(tables, node));
    let lost: Vec<&NodeRow> = lost.collect();
    let lost_text = names(&lost);
    let no_heartbeat = format!("no heartbeat from {away_text}{}", help_with_lost(&away));
    let no_copies = format!(
        "{lost_text} runs with a store that was declared lost, and gets no copies: `understudy cluster declare-lost` takes it back with \
         --undo, or stop it and empty its folder"
    );
    let whys = [
        (!away.is_empty(), no_heartbeat),
        (!lost.is_empty(), no_copies),
    ];
    let whys = whys
        .into_iter()
        .filter_map(|(holds, why)| holds.then_some(why));
    let whys: Vec<String> = whys.collect();
    if !whys.is_empty() {
        lacks("nodes", whys.join("; "));
    }
    let shards = tables.shards();
    let undecided = shards.iter().filter(|(_, entry)| entry.awaits_a_person());
    let undecided: Vec<(&ShardId, &ShardRow)> = undecided.collect();
    if let Some((shard, entry)) = undecided.first() {
        let command = promotion(tables, **shard, entry);
        lacks(
            "choices",
            format!(
                "{} of {} shards wait for a person's choice, because copies that did not answer may have more than others: start their \
                 nodes; {command} then shows what that copy lacks",
                undecided.len(),
                shards.len()
            ),
        );
    }
    let without = shards.values().filter(|entry| !is_led(tables, entry));
    let without = without.count().saturating_sub(undecided.len());
    if without > 0 {
        let why = match away.is_empty() {
            true => "they are being placed, or their failover waits".to_string(),
            false => format!(
                "no heartbeat from {away_text}, and other copies take over where there are any"
            ),
        };
        lacks(
            "primaries",
            format!(
                "{without} of {} shards have no primary: {why}; `understudy cluster shards --all` names them",
                shards.len()
            ),
        );
    }
    // Degraded copies have a condition of their own (`degraded.rs`).
    let short = shards
        .values()
        .filter(|entry| is_short(tables, entry, &[]))
        .count();
    if short > 0 {
        let up = tables
            .nodes()
            .filter(|node| node.state == NodeState::Up)
            .count();
        let wants_most = tables
            .namespaces()
            .max_by_key(|row| row.settings.copies)
            .filter(|row| row.settings.copies as usize > up);
        let why = match (away.is_empty(), wants_most) {
            (false, _) => format!("no heartbeat from {away_text}"),
            (true, Some(row)) => format!(
                "only {up} nodes are up: start more, or want fewer copies, `understudy namespace alter {} --copies {up}`",
                row.name
            ),
            (true, None) => "they are being made".to_string(),
        };
        lacks(
            "copies",
            format!(
                "{short} of {} shards have fewer copies than their namespaces want: {why}",
                shards.len()
            ),
        );
    }
    found
}

/// Of nodes that are down. One that is only suspect may be back in a moment.
fn help_with_lost(away: &[&NodeRow]) -> String {
    let down = away.iter().find(|node| node.state == NodeState::Down);
    down.map_or_else(String::new, |node| {
        format!(
            ": start it; if its disk is gone for good, `understudy cluster replace {}` shows what only that had",
            node.id
        )
    })
}

/// The command that shows what would be lost if the first of the shard's copies took over.
fn promotion(tables: &Tables, shard: ShardId, entry: &ShardRow) -> String {
    let namespace = tables.namespace(entry.namespace);
    let (name, first) = namespace.map_or(("", shard), |it| (it.name.as_str(), it.first_shard));
    let index = shard.0 - first.0;
    // The row may name a store that its node no longer has.
    let is_its_store = |copy: &CopyId| tables.process_of(*copy).is_some();
    let to = entry.promotable().find(is_its_store);
    let to = to.map_or("NODE".to_string(), |copy| copy.node.to_string());
    format!("`understudy cluster promote {index} --to {to} --force -n {name}`")
}

/// Whether the shard has a primary that can be expected to answer.
pub fn is_led(tables: &Tables, entry: &ShardRow) -> bool {
    let up = |node: NodeId| {
        tables
            .node(node)
            .is_some_and(|node| node.state == NodeState::Up)
    };
    entry.begun.is_none() && entry.primary.is_some_and(|primary| up(primary.node))
}

/// Whether complete copies are missing. One on a node that is away, or of a store that its node no longer has, is none.
/// Nor is one on the nodes `degraded`.
pub fn is_short(tables: &Tables, entry: &ShardRow, degraded: &[NodeId]) -> bool {
    let wanted = tables
        .namespace(entry.namespace)
        .map_or(0, |row| row.settings.copies as usize);
    let there = |copy: &CopyId| {
        let node = tables
            .process_of(*copy)
            .and_then(|process| tables.node(process.node));
        node.is_some_and(|node| !is_away(node.state) && !degraded.contains(&node.id))
    };
    entry.full_copies().filter(there).count() < wanted
}

fn is_lost_and_lives(tables: &Tables, node: &NodeRow) -> bool {
    let lives = !is_away(node.state) && node.state != NodeState::Removed;
    lives && tables.is_lost(node.copy())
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
