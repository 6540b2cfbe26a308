//! What a leader keeps in order without being asked: it finishes changes of the managers that an earlier leader left half
//! done, binds the id of each manager's data folder in the tables, which lets a new folder in (`admission`), and one that
//! was set back (`set_back`), and tells the group of managers that have other addresses (`moved`).

use super::group::Group;
use super::membership::Manager;
use super::probe::ProbeResult;
use std::time::Duration;
use understudy_proto::failure::Failure;

const PAUSE: Duration = Duration::from_millis(500);
const ANSWER_LIMIT: Duration = Duration::from_millis(500);

/// Ends with the group.
pub(super) async fn repair_membership(group: Group) {
    while !group.has_stopped() {
        let news = group.identity().admission().news().notified();
        if group.leader().here
            && let Err(failure) = group.repair().await
        {
            tracing::debug!(%failure, "the managers are not in order yet");
        }
        // While nobody leads the next leader is awaited, which may be this one.
        let pause = match group.leader().leader {
            Some(_) => PAUSE,
            None => PAUSE / 10,
        };
        let _ = tokio::time::timeout(pause, news).await;
    }
}

impl Group {
    async fn repair(&self) -> Result<(), Failure> {
        self.clear_doubts().await?;
        self.put_in_order().await?;
        self.tell_moved().await
    }

    async fn put_in_order(&self) -> Result<(), Failure> {
        if self.is_in_order() {
            return Ok(());
        }
        let _turn = self.changes().turn().await;
        self.leave_joint().await?;
        self.bind_folders().await?;
        let learners = self.managers().into_iter().filter(|known| !known.voter);
        for learner in learners {
            tracing::info!(
                manager = learner.id,
                "adding a manager that was left half added"
            );
            self.promote_learner(learner.id).await?;
        }
        Ok(())
    }

    /// Of all managers that answer. In the leader's turn only: whose folder is unbound may be on its way out.
    pub(super) async fn bind_folders(&self) -> Result<(), Failure> {
        self.take_in_again().await?;
        for manager in self.managers() {
            if self.identity().admission().folder_of(manager.id).is_empty() {
                let folder = self.ask_for_folder(&manager).await;
                self.bind_folder(manager.id, folder).await?;
            }
        }
        Ok(())
    }

    fn is_in_order(&self) -> bool {
        let members = self.membership();
        let members = members.membership();
        let bound = |id: &u64| !self.identity().admission().folder_of(*id).is_empty();
        members.get_joint_config().len() < 2
            && members.voter_ids().any(|id| id == self.id())
            && members.learner_ids().next().is_none()
            && members.nodes().all(|(id, _)| bound(id))
            && self.to_take_in().is_empty()
    }

    /// Empty: nobody of this cluster answers, or it has none.
    async fn ask_for_folder(&self, manager: &Manager) -> String {
        if manager.id == self.id() {
            return self.identity().admission().folder();
        }
        let asked = self.probe_manager(manager.id, &manager.node, ANSWER_LIMIT);
        let ProbeResult::Manager(met) = asked.await else {
            return String::new();
        };
        // One that waits to be added is of no cluster yet. A voter like that has forgotten what it acknowledged.
        let waits = met.cluster_id.is_empty() && !manager.voter;
        match waits || self.identity().check(&met.cluster_id).is_ok() {
            true => met.folder,
            false => String::new(),
        }
    }
}
