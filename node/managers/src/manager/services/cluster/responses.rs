//! Converts the contents of the tables to the response messages of the `Cluster` service.

use crate::manager::degraded::{self, Degraded};
use crate::manager::figures::Figures;
use crate::manager::problems::{
    Observed, find_problems, has_live_primary, is_below_min_in_sync, is_under_replicated, problem,
    transactions_in_doubt,
};
use crate::raft::Manager;
use std::collections::{BTreeMap, HashMap};
use understudy_proto::ShardId;
use understudy_proto::v1::{ManagerInfo, NodeInfo, OpenCut, ShardInfo, StatusResponse, WriterSite};
use understudy_protocol::control::Lags;
use understudy_protocol::tables::{Namespace, NodeRow, NodeState, ShardRow, Tables};
use understudy_wire::log_position;
use understudy_wire::tables::{node_ids, primary_id, state_name};

pub(super) fn manager_info(manager: Manager) -> ManagerInfo {
    ManagerInfo {
        id: manager.id,
        name: manager.name,
        public_address: manager.node.public_address,
        internal_address: manager.node.internal_address,
        voter: manager.voter,
        leader: manager.leader,
        matched_index: manager.matched,
        ..ManagerInfo::default()
    }
}

pub(super) fn status(observed: &Observed<'_>, degraded: &Degraded) -> StatusResponse {
    let tables = observed.tables;
    let figures = Figures::of(tables);
    let shards = tables.shards();
    let under_replicated = |(shard, entry): &(&ShardId, &ShardRow)| {
        is_under_replicated(tables, entry, degraded.of(**shard))
    };
    let links = degraded.links(tables);
    let mut problems = find_problems(observed);
    let texts = degraded::summary(tables, &links).into_iter();
    problems.extend(texts.map(|text| problem(degraded::CONDITION, text)));
    let in_state = |state| tables.nodes().filter(|node| node.state == state).count() as u32;
    let below_minimum = shards
        .values()
        .filter(|entry| is_below_min_in_sync(tables, entry));
    StatusResponse {
        cluster_id: tables
            .cluster()
            .map_or_else(Default::default, |id| id.to_bytes().to_vec().into()),
        revision: tables.revision().0,
        nodes_up: in_state(NodeState::Up),
        nodes_draining: in_state(NodeState::Draining),
        nodes_total: figures.nodes as u32,
        shards_total: shards.len() as u64,
        shards_without_primary: figures.shards_without_primary as u64,
        shards_short_of_copies: shards.iter().filter(under_replicated).count() as u64,
        namespaces: tables.namespaces().count() as u32,
        open_cuts: figures.open_cuts as u64,
        grants: Some(tables.access().is_on()),
        problems,
        shards_below_min_in_sync: below_minimum.count() as u64,
        shards_degraded: degraded.shards() as u64,
        degraded_links: links,
        transactions_in_doubt: transactions_in_doubt(observed),
        log_holds: super::log_holds::list_holds(tables),
        last_backup_age_ms: tables.last_backup_age_ms(),
        ..StatusResponse::default()
    }
}

pub(super) fn node_info(tables: &Tables, node: &NodeRow) -> NodeInfo {
    let replica = node.copy();
    let count = |matches: &dyn Fn(&ShardRow) -> bool| {
        tables
            .shards()
            .values()
            .filter(|entry| matches(entry))
            .count() as u32
    };
    NodeInfo {
        node: node.id.0,
        name: node.name.clone(),
        store_id: node.store.to_bytes().to_vec().into(),
        incarnation: node.incarnation.0,
        site: node.site.clone(),
        inside_address: node.public.inside.clone(),
        outside_address: node.public.outside.clone(),
        internal_address: node.internal.inside.clone(),
        state: state_name(node.state).to_string(),
        primaries: count(&|entry| {
            entry
                .primary
                .is_some_and(|process| process.copy() == replica)
        }),
        secondaries: count(&|entry| entry.is_secondary(replica)),
        joining: count(&|entry| entry.joining.contains(&replica)),
        labels: node.labels.clone().into_iter().collect(),
        orphans: None,
        store_lost: tables.is_lost(replica),
        replaces_lost_store: tables.replaces_lost_store(replica),
    }
}

pub(super) fn shard_infos<'a>(
    tables: &'a Tables,
    namespace: &'a Namespace,
    writers: &'a BTreeMap<ShardId, BTreeMap<String, u32>>,
    degraded: &'a Degraded,
) -> impl Iterator<Item = ShardInfo> + 'a {
    namespace
        .shard_ids()
        .zip(0u32..)
        .filter_map(|(shard, index)| {
            let entry = tables.shard(shard)?;
            let cut = |cut: &understudy_protocol::tables::OpenCut| OpenCut {
                old_epoch: cut.old_epoch.0,
                cut: Some(log_position(cut.cut)),
                nodes: node_ids(&cut.stores),
                store_ids: cut
                    .stores
                    .iter()
                    .map(|replica| replica.store.to_bytes().to_vec().into())
                    .collect(),
            };
            Some(ShardInfo {
                shard: shard.0,
                namespace: namespace.name.clone(),
                index,
                revision: entry.revision.0,
                epoch: entry.epoch.0,
                primary: primary_id(entry),
                secondaries: node_ids(&entry.secondaries),
                joining: node_ids(&entry.joining),
                open_cuts: entry.open_cuts.iter().map(cut).collect(),
                writers: writers.get(&shard).map(writer_sites).unwrap_or_default(),
                without_primary: !has_live_primary(tables, entry),
                short_of_copies: is_under_replicated(tables, entry, degraded.of(shard)),
                below_min_in_sync: is_below_min_in_sync(tables, entry),
                degraded: degraded.of(shard).iter().map(|node| node.0).collect(),
                behind: HashMap::new(),
            })
        })
}

pub(super) fn with_lags(mut info: ShardInfo, lags: Option<&Lags>) -> ShardInfo {
    if let Some(lags) = lags.and_then(|lags| lags.get(&ShardId(info.shard))) {
        info.behind = lags.iter().map(|(node, lag)| (node.0, *lag)).collect();
    }
    info
}

fn writer_sites(sites: &BTreeMap<String, u32>) -> Vec<WriterSite> {
    let site = |(site, permille): (&String, &u32)| WriterSite {
        site: site.clone(),
        permille: *permille,
    };
    sites.iter().map(site).collect()
}
