//! Managers that were started again at other addresses than the group knows.
//!
//! The group has an address of each manager, and calls it there. Where all got others, as containers do or the machines of another
//! network, nobody would reach anybody, and without a majority nobody could tell the group. So whoever does not answer where the
//! group has it is looked for where this manager's configuration says. It is called there from then on, and the leader tells the
//! group. Who answers for another manager, with another folder or of another cluster is nobody.

use super::group::Group;
use super::lives;
use super::network::Lane;
use super::probe::{ProbeResult, probe};
use super::types::ManagerNode;
use futures::future::join_all;
use openraft::ChangeMembers;
use std::collections::BTreeMap;
use std::time::Duration;
use understudy_ports::identity::MemberId;
use understudy_proto::failure::Failure;

const ANSWER_LIMIT: Duration = Duration::from_millis(500);

impl Group {
    /// Those that were found elsewhere, this one included.
    pub(super) async fn find_moved(&self) -> BTreeMap<u64, ManagerNode> {
        let members = self.membership();
        let members = members.membership();
        let initial = &self.config().initial_managers;
        let elsewhere = initial.iter().filter_map(|(id, node)| {
            let known = &members.get_node(id)?.internal_address;
            let moved = *known != node.internal_address && self.may_have_moved(*id, known, node);
            moved.then(|| (*id, known.clone(), node.clone()))
        });
        let elsewhere: Vec<_> = elsewhere.collect();
        let looking = elsewhere.into_iter().map(|(id, known, node)| async move {
            let at = &node.internal_address;
            let is_there = self.is_at(id, &known).await;
            if is_there {
                self.links().call_where_known(id, &known);
            }
            let moved = !is_there && self.is_at(id, at).await;
            if moved && self.links().call_elsewhere(id, &known, at) {
                tracing::info!(manager = id, "it is at {at}, and no more at {known}");
            }
            moved.then_some((id, node))
        });
        join_all(looking).await.into_iter().flatten().collect()
    }

    /// A configuration may be older than the group's addresses: a leader looks only for those that it does not hear. Of itself a
    /// manager knows where it is reached.
    fn may_have_moved(&self, id: u64, known: &str, node: &ManagerNode) -> bool {
        match id == self.id() {
            true => node.internal_address == self.config().internal_address,
            false => {
                !self.leader().here
                    || self.silent_managers().contains(&id)
                    || self.links().place_of(id, known) != known
            }
        }
    }

    /// Whether that manager answers there, with the folder that it has in the group.
    async fn is_at(&self, id: u64, address: &str) -> bool {
        let member = MemberId::Manager(id);
        let Ok(channel) = self.links().channel(address, Lane::Calls, member) else {
            return false;
        };
        let ProbeResult::Manager(met) = probe(channel, self.greet_request(), ANSWER_LIMIT).await
        else {
            return false;
        };
        let admission = self.identity().admission();
        let folder = match id == self.id() {
            true => admission.folder(),
            false => admission.folder_of(id),
        };
        met.manager == id
            && (folder.is_empty() || lives::of_one_folder(&folder, &met.folder))
            && self.identity().check(&met.cluster_id).is_ok()
    }

    /// At the leader: from then on everybody hears of the new addresses.
    pub(super) async fn tell_moved(&self) -> Result<(), Failure> {
        let moved = self.find_moved().await;
        if moved.is_empty() {
            return Ok(());
        }
        let _turn = self.changes().turn().await;
        let told = ChangeMembers::SetNodes(moved);
        self.written(self.raft().change_membership(told, false))
            .await
    }
}
