//! The part of the tables that a backup holds: the state that another cluster needs to continue, and a description of
//! the old cluster for the operator. Also splits a restore into the commands that `apply/restore.rs` applies.

use super::access::{Administrator, Grant};
use super::bindings::Binding;
use super::naming::{Namespace, ReplicationMode};
use super::row::ShardRow;
use super::sessions::SessionState;
use super::state::Tables;
use crate::features::{Feature, FeatureLevel};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{
    ClientId, ClusterId, Epoch, NamespaceId, ProcessId, Revision, ShardId,
};

/// The prefix of the cluster's internal bindings. They describe its own managers, so a backup omits them.
pub(super) const OWN_BINDINGS: &str = "understudy/";

/// The tables in a backup. They are read after the shards, so that a session that a shard saw closed cannot write after
/// a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedTables {
    pub cluster: Option<ClusterId>,
    pub revision: Revision,
    pub feature_level: FeatureLevel,
    /// The highest ids that were assigned.
    pub last_namespace: NamespaceId,
    pub last_shard: ShardId,
    pub namespaces: Vec<Namespace>,
    /// The shards' rows, with their epochs and open cuts.
    pub shards: Vec<(ShardId, ShardRow)>,
    /// The sessions; the flag is true for open ones.
    pub sessions: Vec<(ClientId, bool)>,
    /// The owners of the sessions that have one. Backups of earlier versions lack them, and any caller may then use the
    /// sessions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<(ClientId, Box<str>)>,
    pub registration_floor_ms: u64,
    pub bindings: Vec<(String, Binding)>,
    /// Restored only at an admin's request. Tokens are not saved, so that a backup gives access to no cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<Grant>,
}

impl Tables {
    /// Returns the tables for a backup of the given namespaces, as far as these still exist.
    pub fn saved(&self, selected: &BTreeSet<NamespaceId>) -> SavedTables {
        self.saved_page(selected, usize::MAX)
    }

    /// Like `saved`, but with only the first sessions. `sessions_after` returns the others.
    pub fn saved_page(&self, selected: &BTreeSet<NamespaceId>, sessions: usize) -> SavedTables {
        let namespaces = self.namespaces().filter(|it| selected.contains(&it.id));
        let shards = self.shards().iter();
        let shards = shards.filter(|(_, row)| selected.contains(&row.namespace));
        let bindings = self.bindings("");
        let bindings = bindings.filter(|(name, _)| !name.starts_with(OWN_BINDINGS));
        let clients = self.sessions().keys().take(sessions);
        SavedTables {
            namespaces: namespaces.cloned().collect(),
            shards: shards.map(|(shard, row)| (*shard, row.clone())).collect(),
            bindings: bindings
                .map(|(name, binding)| (name.to_string(), binding.clone()))
                .collect(),
            grants: self.access.grants().cloned().collect(),
            ..self.saved_sessions(clients.copied())
        }
    }

    /// Returns the counters, and the sessions of these clients. A client that has no row any more has ended.
    pub(super) fn saved_sessions(&self, clients: impl Iterator<Item = ClientId>) -> SavedTables {
        let mut saved = SavedTables {
            cluster: self.cluster(),
            revision: self.revision,
            feature_level: self.feature_level(),
            last_namespace: self.naming.last_namespace(),
            last_shard: self.naming.last_shard(),
            registration_floor_ms: self.sessions.floor_ms(),
            ..SavedTables::default()
        };
        for client in clients {
            let row = self.session(client);
            let is_open = row.is_some_and(|row| row.state == SessionState::Open);
            saved.sessions.push((client, is_open));
            let owner = row.and_then(|row| row.owner.clone());
            saved.owners.extend(owner.map(|owner| (client, owner)));
        }
        saved
    }
}

/// The epoch of a shard that was never placed.
const NOT_PLACED: Epoch = Epoch::ZERO;
/// The maximum number of clients per command.
pub(super) const CLIENTS_MAX: usize = 4_096;
/// The approximate bytes of names and endpoints per command. A larger binding is not split.
const BINDING_BYTES: usize = 256 * 1024;
/// The maximum number of grants per command. A grant has at most 5 KiB.
const GRANTS_MAX: usize = 256;

/// The replica into which a shard was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredReplica {
    /// The highest epoch that the replica knows.
    pub epoch: Epoch,
    /// The process whose store holds the replica.
    pub process: ProcessId,
}

/// One command of a restore. Each step after `Begin` carries the revision that `Begin` returned, and is rejected if
/// another restore has begun since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Moves all counters above the values that the lost cluster may have issued.
    Begin {
        revision: Revision,
        last_namespace: NamespaceId,
        last_shard: ShardId,
        registration_floor_ms: u64,
    },
    /// Restores sessions; the flag is true for open ones.
    Sessions {
        restore: Revision,
        clients: Vec<(ClientId, bool)>,
    },
    /// Restores the owners of sessions that were restored before.
    Owners {
        restore: Revision,
        owners: Vec<(ClientId, Box<str>)>,
    },
    /// Restores bindings, each as name, endpoints and lease.
    Bindings {
        restore: Revision,
        bindings: Vec<(String, Vec<String>, Option<u64>)>,
    },
    /// Restores the backup's grants on behalf of an admin of this cluster.
    Grants {
        restore: Revision,
        by: Administrator,
        grants: Vec<Grant>,
    },
    /// Passes namespaces ahead that do not fit into the last step. They take effect with that step.
    Staged {
        restore: Revision,
        namespaces: Vec<(Namespace, Vec<RestoredRow>)>,
    },
    /// Restores all namespaces at once, each with its shards in order. The rows refer to `copies` by index.
    Namespaces {
        restore: Revision,
        copies: Vec<ProcessId>,
        namespaces: Vec<(Namespace, Vec<RestoredRow>)>,
    },
}

impl RestoreStep {
    /// Returns the feature level that a manager needs to apply the step.
    pub fn required_level(&self) -> FeatureLevel {
        match self {
            RestoreStep::Staged { .. } => Feature::StagedRestores.level(),
            RestoreStep::Grants { .. } => Feature::Access.level(),
            RestoreStep::Owners { .. } => Feature::RestoredOwners.level(),
            RestoreStep::Begin { .. }
            | RestoreStep::Sessions { .. }
            | RestoreStep::Bindings { .. } => Feature::Restores.level(),
            RestoreStep::Namespaces { namespaces, .. } => (namespaces.iter())
                .map(|(namespace, _)| namespace.settings.required_level())
                .fold(Feature::Restores.level(), FeatureLevel::max),
        }
    }
}

/// The initial values of a restored shard's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredRow(
    /// The shard's highest known epoch; zero if the shard was never placed.
    pub Epoch,
    /// The index of the shard's replica in `copies`.
    pub u32,
    /// True if the shard ever had a forced promotion ([`ShardRow::forced`]).
    pub bool,
    /// The epoch of that promotion, which is set only in a namespace with transactions across shards. With a later epoch in
    /// its place, the transactions that the restore aborts would be reported as conflicts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub Option<Epoch>,
);

impl SavedTables {
    /// Prepares these tables for a point-in-time restore, using the `newest` tables of the same cluster. Closed
    /// sessions stay closed, and no counter goes back, because later values may be known outside the cluster.
    pub fn merged_with_newest(mut self, newest: SavedTables) -> SavedTables {
        let epochs = newest.shards.iter().map(|(shard, row)| {
            let begun = row.begun.map_or(row.epoch, |begun| begun.epoch);
            (*shard, begun.max(row.epoch))
        });
        let epochs: BTreeMap<ShardId, Epoch> = epochs.collect();
        for (shard, row) in &mut self.shards {
            let known = epochs.get(shard).copied();
            // A shard that was never placed has no replica.
            if row.epoch > NOT_PLACED {
                row.epoch = row.epoch.max(known.unwrap_or_default());
            }
        }
        // A pause that began after this backup may have protected objects that the later log still has.
        for paused in newest
            .namespaces
            .iter()
            .filter(|it| it.settings.expiry_paused)
        {
            let same = self.namespaces.iter_mut().filter(|it| it.id == paused.id);
            same.for_each(|namespace| namespace.settings.expiry_paused = true);
        }
        // Likewise, the later log may have transactions across shards.
        let allowing = newest.namespaces.iter();
        for later in allowing.filter(|it| it.settings.transactions) {
            for namespace in self.namespaces.iter_mut().filter(|it| it.id == later.id) {
                let settings = &mut namespace.settings;
                (settings.transactions, settings.mode) = (true, ReplicationMode::InSync);
                // A lazy namespace may have a minimum above its number of replicas.
                settings.min_in_sync = settings.min_in_sync.min(settings.copies);
            }
        }
        SavedTables {
            revision: self.revision.max(newest.revision),
            feature_level: self.feature_level.max(newest.feature_level),
            last_namespace: self.last_namespace.max(newest.last_namespace),
            last_shard: self.last_shard.max(newest.last_shard),
            sessions: newest.sessions,
            owners: newest.owners,
            // Grants that were revoked since stay revoked.
            grants: newest.grants,
            registration_floor_ms: self.registration_floor_ms.max(newest.registration_floor_ms),
            ..self
        }
    }

    pub fn begin_step(&self) -> RestoreStep {
        RestoreStep::Begin {
            revision: self.revision,
            last_namespace: self.last_namespace,
            last_shard: self.last_shard,
            registration_floor_ms: self.registration_floor_ms,
        }
    }

    /// Returns the steps for sessions and bindings that the cluster's feature level supports. The steps are idempotent.
    pub fn client_steps(&self, restore: Revision, level: FeatureLevel) -> Vec<RestoreStep> {
        let clients = self.sessions.chunks(CLIENTS_MAX);
        let mut steps: Vec<RestoreStep> = clients
            .map(|clients| RestoreStep::Sessions {
                restore,
                clients: clients.to_vec(),
            })
            .collect();
        if level.has(Feature::RestoredOwners) {
            let owners = self.owners.chunks(CLIENTS_MAX);
            steps.extend(owners.map(|owners| RestoreStep::Owners {
                restore,
                owners: owners.to_vec(),
            }));
        }
        let (mut bindings, mut bytes) = (Vec::new(), 0);
        for (name, binding) in &self.bindings {
            let endpoints = binding.endpoints.iter();
            bytes += name.len() + endpoints.map(String::len).sum::<usize>();
            bindings.push((name.clone(), binding.endpoints.clone(), binding.lease_ms));
            if bytes > BINDING_BYTES {
                bytes = 0;
                let bindings = std::mem::take(&mut bindings);
                steps.push(RestoreStep::Bindings { restore, bindings });
            }
        }
        if !bindings.is_empty() {
            steps.push(RestoreStep::Bindings { restore, bindings });
        }
        steps
    }

    /// Returns the steps for the grants, if an admin requests them. The steps are idempotent.
    pub fn grant_steps(&self, restore: Revision, by: &Administrator) -> Vec<RestoreStep> {
        let is_restored = |name: &str| self.namespaces.iter().any(|it| it.name == name);
        let grants = self.grants.iter();
        let grants = grants.filter(|grant| grant.namespace().is_none_or(is_restored));
        let grants: Vec<Grant> = grants.cloned().collect();
        let parts = grants.chunks(GRANTS_MAX);
        let step = |grants: &[Grant]| RestoreStep::Grants {
            restore,
            by: by.clone(),
            grants: grants.to_vec(),
        };
        parts.map(step).collect()
    }

    /// Returns the last step. Fails if a placed shard has no restored replica.
    pub fn final_step(
        &self,
        restore: Revision,
        restored: &BTreeMap<ShardId, RestoredReplica>,
    ) -> Result<RestoreStep, String> {
        let rows: BTreeMap<ShardId, &ShardRow> =
            self.shards.iter().map(|(id, row)| (*id, row)).collect();
        let mut copies: Vec<ProcessId> = Vec::new();
        let mut index_of = |process: ProcessId| {
            let known = copies.iter().position(|replica| *replica == process);
            known.unwrap_or_else(|| {
                copies.push(process);
                copies.len() - 1
            }) as u32
        };
        let mut row_of = |shard: ShardId, transactions: bool| {
            let Some(replica) = restored.get(&shard) else {
                let placed = rows.get(&shard).is_some_and(|row| row.epoch > NOT_PLACED);
                return match placed {
                    true => Err(format!("shard {shard} was not restored")),
                    false => Ok(RestoredRow(NOT_PLACED, 0, false, None)),
                };
            };
            let row = rows.get(&shard);
            let begun = row.and_then(|row| row.begun).map(|begun| begun.epoch);
            let known = row.map(|row| row.epoch).into_iter().chain(begun);
            let epoch = known.fold(replica.epoch, Epoch::max).max(Epoch(1));
            let (index, forced) = (index_of(replica.process), row.and_then(|row| row.forced));
            let forced_epoch = forced.filter(|_| transactions);
            Ok(RestoredRow(epoch, index, forced.is_some(), forced_epoch))
        };
        let mut namespaces = Vec::new();
        for namespace in &self.namespaces {
            let rows = namespace.shard_ids();
            let rows = rows.map(|shard| row_of(shard, namespace.settings.transactions));
            let rows: Result<Vec<RestoredRow>, String> = rows.collect();
            namespaces.push((namespace.clone(), rows?));
        }
        Ok(RestoreStep::Namespaces {
            restore,
            copies,
            namespaces,
        })
    }
}
