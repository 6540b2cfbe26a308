//! The leader's background maintenance of the membership. The task finishes changes that an earlier leader left
//! incomplete, and records changed addresses (`moved`). The task also *binds* the ids of managers' data directories: it
//! stores them in the tables, which admits a new manager (`admission`) or readmits a rolled-back one (`rollback`).

use super::member::Member;
use super::membership_steps::Reconfigurer;
use super::moved::find_moved;
use super::outdated::OutdatedCheck;
use super::rollback::awaiting_readmission;
use openraft::ChangeMembers;
use std::sync::Arc;
use std::time::Duration;
use understudy_proto::failure::Failure;

const PAUSE: Duration = Duration::from_millis(500);

/// Runs until the group stops.
pub(super) async fn repair_membership(steps: Arc<Reconfigurer>, outdated: Arc<OutdatedCheck>) {
    let member = &steps.member;
    while !member.has_stopped() {
        let greeted = member.admission().wakeup().notified();
        if member.leader().here
            && let Err(failure) = repair(&steps, &outdated).await
        {
            tracing::debug!(%failure, "membership: repair failed; retrying");
        }
        // Without a leader the task polls faster, because this manager may be elected next.
        let pause = match member.leader().leader {
            Some(_) => PAUSE,
            None => PAUSE / 10,
        };
        let _ = tokio::time::timeout(pause, greeted).await;
    }
}

async fn repair(steps: &Reconfigurer, outdated: &OutdatedCheck) -> Result<(), Failure> {
    outdated.ensure_current().await?;
    finish_changes(steps).await?;
    update_addresses(steps).await
}

async fn finish_changes(steps: &Reconfigurer) -> Result<(), Failure> {
    if is_settled(&steps.member) {
        return Ok(());
    }
    let _guard = steps.lock.lock().await;
    steps.leave_joint().await?;
    steps.bind_dirs().await?;
    let learners = steps
        .member
        .managers()
        .into_iter()
        .filter(|manager| !manager.voter);
    for learner in learners {
        tracing::info!(
            manager = learner.id,
            "membership: resuming the addition of a manager"
        );
        steps.promote_learner(learner.id).await?;
    }
    Ok(())
}

/// Records the new addresses in the membership. Runs at the leader.
async fn update_addresses(steps: &Reconfigurer) -> Result<(), Failure> {
    let moved = find_moved(&steps.member).await;
    if moved.is_empty() {
        return Ok(());
    }
    let _guard = steps.lock.lock().await;
    steps
        .change_membership(ChangeMembers::SetNodes(moved))
        .await
}

fn is_settled(member: &Member) -> bool {
    let members = member.membership();
    let members = members.membership();
    let is_bound = |id: &u64| !member.admission().bound_dir_id(*id).is_empty();
    members.get_joint_config().len() < 2
        && members.voter_ids().any(|id| id == member.id())
        && members.non_write_voter_ids().next().is_none()
        && members.nodes().all(|(id, _)| is_bound(id))
        && awaiting_readmission(member).is_empty()
}
