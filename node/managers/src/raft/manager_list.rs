//! The list of managers for nodes and agents. The list has a version, and is sent only to callers that have an older one.

use super::member::Member;
use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeSet;
use understudy_proto::limits::KNOWN_NODES_MAX;
use understudy_proto::v1::{ManagerAddress, ManagerList, ManagersVersion};
use understudy_protocol::tables::{NodeRow, NodeState, Tables};

/// Returns `None` if the caller's list is up to date, or the cluster is not founded yet. Only voters are listed, because only they can
/// lead.
pub(super) fn list_newer_than(member: &Member, known: ManagersVersion) -> Option<ManagerList> {
    let (version, managers) = {
        let metrics = member.raft.metrics();
        let metrics = metrics.borrow_watched();
        let stored = &metrics.membership_config;
        let at = (*stored.log_id())?;
        let version = (at.leader_id.term, at.index + 1);
        if version <= (known.term, known.index) {
            return None;
        }
        let voters: BTreeSet<u64> = stored.voter_ids().collect();
        let managers = stored.membership().nodes();
        let managers = managers.filter(|(id, _)| voters.contains(id));
        let managers = managers.map(|(id, node)| ManagerAddress {
            id: *id,
            address: node.internal_address.clone(),
        });
        (version, managers.collect())
    };
    let (cluster, nodes) = member
        .view
        .with(|tables| (tables.cluster(), node_addresses(tables)));
    Some(ManagerList {
        cluster_id: Bytes::copy_from_slice(&cluster?.to_bytes()),
        version: Some(ManagersVersion {
            term: version.0,
            index: version.1,
        }),
        managers,
        nodes,
    })
}

/// Returns the internal addresses of a limited number of nodes, starting with those that are up.
fn node_addresses(tables: &Tables) -> Vec<String> {
    let mut nodes: Vec<&NodeRow> = tables.nodes().collect();
    nodes.sort_by_key(|node| node.state != NodeState::Up);
    let nodes = nodes.into_iter().take(KNOWN_NODES_MAX);
    nodes
        .map(|node| node.internal.seen_from("", &node.site).to_string())
        .collect()
}
