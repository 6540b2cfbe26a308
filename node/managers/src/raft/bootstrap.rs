//! What a manager asks the others while no leader calls it: whether the group has still to be founded, and whether it is
//! in the group at all.
//!
//! A group is founded once, by the managers that the configuration names. One with an empty folder may do it only when a
//! majority of them, itself included, has no log either, and none that answers has one: otherwise the group exists, and a
//! leader has to let it in (`admission`). A manager that was removed hears no leader any more; the others know why. And managers that
//! all have other addresses by now hear none before they have found each other (`moved`).
//!
//! A manager whose `initial_managers` name only itself founds a cluster at once. If its folder was emptied, others know better: managers
//! that call it with the id of another folder, and nodes that tell as which manager of their cluster they know it. Then it ends with status
//! 3, unless the new cluster has a namespace by now. Nodes of the old cluster wait meanwhile.

use super::admission::Participation;
use super::group::{Group, StartError};
use super::lives;
use super::probe::ProbeResult;
use super::types::ManagerNode;
use futures::future::join_all;
use openraft::errors::{InitializeError, RaftError};
use std::collections::BTreeMap;
use std::time::Duration;
use understudy_proto::v1::GreetResponse;
use understudy_proto::v1::greet_response::Standing;

/// Between two rounds while the group is to be founded. A manager that starts asks by itself, which ends the pause.
const FOUNDING_PAUSE: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_millis(500);
/// Longer than it takes to elect a leader.
const LEADER_SILENT: Duration = Duration::from_secs(1);
const ANSWER_LIMIT: Duration = Duration::from_millis(500);

/// Ends with the group, or once it is certain that this manager cannot take part.
pub(super) async fn bootstrap(group: Group) {
    let admission = group.identity().admission();
    let initial = &group.config().initial_managers;
    while !group.has_stopped() && admission.exclusion().borrow().is_none() {
        let news = admission.news().notified();
        let founding = admission.part() == Participation::None && !initial.is_empty();
        if founding {
            found(&group, initial).await;
        } else if admission.part() == Participation::None {
            let id = group.id();
            admission.waits_for(&format!(
                "nobody has added this manager yet, and it has no initial_managers: `understudy cluster managers add {id}`"
            ));
        } else if !group.leader().here && admission.no_leader_since() > LEADER_SILENT {
            check_still_member(&group).await;
            group.find_moved().await;
        }
        let pause = if founding { FOUNDING_PAUSE } else { PAUSE };
        let _ = tokio::time::timeout(pause, news).await;
    }
}

async fn found(group: &Group, initial: &BTreeMap<u64, ManagerNode>) {
    let admission = group.identity().admission();
    let mut without_log = 1;
    for found in probe_all(group, initial).await {
        match found {
            ProbeResult::OlderManager => without_log += 1,
            ProbeResult::Manager(met) if group.identity().check(&met.cluster_id).is_err() => {
                let id = met.manager;
                admission.waits_for(&format!(
                    "manager {id} is of another cluster, or has another list of initial managers: give all the same list, and restart \
                     those that had another"
                ));
            }
            ProbeResult::Manager(met) if is_excluded(group, &met) => return,
            ProbeResult::Manager(met) if met.last_index.is_none_or(|index| index == 0) => {
                without_log += 1
            }
            ProbeResult::Manager(met) => {
                admission.waits_for(&format!(
                    "this folder is empty, and manager {} has a log: the leader has to let this manager in",
                    met.manager
                ));
                // In the folder too: when the one that has a log is down, the others could found the group again.
                if let Err(failure) = admission.take_part(Participation::Late) {
                    tracing::error!(%failure, "cannot take part");
                }
                return;
            }
            _ => {}
        }
    }
    if without_log <= initial.len() / 2 {
        let all = initial.len();
        admission.waits_for(&format!(
            "{without_log} of {all} initial managers can be reached, and a majority founds the group"
        ));
    } else if admission.part() == Participation::None
        && let Err(error) = found_group(group).await
    {
        tracing::error!(%error, "the group cannot be founded");
    }
}

/// Each initial manager does it with the same list, which is safe; where there is a log already it changes nothing.
pub(super) async fn found_group(group: &Group) -> Result<(), StartError> {
    let unusable = |why: String| StartError::FolderUnusable(why);
    let admission = group.identity().admission();
    admission.waits_for("");
    let founder = admission.take_part(Participation::Founder);
    founder.map_err(|failure| unusable(failure.message))?;
    if admission.part() == Participation::Member {
        return Ok(());
    }
    let initial = group.config().initial_managers.clone();
    match group.raft().initialize(initial).await {
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(unusable(error.to_string())),
    }
}

pub(super) async fn check_still_member(group: &Group) {
    let mut others = group.config().initial_managers.clone();
    let members = group.membership();
    let members = members.membership().nodes();
    others.extend(members.map(|(id, node)| (*id, node.clone())));
    for found in probe_all(group, &others).await {
        if let ProbeResult::Manager(met) = found
            && is_excluded(group, &met)
        {
            return;
        }
    }
}

/// Whether the answer says that this manager can take part no more. One that has applied less of the log than this
/// manager's list of managers comes from does not know it.
fn is_excluded(group: &Group, met: &GreetResponse) -> bool {
    let admission = group.identity().admission();
    match met.caller() {
        // An earlier version takes each new id of a folder for another folder.
        Standing::OtherFolder if lives::life(&admission.folder()) > 0 => false,
        Standing::OtherFolder => {
            admission.replaced();
            true
        }
        Standing::Removed => {
            let members = group.membership();
            let knows = members
                .log_id()
                .as_ref()
                .is_none_or(|id| met.applied >= id.index);
            if knows {
                admission.removed(&met.managers);
            }
            knows
        }
        Standing::Member | Standing::Unspecified => false,
    }
}

/// All but this one, at the same time. Who answers for another manager than it should is nobody.
async fn probe_all(group: &Group, managers: &BTreeMap<u64, ManagerNode>) -> Vec<ProbeResult> {
    let others = managers.iter().filter(|(id, _)| **id != group.id());
    let asked = others.map(|(id, node)| group.probe_manager(*id, node, ANSWER_LIMIT));
    join_all(asked).await
}
