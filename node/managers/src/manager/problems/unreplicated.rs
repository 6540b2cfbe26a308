//! Describes the orphans that failovers have left: open cuts, and conflicts.

use super::{Observed, declare_lost_advice, is_down, node_of};
use std::collections::BTreeMap;
use understudy_proto::ReplicaId;
use understudy_proto::shell::{namespace_flag, quote};

/// Describes each store that open cuts wait for.
pub(super) fn open_cuts(observed: &Observed<'_>) -> Vec<String> {
    let tables = observed.tables;
    let mut awaited: BTreeMap<ReplicaId, usize> = BTreeMap::new();
    let cuts = tables.shards().values().flat_map(|row| &row.open_cuts);
    for replica in cuts.flat_map(|cut| &cut.stores) {
        *awaited.entry(*replica).or_default() += 1;
    }
    let describe = |(replica, count): (ReplicaId, usize)| {
        let cuts = match count {
            1 => "1 open cut waits".to_string(),
            _ => format!("{count} open cuts wait"),
        };
        let name = tables.describe_node(replica.node);
        if observed.reported.damaged_copies.contains_key(&replica.node) && !is_down(tables, replica)
        {
            return format!(
                "{cuts} for {name}, which has corrupt data; if this lasts, stop the node, and give its unreplicated writes up as the status then advises"
            );
        }
        if !is_down(tables, replica) {
            return format!(
                "{cuts} for {name} to resubmit its unreplicated writes, which needs a primary and all copies of their shards to be running"
            );
        }
        let (disk, start) = match node_of(tables, replica) {
            Some(_) => ("the disk", "start the node"),
            None => ("a former disk", "start the node with that disk"),
        };
        let otherwise = declare_lost_advice(replica);
        format!(
            "{cuts} for {disk} of {name}, which may hold unreplicated writes, and logs grow meanwhile: {start}; {otherwise}"
        )
    };
    awaited.into_iter().map(describe).collect()
}

pub(super) fn open_conflicts(observed: &Observed<'_>) -> Vec<String> {
    let counts = observed.reported.conflicts.iter();
    let texts = counts.filter_map(|(id, count)| {
        let name = &observed.tables.namespace(*id)?.name;
        let (name, namespace) = (quote(name), namespace_flag(name));
        let conflicts = match count {
            1 => "1 conflict waits".to_string(),
            _ => format!("{count} conflicts wait"),
        };
        Some(format!("{conflicts} for a decision in namespace {name}: see `understudy conflicts list {namespace}`"))
    });
    texts.collect()
}
