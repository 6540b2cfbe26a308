//! Describes the shards that have too few replicas. Lower settings are advised only if the cluster has too few nodes to
//! repair the shards by itself.

use super::{Observed, has_live_primary, is_away, is_down, node_names, node_of, nodes_to_start};
use std::collections::BTreeMap;
use understudy_proto::shell::{namespace_command, quote};
use understudy_proto::{NodeId, ReplicaId};
use understudy_protocol::tables::sites::SiteHosts;
use understudy_protocol::tables::{
    Namespace, NamespaceSettings, NodeRow, NodeState, ReplicationMode, ShardRow, Tables,
};

/// Returns whether the shard has fewer complete replicas than its namespace requires. A replica does not count if its
/// node is away, is listed in `degraded`, or no longer has that store.
pub fn is_under_replicated(tables: &Tables, row: &ShardRow, degraded: &[NodeId]) -> bool {
    let namespace = tables.namespace(row.namespace);
    let required = namespace.map_or(0, |it| it.settings.copies as usize);
    let counts =
        |replica: &ReplicaId| is_running(tables, *replica) && !degraded.contains(&replica.node);
    row.complete_replicas().filter(counts).count() < required
}

/// Returns whether the shard has a primary that cannot commit. The size of the in-sync set does not show that, because
/// a member on a dead node stays in the set until the primary drops it.
pub fn is_below_min_in_sync(tables: &Tables, row: &ShardRow) -> bool {
    let running = row.in_sync.iter().filter(|it| is_running(tables, **it));
    row.min_in_sync
        .is_some_and(|min| running.count() < min as usize)
        && has_live_primary(tables, row)
}

pub(super) fn too_few_in_sync(observed: &Observed<'_>) -> Vec<String> {
    let tables = observed.tables;
    let hosts = Hosts::new(tables, |node| node.state != NodeState::Down);
    let describe = |(namespace, rows): (&Namespace, Vec<&ShardRow>)| {
        let min = namespace.settings.min_in_sync as usize;
        let possible = hosts.possible_replicas(&namespace.settings, &rows).max(1);
        let away = nodes_to_start(tables, rows.iter().flat_map(|row| row.copies()));
        let start = match away.is_empty() {
            true => "more nodes".to_string(),
            false => node_names(tables, &away),
        };
        let lower = namespace_command(
            "alter",
            &namespace.name,
            &format!("--min-in-sync {possible}"),
        );
        let advice = match possible < min {
            true => format!("start {start}, or accept writes on fewer disks with `{lower}`"),
            false => "they resume when copies on other nodes have caught up".to_string(),
        };
        format!(
            "{} refuse writes, because fewer than min_in_sync ({min}) copies are in sync: {advice}",
            shards_of(namespace, &rows)
        )
    };
    affected(tables, |row| is_below_min_in_sync(tables, row))
        .map(describe)
        .collect()
}

/// Degraded replicas are left out, because they have their own condition (`degraded.rs`).
pub(super) fn missing_replicas(observed: &Observed<'_>) -> Vec<String> {
    let tables = observed.tables;
    // A node that is down counts until its store is declared lost, so that a reboot is no reason for fewer replicas.
    let hosts = Hosts::new(tables, |_| true);
    let (mut texts, mut repairable) = (Vec::new(), Vec::new());
    for (namespace, rows) in affected(tables, |row| is_under_replicated(tables, row, &[])) {
        let possible = hosts.possible_replicas(&namespace.settings, &rows);
        match possible < namespace.settings.copies as usize {
            true => texts.push(too_few_nodes(namespace, &rows, possible)),
            false => repairable.extend(rows),
        }
    }
    if !repairable.is_empty() {
        texts.insert(0, awaited_replicas(tables, &repairable));
    }
    texts
}

pub(super) fn missing_sites(observed: &Observed<'_>) -> Vec<String> {
    let tables = observed.tables;
    let hosts = SiteHosts::new(tables);
    let mut counts = BTreeMap::<&str, usize>::new();
    for site in tables
        .shards()
        .values()
        .filter_map(|row| hosts.missing_site(row))
    {
        *counts.entry(site).or_default() += 1;
    }
    let describe = |(site, count): (&str, usize)| {
        let nodes = tables.nodes().filter(|node| node.site == site);
        let away = nodes_to_start(tables, nodes.map(NodeRow::copy));
        let why = match away.is_empty() {
            true => "the copies are being moved".to_string(),
            false => format!("no heartbeat from {}", node_names(tables, &away)),
        };
        let (total, site) = (tables.shards().len(), quote(site));
        format!(
            "{count} of {total} shards lack a copy at site {site}, and have several at another site: {why}"
        )
    };
    counts.into_iter().map(describe).collect()
}

fn too_few_nodes(namespace: &Namespace, rows: &[&ShardRow], possible: usize) -> String {
    let settings = &namespace.settings;
    let problem = format!(
        "{} have fewer copies than the {} configured",
        shards_of(namespace, rows),
        settings.copies
    );
    if possible == 0 {
        return format!(
            "{problem}, and no node can take one: start nodes at the namespace's sites"
        );
    }
    let lowers_minimum =
        settings.mode == ReplicationMode::InSync && settings.min_in_sync as usize > possible;
    let flags = match lowers_minimum {
        true => format!("--copies {possible} --min-in-sync {possible}"),
        false => format!("--copies {possible}"),
    };
    let lower = namespace_command("alter", &namespace.name, &flags);
    format!(
        "{problem}, and there are nodes for only {possible}: start more nodes, or run `{lower}`"
    )
}

fn awaited_replicas(tables: &Tables, rows: &[&ShardRow]) -> String {
    let away = nodes_to_start(tables, tables.nodes().map(NodeRow::copy));
    let why = if !away.is_empty() {
        format!("no heartbeat from {}", node_names(tables, &away))
    } else if rows.iter().any(|row| has_live_primary(tables, row)) {
        "the missing copies are being created".to_string()
    } else {
        "new copies need a primary".to_string()
    };
    let (count, total) = (rows.len(), tables.shards().len());
    format!("{count} of {total} shards have fewer copies than configured: {why}")
}

/// The nodes that may get new replicas.
struct Hosts<'a> {
    tables: &'a Tables,
    by_site: BTreeMap<&'a str, usize>,
}

impl<'a> Hosts<'a> {
    fn new(tables: &'a Tables, counts: impl Fn(&NodeRow) -> bool) -> Hosts<'a> {
        let mut by_site = BTreeMap::new();
        for node in tables.nodes() {
            let is_retired =
                node.drain || node.state == NodeState::Removed || tables.is_lost(node.copy());
            if !is_retired && counts(node) {
                *by_site.entry(node.site.as_str()).or_default() += 1;
            }
        }
        Hosts { tables, by_site }
    }

    /// Returns the number of replicas that each of these shards can get. A node that is drained or at another site keeps
    /// its replica while no other node can take it.
    fn possible_replicas(&self, settings: &NamespaceSettings, rows: &[&ShardRow]) -> usize {
        let allowed = self
            .by_site
            .iter()
            .filter(|(site, _)| settings.allows_site(site));
        let is_kept = |replica: &ReplicaId| {
            let is_unwanted = |node: &NodeRow| node.drain || !settings.allows_site(&node.site);
            !is_down(self.tables, *replica)
                && node_of(self.tables, *replica).is_some_and(is_unwanted)
        };
        let kept = rows.iter().map(|row| row.copies().filter(is_kept).count());
        allowed.map(|(_, nodes)| nodes).sum::<usize>() + kept.min().unwrap_or(0)
    }
}

/// Returns the matching shards of each namespace that has any.
fn affected(
    tables: &Tables,
    matches: impl Fn(&ShardRow) -> bool,
) -> impl Iterator<Item = (&Namespace, Vec<&ShardRow>)> {
    tables.namespaces().filter_map(move |namespace| {
        let rows = namespace.shard_ids().filter_map(|id| tables.shard(id));
        let rows: Vec<&ShardRow> = rows.filter(|row| matches(row)).collect();
        (!rows.is_empty()).then_some((namespace, rows))
    })
}

pub(super) fn shards_of(namespace: &Namespace, rows: &[&ShardRow]) -> String {
    let (total, name) = (namespace.shard_ids().count(), quote(&namespace.name));
    format!("{} of {total} shards of namespace {name}", rows.len())
}

pub(super) fn is_running(tables: &Tables, replica: ReplicaId) -> bool {
    node_of(tables, replica).is_some_and(|node| !is_away(node))
}
