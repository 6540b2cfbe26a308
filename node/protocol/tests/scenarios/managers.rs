//! Scenario commands that play the managers: assignments (`row`), leases, seals and deletions.

use super::command::{Args, Parsed, node, number, position};
use super::machine::SHARD;
use super::world::World;
use std::collections::BTreeSet;
use understudy_proto::{ClientId, Epoch, LogPosition, NodeId, ProcessId, ReplicaId, Revision};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::invariants::Row;
use understudy_protocol::pace::SnapshotPace;
use understudy_protocol::policy::{ConflictPolicy, ReplicationFormat};
use understudy_protocol::shard::effect::{self, HandOver, Input};
use understudy_protocol::time::Duration;

/// A shard's row as the scenario defined it.
#[derive(Clone)]
pub struct ScenarioRow {
    assignment: Assignment,
    /// The open cuts, each with the nodes that may have orphans after it.
    cuts: Vec<(LogPosition, Vec<NodeId>)>,
}

impl World {
    /// Creates a new row, and sends it to every running replica, or to those in `to=`.
    pub(super) fn new_row(&mut self, args: &mut Args) -> Parsed<()> {
        let epoch = Epoch(args.number_option("epoch")?.ok_or("epoch= is missing")?);
        let primary = args
            .option("primary")
            .map(|text| self.process(text))
            .transpose()?;
        let secondaries = args.nodes_option("secondaries")?;
        let joining = args.nodes_option("joining")?;
        let cuts: Vec<_> = args
            .option("open-cuts")
            .map(|text| text.split(',').map(open_cut).collect())
            .transpose()?
            .unwrap_or_default();
        let members = args.nodes_option("in-sync")?;
        let eligible = args.nodes_option("eligible")?;
        let witnesses = args.nodes_option("witnesses")?;
        let forced = args.number_option("forced")?.map(Epoch);
        let min: Option<u32> = args.number_option("min-in-sync")?;
        let in_sync = match min {
            Some(min) => Some(InSyncSet {
                members: self.replicas_of(&members)?.into_iter().collect(),
                eligible: self.replicas_of(&eligible)?.into_iter().collect(),
                min,
            }),
            None => None,
        };
        let to = args.option("to").map(|text| match text {
            "nobody" => Ok(Vec::new()),
            text => text.split(',').map(node).collect::<Parsed<Vec<_>>>(),
        });
        let to = match to {
            Some(to) => to?,
            None => self.running(),
        };
        let revision = self
            .row
            .as_ref()
            .map_or(Revision::ZERO, |row| row.assignment.revision);
        let assignment = Assignment {
            revision: revision.next(),
            epoch,
            primary,
            secondaries: self.replicas_of(&secondaries)?,
            joining: self.replicas_of(&joining)?,
            leaving: Vec::new(),
            oldest_open_cut: cuts.iter().map(|(cut, _)| *cut).min(),
            own_cuts: Vec::new(),
            in_sync: in_sync.clone(),
            witnesses: self.replicas_of(&witnesses)?.into_iter().collect(),
            forced,
            deleted: false,
            children: None,
            is_heir: false,
        };
        let row = Row {
            epoch,
            primary,
            cut_stores: self.replicas_of(&listed(&cuts))?.into_iter().collect(),
            secondaries: assignment.secondaries.iter().copied().collect(),
            in_sync: in_sync.clone(),
            eligible: self.replicas_of(&eligible)?.into_iter().collect(),
            witnesses: assignment.witnesses.clone(),
            forced,
        };
        let changed = self.invariants.on_row(SHARD, row);
        self.check(changed);
        self.row = Some(ScenarioRow { assignment, cuts });
        to.into_iter()
            .try_for_each(|node| self.send_assignment(node))
    }

    /// Parses a process name: `n1` is the node's current or last process, and `n1#1` a specific incarnation.
    pub(super) fn process(&self, text: &str) -> Parsed<ProcessId> {
        let (name, incarnation) = match text.split_once('#') {
            Some((name, incarnation)) => (name, Some(number::<u64>(incarnation)?)),
            None => (text, None),
        };
        let process = self.machine(node(name)?)?.process();
        Ok(ProcessId {
            incarnation: incarnation.map_or(process.incarnation, Into::into),
            ..process
        })
    }

    pub(super) fn replicas_of(&self, nodes: &[NodeId]) -> Parsed<Vec<ReplicaId>> {
        nodes
            .iter()
            .map(|node| Ok(self.machine(*node)?.copy()))
            .collect()
    }

    pub(super) fn send_assignment(&mut self, node: NodeId) -> Parsed<()> {
        let row = self.row.clone().ok_or("there is no row yet")?;
        let mut assignment = row.assignment;
        let own = row.cuts.iter().filter(|(_, nodes)| nodes.contains(&node));
        assignment.own_cuts = own.map(|(cut, _)| (*cut, assignment.epoch)).collect();
        self.log(format!(
            "n{node} hears of the row of epoch {}",
            assignment.epoch
        ));
        self.step(node, Input::Assignment(Box::new(assignment)))
    }

    pub(super) fn lease(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let epoch: Option<u64> = args.number_option("epoch")?;
        let lease_ms: Option<u64> = args.number_option("for")?;
        let until = lease_ms.map(|ms| self.now + Duration::from_millis(ms));
        if epoch.is_none() && args.next("epoch=, or none,")? != "none" {
            return Err("a lease has an epoch=, or there is none".to_string());
        }
        let lease = &mut self.machine_mut(node)?.lease;
        (lease.epoch, lease.until) = (epoch.map(Epoch), until);
        Ok(())
    }

    /// Sets the duration in the nodes' lease requests (beacons). Without `lease=`, the nodes are stalled and send none.
    pub(super) fn beacons(&mut self, args: &mut Args) -> Parsed<()> {
        let lease_ms: Option<u64> = args.number_option("lease")?;
        for node in args.all_nodes()? {
            self.machine_mut(node)?.lease.beacon = lease_ms.map(Duration::from_millis);
        }
        Ok(())
    }

    /// Limits the bytes per second that the node sends for snapshots.
    pub(super) fn set_pace(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let rate = args.number_option("bytes")?.ok_or("bytes= is missing")?;
        let pace = SnapshotPace::new(rate, self.now);
        self.machine_mut(node)?.pace.replace(pace);
        Ok(())
    }

    pub(super) fn seal(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let epoch = Epoch(args.number_option("epoch")?.ok_or("epoch= is missing")?);
        let to = args.nodes_option("hand-over")?;
        let within: u64 = args.number_option("within")?.unwrap_or(1_000);
        let hand_over = match to[..] {
            [] => None,
            [to] => Some(HandOver {
                to: self.machine(to)?.copy(),
                deadline: self.now + Duration::from_millis(within),
            }),
            _ => return Err("a hand-over has one target".to_string()),
        };
        // Without `grace=`, the old primary's leases have expired.
        let grace: Option<u64> = args.number_option("grace")?;
        let grace = grace.map(Duration::from_millis);
        let caller = self.call("the managers".to_string(), None);
        self.log(format!("n{node} is sealed for epoch {epoch}"));
        self.step(
            node,
            Input::Seal(effect::Seal {
                caller,
                epoch,
                hand_over,
                grace,
            }),
        )
    }

    /// Allows the replica to be deleted. The permission is valid while the replica knows no row newer than number
    /// `row=`.
    pub(super) fn delete(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let row: Option<u64> = args.number_option("row")?;
        let newest = self.row.as_ref().ok_or("there is no row yet")?;
        let revision = row.map_or(newest.assignment.revision, Revision);
        self.log(format!("n{node} may be deleted"));
        self.step(node, Input::Delete { revision })
    }

    /// Sets a process's view of clients (dedup retention, ended sessions) and of the namespace's settings.
    pub(super) fn set_clients(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let entries: Option<u32> = args.number_option("keep")?;
        let age_ms: Option<u64> = args.number_option("age")?;
        let revision: Option<u64> = args.number_option("revision")?;
        let ended: Option<u64> = args.number_option("ended")?;
        let log_bytes: Option<u64> = args.number_option("log-bytes")?;
        let log_age_ms: Option<u64> = args.number_option("log-age")?;
        let policy = match args.option("cut-off") {
            None => None,
            Some("reapply") => Some(ConflictPolicy::ReapplyIfUnchanged),
            Some("discard") => Some(ConflictPolicy::Discard),
            Some("hold") => Some(ConflictPolicy::HoldForAPerson),
            Some("merge") => Some(ConflictPolicy::Merge),
            Some(other) => {
                return Err(format!(
                    "'{other}' is no policy: reapply, discard, hold, merge"
                ));
            }
        };
        let forward = match args.option("forward") {
            None => None,
            Some("components") => Some(ReplicationFormat::Components),
            Some("operation") => Some(ReplicationFormat::Operation),
            Some("object") => Some(ReplicationFormat::Object),
            Some(other) => {
                return Err(format!(
                    "'{other}' is not forwarded: components, operation, object"
                ));
            }
        };
        let distribution = args.option("distribution").is_some();
        let paused: Option<bool> = args.number_option("expiry-paused")?;
        if let Some(policy) = policy {
            self.invariants.set_policy(SHARD, policy);
        }
        let known = &mut self.machine_mut(node)?.clients;
        known.expiry_paused = paused.unwrap_or(known.expiry_paused);
        known.distributions.extend(distribution.then_some(SHARD));
        known.replication_format = forward.unwrap_or(known.replication_format);
        known.conflict_policy = policy.unwrap_or(known.conflict_policy);
        known.log_retention.bytes = log_bytes.or(known.log_retention.bytes);
        known.log_retention.age = log_age_ms
            .map(Duration::from_millis)
            .or(known.log_retention.age);
        if let Some(entries) = entries {
            known.dedup_retention.entries = entries;
        }
        if let Some(age_ms) = age_ms {
            known.dedup_retention.age = Duration::from_millis(age_ms);
        }
        if let Some(revision) = revision {
            known.revision = Revision(revision);
        }
        known
            .ended
            .extend(ended.map(|number| ClientId(number.into())));
        Ok(())
    }
}

/// Parses an open cut. `1.5:n1+n2` means that records after 1.5 may exist only in the stores of n1 and n2.
fn open_cut(text: &str) -> Parsed<(LogPosition, Vec<NodeId>)> {
    let (cut, stores) = text
        .split_once(':')
        .ok_or("an open cut is written as 1.5:n1+n2")?;
    Ok((
        position(cut)?,
        stores.split('+').map(node).collect::<Parsed<_>>()?,
    ))
}

/// Returns the nodes that any of the open cuts lists.
fn listed(cuts: &[(LogPosition, Vec<NodeId>)]) -> Vec<NodeId> {
    let listed: BTreeSet<NodeId> = cuts
        .iter()
        .flat_map(|(_, stores)| stores.iter().copied())
        .collect();
    listed.into_iter().collect()
}
