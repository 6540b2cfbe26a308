//! The group's side of a join: gives an id to a manager that has none configured, and adds that manager in place of its predecessor.
//!
//! A join takes two requests, which `discovery` sends and retries. The first reserves an unused id, by binding that id to the manager's
//! name in the tables. The manager then starts Raft under the id. The second request removes the member that had the same name or
//! address, and adds the new one.
//!
//! # Why an empty manager never votes as its predecessor
//!
//! - A reserved id was never in the group, and a manager refuses Raft calls for any id but its own.
//! - The removal and the addition are ordinary membership changes. Both are committed by a majority that does not include the empty
//!   manager, which becomes a voter only after it has caught up. Without such a majority, the empty manager waits.
//! - An initial manager keeps its listed id only if no directory was bound to that id, which is the case of a late founder (`admission`).

use super::candidate::{refuse, verify_manager};
use super::member::{Manager, Member};
use super::membership_steps::Reconfigurer;
use super::types::Joiner;
use serde::{Deserialize, Serialize};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::JOINED_MANAGERS_MAX;
use understudy_wire::manager_calls::NAME_BINDINGS;

impl Joiner {
    fn replaces(&self, manager: &Manager) -> bool {
        manager.name == self.name || self.has_address_of(manager)
    }

    fn has_address_of(&self, manager: &Manager) -> bool {
        manager.node.internal_address == self.node.internal_address
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub(super) joiner: Joiner,
    /// The id under which the manager runs. `None` requests an id.
    pub(super) id: Option<u64>,
}

/// The id of a manager that has none configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssignedId {
    /// The id from the list of initial managers.
    Initial(u64),
    /// An id under which the manager has to be added.
    Reserved(u64),
}

/// Returns the id that the local tables hold for the joiner.
pub(super) fn assigned_id(member: &Member, joiner: &Joiner) -> Option<AssignedId> {
    let used = member.view.all_ids();
    let mut names = bound_names(member).into_iter();
    if let Some((id, _)) = names.find(|(id, name)| *name == joiner.name && !used.contains(id)) {
        return Some(AssignedId::Reserved(id));
    }
    let is_initial = member.membership().log_id().is_some_and(|id| id.index == 0);
    let mut managers = member.managers().into_iter();
    let id = managers.find(|manager| joiner.has_address_of(manager))?.id;
    let is_unbound = member.admission().bound_dir_id(id).is_empty();
    (is_initial && is_unbound).then_some(AssignedId::Initial(id))
}

fn bound_names(member: &Member) -> Vec<(u64, String)> {
    member.view.with(|tables| {
        let bindings = tables.bindings(NAME_BINDINGS.trim_end_matches('/'));
        let names = bindings.filter_map(|(key, binding)| {
            let id = key.strip_prefix(NAME_BINDINGS)?.parse().ok()?;
            Some((id, binding.endpoints.first()?.clone()))
        });
        names.collect()
    })
}

/// Makes sure that [`assigned_id`] finds an id. Runs at the leader, as a membership change.
pub(super) async fn reserve_id(steps: &Reconfigurer, joiner: &Joiner) -> Result<(), Failure> {
    let member = &steps.member;
    if assigned_id(member, joiner).is_some() {
        return Ok(());
    }
    predecessors(steps, None, joiner).await?;
    let reserved = bound_names(member).into_iter().map(|(id, _)| id);
    let highest = reserved.chain(member.view.all_ids()).max().unwrap_or(0);
    let Some(id) = highest.checked_add(1) else {
        return refuse("no higher manager id is left: set `id`".to_string());
    };
    let key = format!("{NAME_BINDINGS}{id}");
    steps.bind(key, joiner.name.clone()).await
}

/// Removes the joiner's predecessors, and makes the joiner a voter. Runs at the leader, as a membership change.
pub(super) async fn replace_or_add(
    steps: &Reconfigurer,
    id: u64,
    joiner: &Joiner,
) -> Result<(), Failure> {
    let member = &steps.member;
    let existing = member.managers().into_iter().find(|it| it.id == id);
    if let Some(existing) = existing.as_ref().filter(|it| joiner.has_address_of(it)) {
        return steps.add(id, &existing.node).await;
    }
    // Nothing is removed for a manager that cannot be added.
    let dir = verify_manager(member, id, &joiner.node).await?;
    if member.view.all_ids().contains(&id) && member.admission().bound_dir_id(id) != dir {
        let why = format!("the id {id} was removed, or belongs to another manager");
        return Err(Failure::no(Reason::AlreadyExists, why));
    }
    for old in predecessors(steps, Some(id), joiner).await? {
        tracing::warn!(name = ?joiner.name, "membership: manager {id} replaces manager {old}");
        steps.remove(old).await?;
    }
    steps.add(id, &joiner.node).await
}

/// Returns the members that the joiner replaces. Fails if one of them still runs, or if the group is full.
async fn predecessors(
    steps: &Reconfigurer,
    id: Option<u64>,
    joiner: &Joiner,
) -> Result<Vec<u64>, Failure> {
    let managers = steps.member.managers().into_iter();
    let others = managers.filter(|manager| Some(manager.id) != id);
    let (replaced, staying): (Vec<_>, Vec<_>) = others.partition(|it| joiner.replaces(it));
    if staying.len() >= JOINED_MANAGERS_MAX {
        return refuse(format!(
            "the cluster has {} managers, and no more join by themselves: remove one first",
            staying.len()
        ));
    }
    for old in &replaced {
        if old.id == steps.member.id() || steps.responds(old.id).await {
            return refuse(format!(
                "manager {} still runs at {} under the name {:?}: stop that manager, or give this one another name and address",
                old.id, old.node.internal_address, old.name
            ));
        }
    }
    Ok(replaced.iter().map(|old| old.id).collect())
}
