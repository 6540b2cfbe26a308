//! Finds managers that were restarted at addresses which the group does not know.
//!
//! The membership has an address for each manager. If all addresses change, as they do for containers or after a move to another network,
//! no manager reaches another, and no quorum can record the change. So a manager that does not respond at its recorded address is probed at
//! the address in the local configuration. If it responds there, it is called there from then on, and the leader updates the membership. A
//! response from another manager, directory or cluster is ignored.

use super::generation;
use super::member::Member;
use super::network::Lane;
use super::probe::{ProbeResult, probe};
use super::types::ManagerNode;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use understudy_runtime::identity::MemberId;

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the managers that were found at a new address, which may include this one.
pub(super) async fn find_moved(member: &Member) -> BTreeMap<u64, ManagerNode> {
    let members = member.membership();
    let members = members.membership();
    let initial = &member.config.initial_managers;
    // Without configured ids, any member may be at a listed address that the membership lacks.
    let is_new = |node: &&ManagerNode| {
        members
            .nodes()
            .all(|(_, known)| known.internal_address != node.internal_address)
    };
    let new = member.config.discovered_through.values().filter(is_new);
    let anywhere = new.flat_map(|node| members.nodes().map(move |(id, _)| (id, node)));
    let suspects = initial.iter().chain(anywhere).filter_map(|(id, node)| {
        let recorded = &members.get_node(id)?.internal_address;
        let moved =
            *recorded != node.internal_address && may_have_moved(member, *id, recorded, node);
        moved.then(|| (*id, recorded.clone(), node.clone()))
    });
    let suspects: Vec<_> = suspects.collect();
    let probes = suspects.into_iter().map(|(id, recorded, node)| async move {
        let at = &node.internal_address;
        let is_there = is_at(member, id, &recorded).await;
        if is_there {
            member.links.clear_override(id, &recorded);
        }
        let moved = !is_there && is_at(member, id, at).await;
        if moved && member.links.override_address(id, &recorded, at) {
            tracing::info!(manager = id, "raft: manager moved from {recorded} to {at}");
        }
        moved.then_some((id, node))
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// The configuration may be older than the membership, so a leader probes only managers that are silent or already redirected. A
/// manager knows its own address.
fn may_have_moved(member: &Member, id: u64, recorded: &str, node: &ManagerNode) -> bool {
    match id == member.id() {
        true => node.internal_address == member.config.internal_address,
        false => {
            !member.leader().here
                || member.silent_managers().contains(&id)
                || member.links.address_of(id, recorded) != recorded
        }
    }
}

/// Returns whether the manager responds at the address, with its bound directory.
async fn is_at(member: &Member, id: u64, address: &str) -> bool {
    let Ok(channel) = member
        .links
        .channel(address, Lane::Calls, MemberId::Manager(id))
    else {
        return false;
    };
    let ProbeResult::Manager(greeting) =
        probe(channel, member.greet_request(), PROBE_TIMEOUT).await
    else {
        return false;
    };
    let admission = member.admission();
    let dir = match id == member.id() {
        true => admission.dir_id(),
        false => admission.bound_dir_id(id),
    };
    greeting.manager == id
        && (dir.is_empty() || generation::is_same_dir(&dir, &greeting.folder))
        && member.identity.check(&greeting.cluster_id).is_ok()
}
