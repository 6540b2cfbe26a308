//! The leader's index of the tables: the primaries of each process, and the replicas on each node.
//!
//! The index is updated from the tables' change log, so it cannot miss a change. It is rebuilt if that log was
//! compacted.

use super::load::{Counts, Role};
use super::message::{Claim, ClaimDigest};
use crate::tables::{Changed, ShardRow, Tables};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{NamespaceId, NodeId, ProcessId, ReplicaId, Revision, ShardId};

/// The shards whose primary is one process, and the digest of the lease claims that the process should send.
#[derive(Debug, Default)]
pub(super) struct ProcessPrimaries {
    pub(super) shards: BTreeSet<ShardId>,
    pub(super) digest: ClaimDigest,
}

#[derive(Debug)]
struct IndexedRow {
    namespace: NamespaceId,
    primary: Option<(ProcessId, Claim)>,
    copies: Vec<ReplicaId>,
    joining: Vec<NodeId>,
}

#[derive(Debug, Default)]
pub(super) struct ShardIndex {
    revision: Option<Revision>,
    rows: BTreeMap<ShardId, IndexedRow>,
    primaries: BTreeMap<ProcessId, ProcessPrimaries>,
    /// The shards with a replica on each node, regardless of the store.
    copies: BTreeMap<NodeId, BTreeSet<ShardId>>,
    joining: BTreeMap<NodeId, BTreeSet<ShardId>>,
    counts: Counts,
    /// Always empty.
    none: ProcessPrimaries,
}

/// The shards and nodes whose rows changed since the last update.
#[derive(Debug, Default)]
pub(super) struct ChangedRows {
    pub(super) shards: BTreeSet<ShardId>,
    pub(super) nodes: BTreeSet<NodeId>,
}

impl ShardIndex {
    pub(super) fn catch_up(&mut self, tables: &Tables) -> ChangedRows {
        if self.revision == Some(tables.revision()) {
            return ChangedRows::default();
        }
        let changed = self.changed_rows(tables);
        for shard in &changed.shards {
            self.set(*shard, tables.shard(*shard));
        }
        self.revision = Some(tables.revision());
        changed
    }

    fn changed_rows(&self, tables: &Tables) -> ChangedRows {
        let changes = self
            .revision
            .and_then(|seen| tables.changes_after(seen).ok());
        let mut changed = ChangedRows::default();
        let Some(changes) = changes else {
            changed.shards = self
                .rows
                .keys()
                .chain(tables.shards().keys())
                .copied()
                .collect();
            changed.nodes = tables.nodes().map(|n| n.id).collect();
            return changed;
        };
        for change in changes {
            match &change.what {
                Changed::Shard(shard, _) | Changed::ShardDeleted(shard) => {
                    changed.shards.insert(*shard);
                }
                Changed::Node(node) => {
                    changed.nodes.insert(node.id);
                }
                Changed::Namespace(namespace) => changed.shards.extend(namespace.shard_ids()),
                _ => {}
            }
        }
        changed
    }

    fn set(&mut self, shard: ShardId, assignment: Option<&ShardRow>) {
        if let Some(old) = self.rows.remove(&shard) {
            self.unindex(shard, &old);
        }
        let Some(assignment) = assignment else { return };
        let epoch = assignment.epoch;
        let new = IndexedRow {
            namespace: assignment.namespace,
            primary: assignment.primary.map(|p| (p, Claim { shard, epoch })),
            copies: assignment.copies().collect(),
            joining: assignment.joining.iter().map(|c| c.node).collect(),
        };
        if let Some((process, claim)) = new.primary {
            let entry = self.primaries.entry(process).or_default();
            entry.shards.insert(shard);
            entry.digest.add(claim);
        }
        for replica in &new.copies {
            self.copies.entry(replica.node).or_default().insert(shard);
        }
        for node in &new.joining {
            self.joining.entry(*node).or_default().insert(shard);
        }
        self.count(&new, 1);
        self.rows.insert(shard, new);
    }

    fn count(&mut self, row: &IndexedRow, change: isize) {
        let copies = row.copies.iter().map(|it| (Role::Copy, it.node));
        let primary = row.primary.map(|(it, _)| (Role::Primary, it.node));
        for (role, node) in copies.chain(primary) {
            self.counts.add(role, row.namespace, node, change);
        }
    }

    fn unindex(&mut self, shard: ShardId, old: &IndexedRow) {
        self.count(old, -1);
        if let Some((process, claim)) = old.primary
            && let Some(entry) = self.primaries.get_mut(&process)
        {
            entry.shards.remove(&shard);
            entry.digest.remove(claim);
            if entry.shards.is_empty() {
                self.primaries.remove(&process);
            }
        }
        for node in old.copies.iter().map(|c| c.node) {
            remove(&mut self.copies, node, shard);
        }
        for node in &old.joining {
            remove(&mut self.joining, *node, shard);
        }
    }

    /// Returns the processes that are the primary of any shard.
    pub(super) fn primaries(&self) -> impl Iterator<Item = ProcessId> {
        self.primaries.keys().copied()
    }

    pub(super) fn led_by(&self, process: ProcessId) -> &ProcessPrimaries {
        self.primaries.get(&process).unwrap_or(&self.none)
    }

    /// Returns the lease claim that the process may make, if it is the shard's primary.
    pub(super) fn claim(&self, shard: ShardId, process: ProcessId) -> Option<Claim> {
        let (primary, claim) = self.rows.get(&shard)?.primary?;
        (primary == process).then_some(claim)
    }

    pub(super) fn shards_at(&self, node: NodeId) -> &BTreeSet<ShardId> {
        self.copies.get(&node).unwrap_or(&self.none.shards)
    }

    pub(super) fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Returns the shard of each joining replica.
    pub(super) fn joining(&self) -> impl Iterator<Item = ShardId> {
        self.joining.values().flatten().copied()
    }

    pub(super) fn joining_at(&self, node: NodeId) -> usize {
        self.joining.get(&node).map_or(0, BTreeSet::len)
    }
}

fn remove(index: &mut BTreeMap<NodeId, BTreeSet<ShardId>>, node: NodeId, shard: ShardId) {
    if let Some(shards) = index.get_mut(&node) {
        shards.remove(&shard);
        if shards.is_empty() {
            index.remove(&node);
        }
    }
}
