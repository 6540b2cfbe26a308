//! The membership table: who the data nodes are, where they are reached, and in what state they are.
//!
//! A row is found by the node's name, which its operator chose; its id and incarnations are given here.
//!
//! A row has the node's name, id, store, number of starts, addresses, site, labels, capacity and state. A node can come back with an empty
//! folder under its old name as soon as its old process counts as down. Until then it is refused (`NodeNameTaken`). A store that belonged
//! to another node, or to a node that was removed, is refused for ever.

use super::recovery::UNKNOWN;
use super::refusal::{Refusal, check_name, invalid};
use crate::features::FeatureLevel;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{CopyId, Incarnation, NodeId, ProcessId, Revision, StoreId};
use understudy_proto::limits;

/// Drawn anew for each process start, by the agent that starts it or else by the process itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LaunchId(pub String);

/// The machine's boot, as its kernel names it. A new one does not prove that an earlier process ended: it may be another machine's.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BootId(pub String);

/// Where a service is reached: `host:port` for callers of the same site and for all others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub inside: String,
    pub outside: String,
}

impl Address {
    /// The address that a caller of `caller_site` uses for a node of `site`.
    pub fn seen_from(&self, caller_site: &str, site: &str) -> &str {
        if caller_site == site || self.outside.is_empty() {
            &self.inside
        } else {
            &self.outside
        }
    }
}

/// What a process says of itself when it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub name: String,
    pub store: StoreId,
    /// Public gRPC (7420).
    pub public: Address,
    /// Internal gRPC (7421), between servers.
    pub internal: Address,
    pub site: String,
    pub labels: BTreeMap<String, String>,
    /// Relative weight in placement; 0 counts as 1.
    pub capacity: u32,
    pub launch: LaunchId,
    pub boot: BootId,
    /// host:port of the agent that started the process and can restart it; empty: none.
    #[serde(default)]
    pub agent: String,
    /// As in [`NodeRow`]. Like what follows it is left out where it says nothing, so that a command has the fingerprint that managers
    /// of the first release give it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub store_damaged: bool,
    /// What the process's version knows.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_released")]
    pub knows: FeatureLevel,
    /// Of the node's row, as the managers told it to this process. Who takes the place of a process that may live has to name it: a
    /// registration may arrive long after its own process ended, and another one began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// The newest tables by which a copy in the store found that a session had ended, and forgot its requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forgot_by: Option<Revision>,
    /// The id that the folder has, and keeps. Recovered tables may not know it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
}

/// In which state a node is, as everybody sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NodeState {
    /// Registered; its first heartbeat was not heard yet.
    Joining,
    Up,
    /// Not heard for a while; shown, with no further effect.
    Suspect,
    /// Not heard for a lease, or seen to have ended.
    Down,
    /// Alive; its primaries and copies move away.
    Draining,
    /// Taken out by a person, for good. Its id is not given again.
    Removed,
}

/// A row of the membership table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    pub id: NodeId,
    pub revision: Revision,
    pub name: String,
    /// The store of the newest process.
    pub store: StoreId,
    /// The newest process.
    pub incarnation: Incarnation,
    /// Every process of `store` up to this incarnation has certainly ended. At most `incarnation`.
    pub ended: Incarnation,
    pub public: Address,
    pub internal: Address,
    pub site: String,
    pub labels: BTreeMap<String, String>,
    pub capacity: u32,
    pub launch: LaunchId,
    pub boot: BootId,
    pub state: NodeState,
    /// A person wants it empty.
    pub drain: bool,
    /// host:port of the agent that started the newest process; empty: none.
    #[serde(default)]
    pub agent: String,
    /// Something in its store cannot be read. Its copies serve, and nobody who gives up his own counts on them
    /// ([`crate::control::damaged_store`]).
    #[serde(default)]
    pub store_damaged: bool,
}

impl NodeRow {
    /// The newest process of the node.
    pub fn process(&self) -> ProcessId {
        ProcessId {
            node: self.id,
            store: self.store,
            incarnation: self.incarnation,
        }
    }

    /// The copies of this node are of its present store.
    pub fn copy(&self) -> CopyId {
        self.process().copy()
    }

    /// Whether that process has certainly ended: it can hold no lease. One of a former store is never known to have.
    pub fn has_ended(&self, process: ProcessId) -> bool {
        process.node == self.id && process.store == self.store && process.incarnation <= self.ended
    }

    /// The state of a node that was heard.
    pub fn alive_state(&self) -> NodeState {
        if self.drain {
            NodeState::Draining
        } else {
            NodeState::Up
        }
    }
}

/// All nodes that ever registered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Membership {
    pub(super) revision: Revision,
    pub(super) last_id: NodeId,
    pub(super) nodes: BTreeMap<NodeId, NodeRow>,
}

impl Membership {
    pub(super) fn by_name(&self, name: &str) -> Option<&NodeRow> {
        let living = |n: &&NodeRow| n.name == name && n.state != NodeState::Removed;
        self.nodes.values().find(living)
    }

    /// Gives the process its id and incarnation. The second value is false when nothing changed.
    ///
    /// `lost`: a person gave up the store that bears the name now. `recovered`: the managers were, at some time. `strict`: as in
    /// [`super::row::Surroundings`].
    pub(super) fn register(
        &mut self,
        r: &Registration,
        lost: bool,
        recovered: bool,
        strict: bool,
    ) -> Result<(NodeRow, bool), Refusal> {
        check_registration(r)?;
        self.check_store_is_free(r)?;
        let Some(old) = self.by_name(&r.name).cloned() else {
            if strict {
                self.make_room()?;
            }
            let is_left_out = |id: &NodeId| *id <= self.last_id && !self.nodes.contains_key(id);
            if let Some(id) = r.node.filter(|id| strict && recovered && is_left_out(id)) {
                // It joined with the lost managers, and nobody knows how often it was started.
                let mut known = new_row(id, r);
                known.ended = Incarnation(UNKNOWN);
                known.incarnation = known.ended.next();
                return Ok((known, true));
            }
            if let Some(id) = r.node.filter(|id| strict && *id != self.last_id.next()) {
                return Err(self.keeps_its_id(id));
            }
            self.last_id = self.last_id.next();
            let fresh = new_row(self.last_id, r);
            return Ok((fresh, true));
        };
        // Its process would end at the answer, and the row would no longer name the store that has the node's copies.
        if let Some(id) = r.node.filter(|id| strict && *id != old.id) {
            let (name, other) = (&r.name, old.id);
            return Err(super::refusal::not_allowed(&format!(
                "this data folder is of node {id}, and {name} is node {other}: choose another name, or start with an empty folder"
            )));
        }
        let same_process = old.store == r.store && old.launch == r.launch && !r.launch.0.is_empty();
        if same_process && old.ended < old.incarnation {
            return Ok((old, false));
        }
        let ended = old.ended >= old.incarnation;
        let gone = old.state == NodeState::Down || ended || lost;
        if old.store != r.store && !gone {
            return Err(Refusal::NodeNameTaken {
                name: r.name.clone(),
                node: old.id,
            });
        }
        // This process has the folder, and learned that revision since. So whoever registered up to then with the same one has ended.
        if strict && !ended && r.revision != Some(old.revision) {
            return Err(Refusal::Changed {
                revision: old.revision,
            });
        }
        let mut new = new_row(old.id, r);
        new.incarnation = old.incarnation.next();
        new.ended = old.incarnation;
        new.drain = old.drain;
        assert!(new.incarnation > old.incarnation, "{} goes back", old.id);
        Ok((new, true))
    }

    /// For a folder of a new name that cannot have its id. Its process would end at another one, and that row would keep the store from
    /// every other name. It is not simply given the name that goes with the id: after a recovery that may be another machine's.
    fn keeps_its_id(&self, id: NodeId) -> Refusal {
        let row = self.nodes.get(&id);
        let what = match row.filter(|row| row.state != NodeState::Removed) {
            Some(NodeRow { name, .. }) => format!("is called {name}: give it that name, or"),
            None => "is not in the cluster:".to_string(),
        };
        super::refusal::not_allowed(&format!(
            "this data folder is of node {id}, which {what} start with an empty folder"
        ))
    }

    /// For a node of a new name.
    fn make_room(&mut self) -> Result<(), Refusal> {
        if self.nodes.len() < limits::NODES_MAX {
            return Ok(());
        }
        let mut removed = self.nodes.values();
        let removed = removed.find(|node| node.state == NodeState::Removed);
        let oldest = removed.map(|node| node.id);
        let oldest = oldest.ok_or_else(|| Refusal::TooMany {
            field: "nodes".to_string(),
            limit: limits::NODES_MAX as u64,
        })?;
        self.nodes.remove(&oldest);
        Ok(())
    }

    /// The node whose newest process registered with that launch id.
    pub(super) fn launched(&self, launch: &LaunchId) -> Option<&NodeRow> {
        let living = |n: &&NodeRow| n.launch == *launch && n.state != NodeState::Removed;
        let named = !launch.0.is_empty();
        self.nodes.values().find(living).filter(|_| named)
    }

    fn check_store_is_free(&self, r: &Registration) -> Result<(), Refusal> {
        let other =
            |n: &&NodeRow| n.store == r.store && n.name != r.name && n.state != NodeState::Removed;
        let removed = |n: &NodeRow| n.store == r.store && n.state == NodeState::Removed;
        if self.nodes.values().any(removed) {
            let why = "this node was removed: stop its process, or start it with an empty folder";
            return Err(super::refusal::not_allowed(why));
        }
        match self.nodes.values().find(other) {
            Some(n) => Err(Refusal::StoreTaken {
                name: n.name.clone(),
                node: n.id,
            }),
            None => Ok(()),
        }
    }
}

pub(super) fn new_row(id: NodeId, r: &Registration) -> NodeRow {
    NodeRow {
        id,
        revision: Revision::ZERO,
        name: r.name.clone(),
        store: r.store,
        incarnation: Incarnation(1),
        ended: Incarnation::ZERO,
        public: r.public.clone(),
        internal: r.internal.clone(),
        site: r.site.clone(),
        labels: r.labels.clone(),
        capacity: r.capacity.max(1),
        launch: r.launch.clone(),
        boot: r.boot.clone(),
        state: NodeState::Joining,
        drain: false,
        agent: r.agent.clone(),
        store_damaged: r.store_damaged,
    }
}

fn check_registration(r: &Registration) -> Result<(), Refusal> {
    check_name("name", &r.name)?;
    if !r.site.is_empty() {
        check_name("site", &r.site)?;
    }
    if r.store == StoreId::default() {
        return Err(invalid("store", "is missing"));
    }
    if r.labels.len() > 64 {
        return Err(invalid("labels", "has more than 64"));
    }
    let texts = [
        &r.public.inside,
        &r.public.outside,
        &r.internal.inside,
        &r.internal.outside,
        &r.launch.0,
        &r.boot.0,
        &r.agent,
    ];
    let labels = r.labels.iter().flat_map(|(k, v)| [k, v]);
    if texts.into_iter().chain(labels).any(|t| t.len() > 1_024) {
        return Err(invalid("addresses", "has a text of more than 1,024 bytes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_calls_from_elsewhere_gets_the_address_outside() {
        let mut address = Address {
            inside: "10.0.0.1:7420".to_string(),
            outside: "gate.example:9000".to_string(),
        };
        assert_eq!(address.seen_from("eu", "eu"), "10.0.0.1:7420");
        assert_eq!(address.seen_from("us", "eu"), "gate.example:9000");
        address.outside.clear();
        assert_eq!(address.seen_from("us", "eu"), "10.0.0.1:7420");
    }
}
