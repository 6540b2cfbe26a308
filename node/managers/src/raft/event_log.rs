//! Logs changes of the Raft leader and of the group's membership, at every manager.

use super::leader_call::read;
use super::member::Member;
use super::types::Membership;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until Raft stops. The task starts after the log has been replayed, so that it logs no past changes.
pub(super) async fn log_group_changes(member: Arc<Member>) {
    // A follower may still be applying what it missed while it was down. The read waits for that, and may fail without harm.
    if !member.leader().here {
        let _ = read(&member, CATCH_UP_TIMEOUT).await;
    }
    let mut metrics = member.raft.server_metrics();
    let mut last = metrics.borrow_and_update().clone();
    // `lost_at` is the time since which no leader is known.
    let (mut last_leader, mut lost_at) = (last.current_leader, None);
    let voters: Vec<u64> = last.committed_membership_config.voter_ids().collect();
    let term = last.vote.leader_id().term;
    tracing::info!(
        leader = last_leader,
        term,
        ?voters,
        "raft: tables recovered"
    );
    while metrics.changed().await.is_ok() {
        let now = metrics.borrow_and_update().clone();
        let term = now.vote.leader_id().term;
        match now.current_leader {
            Some(leader) if last.current_leader.is_none() || last.vote != now.vote => {
                let took_ms = lost_at
                    .take()
                    .map(|at: Instant| at.elapsed().as_millis() as u64);
                let old_leader = last_leader.replace(leader);
                tracing::info!(leader, term, old_leader, took_ms, "raft: leader elected");
            }
            None if last.current_leader.is_some() => {
                lost_at = Some(Instant::now());
                tracing::info!(old_leader = last_leader, term, "raft: leader lost");
            }
            _ => {}
        }
        for (manager, address, change) in diff(
            &last.committed_membership_config,
            &now.committed_membership_config,
        ) {
            tracing::info!(manager, address, term, "membership: manager {change}");
        }
        last = now;
    }
}

/// Returns the id, the address and the change of each manager that differs between two configurations.
fn diff<'a>(old: &'a Membership, new: &'a Membership) -> Vec<(u64, &'a str, &'static str)> {
    let is_voter = |config: &Membership, id: u64| config.voter_ids().any(|voter| voter == id);
    let changed = new.membership().nodes().filter_map(|(&id, node)| {
        let change = match old.membership().get_node(&id) {
            None if is_voter(new, id) => "added as a voter",
            None => "added as a learner",
            Some(_) if is_voter(new, id) && !is_voter(old, id) => "promoted to voter",
            Some(old_node) if old_node != node => "changed its address",
            Some(_) => return None,
        };
        Some((id, node.internal_address.as_str(), change))
    });
    let removed = old
        .membership()
        .nodes()
        .filter(|(id, _)| new.membership().get_node(id).is_none());
    let removed = removed.map(|(&id, node)| (id, node.internal_address.as_str(), "removed"));
    changed.chain(removed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::ManagerNode;

    fn config(voters: &[u64], all: &[u64]) -> Membership {
        let nodes = all.iter().map(|id| (*id, ManagerNode::default()));
        let nodes: std::collections::BTreeMap<_, _> = nodes.collect();
        let voters = vec![voters.iter().copied().collect()];
        Membership::new(None, openraft::Membership::new(voters, nodes).unwrap())
    }

    #[test]
    fn added_promoted_and_removed_managers_are_reported() {
        let (old, new) = (config(&[1, 2], &[1, 2, 3]), config(&[1, 3], &[1, 3, 4]));
        let expected = [
            (3, "", "promoted to voter"),
            (4, "", "added as a learner"),
            (2, "", "removed"),
        ];
        assert_eq!(diff(&old, &new), expected);
    }
}
