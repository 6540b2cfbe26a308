//! The state and the commands of restoring one namespace into a running cluster. `apply/restore.rs` applies the
//! commands, and `backup/relocation.rs` writes the data.
//!
//! `Begin` reserves the name, a new namespace id and new shard ids, and fixes a store for each *source shard* (a shard of
//! the backup). `Stored` records that a source shard is durable there. `Finish` creates the namespace and all its rows.
//!
//! # Why no client sees incomplete data
//!
//! - Until `Finish`, there is no namespace and no row, so no route exists and no replica has a role. `Finish` needs
//!   `Stored` for every source shard.
//! - Each `Begin` starts a new *attempt*. The tables accept steps, and nodes accept data, only from the newest attempt
//!   that they know, and an attempt sends only shards that are not stored yet. So a stored shard is never overwritten.
//! - A source shard never moves to another store. So after `Finish` no store has an incomplete replica of the restore.
//! - Reserved shards do not count as deleted, so a node keeps them across a restart.

use super::access::{Administrator, Grant, Scope};
use super::naming::{Namespace, NamespaceSettings};
use super::saved::{CLIENTS_MAX, SavedTables};
use super::state::Tables;
use crate::features::{Feature, FeatureLevel};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{ClientId, Epoch, NamespaceId, ReplicaId, Revision, ShardId};

/// The part of an unfinished restore that the nodes need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The namespace that `Finish` creates. Its revision identifies the newest attempt.
    pub namespace: Namespace,
    /// The id of the first source shard in the backup.
    pub first_source: ShardId,
    /// The store of each source shard, by index. Its length divides the namespace's number of shards.
    pub stores: Vec<ReplicaId>,
}

impl Reservation {
    pub fn attempt(&self) -> Revision {
        self.namespace.revision
    }

    /// Returns the index of the source shard that has this id in the backup.
    pub fn source_index(&self, source: ShardId) -> Option<usize> {
        let index = usize::try_from(source.0.checked_sub(self.first_source.0)?).ok()?;
        (index < self.stores.len()).then_some(index)
    }

    /// Returns the new shards whose data is written to this store.
    pub fn shards_on(&self, store: ReplicaId) -> impl Iterator<Item = ShardId> {
        let placed = self.namespace.shard_ids().zip(self.stores.iter().cycle());
        placed.filter_map(move |(shard, on)| (*on == store).then_some(shard))
    }
}

/// A restore that has begun and not finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRestore {
    pub reservation: Reservation,
    /// The source shards that are durable, by index.
    pub stored: BTreeMap<u32, StoredShard>,
    pub(super) source: RestoreSource,
    pub(super) grants: Option<(Administrator, Vec<Grant>)>,
}

/// The backed-up namespace. Only an attempt with an equal source may continue a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSource {
    /// Identifies the backup and the point in time.
    pub backup: String,
    /// The namespace id in the fingerprints of its requests.
    pub origin: NamespaceId,
    pub first_shard: ShardId,
    pub shards: u32,
    /// The highest epoch in the rows of its shards.
    pub epoch: Epoch,
    /// True if any of its shards ever had a forced promotion, unless `forced_epochs` is filled in.
    pub forced: bool,
    pub registration_floor_ms: u64,
    /// For a namespace with transactions across shards, the epoch of each shard's last forced promotion, as in
    /// [`RestoredRow`](super::RestoredRow). Omitted otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forced_epochs: Vec<Option<Epoch>>,
}

/// The result of writing one source shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredShard {
    /// The highest epoch that its data knows.
    pub epoch: Epoch,
    pub objects: u64,
    /// The time up to which the shard is complete, if that is before the requested time. Otherwise 0.
    pub reaches_ms: u64,
}

/// The arguments of [`NamespaceRestoreStep::Begin`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePlan {
    pub name: String,
    pub shards: u32,
    pub settings: NamespaceSettings,
    pub source: RestoreSource,
    /// The store for each source shard. A later attempt keeps the stores of the first.
    pub stores: Vec<ReplicaId>,
    /// The grants that `Finish` adds, with the admin who requested them.
    pub grants: Option<(Administrator, Vec<Grant>)>,
}

/// A session in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedSession {
    pub client: ClientId,
    pub open: bool,
    pub owner: Option<Box<str>>,
}

/// One command of a restore. All steps are safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceRestoreStep {
    /// Starts an attempt. The revision in the response identifies it.
    Begin(Box<RestorePlan>),
    /// Adds the sessions that this cluster has never seen.
    Sessions(Vec<SavedSession>),
    Stored {
        namespace: NamespaceId,
        attempt: Revision,
        index: u32,
        shard: StoredShard,
    },
    Finish {
        namespace: NamespaceId,
        attempt: Revision,
    },
}

impl NamespaceRestoreStep {
    /// Returns the feature level that a manager needs to apply the step.
    pub fn required_level(&self) -> FeatureLevel {
        let level = Feature::NamespaceRestores.level();
        match self {
            NamespaceRestoreStep::Begin(plan) => level.max(plan.settings.required_level()),
            _ => level,
        }
    }
}

impl SavedTables {
    /// Describes one of the backup's namespaces as the source of a restore.
    pub fn restore_source(&self, namespace: &Namespace, backup: String) -> RestoreSource {
        let rows = self.shards.iter().map(|(_, row)| row);
        let mut rows = rows.filter(|row| row.namespace == namespace.id);
        let forced_epochs = rows.clone().map(|row| row.forced);
        let forced_epochs = forced_epochs.filter(|_| namespace.settings.transactions);
        let epochs = rows.clone();
        let epochs = epochs.map(|row| row.begun.map_or(row.epoch, |it| it.epoch.max(row.epoch)));
        RestoreSource {
            backup,
            origin: namespace.fingerprint_id(),
            first_shard: namespace.first_shard,
            shards: namespace.shards,
            epoch: epochs.max().unwrap_or_default(),
            forced: !namespace.settings.transactions && rows.any(|row| row.forced.is_some()),
            forced_epochs: forced_epochs.collect(),
            registration_floor_ms: self.registration_floor_ms,
        }
    }

    /// Returns the grants on the namespace `from`, rewritten for the name `to`.
    pub fn renamed_grants(&self, from: &str, to: &str) -> Vec<Grant> {
        let grants = self.grants.iter().filter(|it| it.namespace() == Some(from));
        let mut grants: Vec<Grant> = grants.cloned().collect();
        for grant in &mut grants {
            if let Scope::Namespace { name, .. } | Scope::Log { namespace: name } = &mut grant.scope
            {
                *name = to.to_string();
            }
        }
        grants
    }

    /// Returns the steps that add the sessions which `tables` lack. The shards have dropped the dedup entries of closed
    /// sessions, so only these rows keep their requests from running again.
    pub fn session_steps(&self, tables: &Tables) -> Vec<NamespaceRestoreStep> {
        let owners = self.owners.iter().map(|(client, owner)| (client, &**owner));
        let owners: BTreeMap<&ClientId, &str> = owners.collect();
        let new = self.sessions.iter();
        let new = new.filter(|(client, _)| tables.sessions.is_new_client(*client));
        let new = new.map(|(client, open)| SavedSession {
            client: *client,
            open: *open,
            owner: owners.get(client).map(|owner| (*owner).into()),
        });
        let new: Vec<SavedSession> = new.collect();
        let chunks = new.chunks(CLIENTS_MAX).map(<[_]>::to_vec);
        chunks.map(NamespaceRestoreStep::Sessions).collect()
    }
}
